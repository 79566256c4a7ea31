"""Measures what quantizing the frozen weights costs, on the tuning task and on other text.

Run: python -m experiments.finetune.quantized   (as for run.py)

Writes quantized.jsonl and updates the README's table.
"""

import json
import pathlib
import tempfile
from pydoc_data import topics
from typing import Any

import jax
import numpy as np

import jaxdec
from experiments.finetune import pairs
from experiments.study import markdown, read_lines, report, write_lines
from jaxdec.config import factories
from jaxdec.contrib.finetuning.models import publish
from jaxdec.trainer.trainer import train_and_evaluate

HERE = pathlib.Path(__file__).parent
FORMATS, STEPS, TEST_ROWS = (None, "int8", "nf4"), 30, 12
MERGES = {f"merged onto {x}": {"format": "huggingface", "merge_onto": x} for x in publish.MERGES}
EXPORTS = MERGES | {"PEFT export": {"format": "peft"}}
COLUMNS = ("before", "after", *EXPORTS)
TEXTS = ("task", "prose")


@jax.jit
def _our_loss(model: Any, rows: dict[str, np.ndarray]) -> jax.Array:
    return jaxdec.make_loss()(model, rows, None, False)[0]


def _their_loss(model: Any, rows: dict[str, np.ndarray]) -> float:
    import torch

    # transformers keeps packed examples apart if their positions restart.
    positions = [[(row[:i] == x).sum() for i, x in enumerate(row)] for row in rows["segments"]]
    inputs, labels = (torch.tensor(rows[name]).long() for name in ("inputs", "labels"))
    with torch.no_grad():
        logits = model(inputs, position_ids=torch.tensor(positions), use_cache=False).logits
    loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.ravel(), ignore_index=-1)
    return loss.item()


def _prose(name: str, folder: pathlib.Path) -> dict[str, np.ndarray]:
    """Returns rows of the paragraphs of Python's language reference that have no code."""
    paragraphs = {
        " ".join(x.split()) for text in topics.topics.values() for x in text.split("\n\n")
    }
    chosen = sorted(x for x in paragraphs if len(x) > 250 and not set(x) & set('"*=|'))
    (path := folder / "prose.jsonl").write_text("\n".join(json.dumps({"text": x}) for x in chosen))
    files = {"files": path, "test_files": path}
    rows = jaxdec.data.load("conversations", pretrained=name, context=128, **files).test
    return rows.take(np.arange(TEST_ROWS))


def measure(quantize: str | None, folder: pathlib.Path) -> dict[str, Any]:
    import peft
    import transformers

    config = pairs.configured(folder)
    config.data.files = f"{folder}/train0.jsonl,{folder}/train2.jsonl"
    config.nodes, config.batch_size, config.steps, config.local_steps = 1, 1, STEPS, None
    config.model.quantize, config.eval_every, config.eval_examples = quantize, STEPS, 1
    task = factories.make_dataset(config).test.take(np.arange(TEST_ROWS))
    texts = task, _prose(config.model.pretrained, folder)
    base = jaxdec.models.from_pretrained(config.model.pretrained, lora_rank=8, quantize=quantize)
    losses = {"before": [float(_our_loss(base, rows)) for rows in texts]}
    del base
    train_and_evaluate(config, run := folder / str(quantize))
    result = jaxdec.load(run)
    losses["after"] = [float(_our_loss(result.model, rows)) for rows in texts]
    for name, options in EXPORTS.items():
        result.export(run / name, **options)
        is_adapter = options["format"] == "peft"
        loader = peft.AutoPeftModelForCausalLM if is_adapter else transformers.AutoModelForCausalLM
        model = loader.from_pretrained(run / name, dtype="float32")
        losses[name] = [_their_loss(model, rows) for rows in texts]
    labels = [int((rows["labels"] >= 0).sum()) for rows in texts]
    return {"weights": quantize or "float32", "labels": labels, **losses, "jax": jax.__version__}


def tables() -> dict[str, str]:
    """Returns the README's table from quantized.jsonl."""
    rows = [
        [text, line["weights"], *(f"{line[column][i]:.4f}" for column in COLUMNS)]
        for i, text in enumerate(TEXTS)
        for line in read_lines(HERE, "quantized.jsonl")
    ]
    return {"quantized": markdown(["text", "frozen weights", *COLUMNS], rows)}


def main() -> None:
    lines = []
    with tempfile.TemporaryDirectory() as folder:
        for quantize in FORMATS:
            lines.append(measure(quantize, pathlib.Path(folder)))
            print(json.dumps(lines[-1]), flush=True)
    write_lines(HERE, lines, "quantized.jsonl")
    report(HERE, tables())


if __name__ == "__main__":
    main()
