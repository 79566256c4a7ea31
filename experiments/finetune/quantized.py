"""Measures what quantizing the frozen weights costs in test loss, before and after a short tuning.

Run: python -m experiments.finetune.quantized   (as for run.py)

Writes quantized.jsonl and updates the README's table.
"""

import json
import pathlib
import tempfile
from typing import Any

import jax
import numpy as np

import jaxdec
from experiments.finetune import pairs
from experiments.study import markdown, read_lines, report, write_lines
from jaxdec.trainer import train_and_evaluate
from jaxdec.training.configuration import factories

HERE = pathlib.Path(__file__).parent
FORMATS, STEPS, TEST_ROWS = (None, "int8", "nf4"), 30, 12
COLUMNS = ("before", "after", "merged export", "PEFT export")


def _our_loss(model: Any, rows: dict[str, np.ndarray]) -> float:
    return float(jax.jit(lambda model: jaxdec.make_loss()(model, rows, None, False)[0])(model))


def _their_loss(model: Any, rows: dict[str, np.ndarray]) -> float:
    import torch

    # transformers keeps packed examples apart if their positions restart.
    positions = [[(row[:i] == x).sum() for i, x in enumerate(row)] for row in rows["segments"]]
    inputs, labels = (torch.tensor(rows[name]).long() for name in ("inputs", "labels"))
    with torch.no_grad():
        logits = model(inputs, position_ids=torch.tensor(positions), use_cache=False).logits
    loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.ravel(), ignore_index=-1)
    return loss.item()


def measure(quantize: str | None, folder: pathlib.Path) -> dict[str, Any]:
    import peft
    import transformers

    config = pairs.configured(folder)
    config.data.files = f"{folder}/train0.jsonl,{folder}/train2.jsonl"
    config.nodes, config.batch_size, config.steps, config.local_steps = 1, 1, STEPS, None
    config.model.quantize, config.eval_every, config.eval_examples = quantize, STEPS, 1
    rows = factories.make_dataset(config).test.take(np.arange(TEST_ROWS))
    base = jaxdec.models.from_pretrained(config.model.pretrained, lora_rank=8, quantize=quantize)
    losses = [_our_loss(base, rows)]
    del base
    train_and_evaluate(config, run := folder / str(quantize))
    result = jaxdec.load(run)
    losses.append(_our_loss(result.model, rows))
    loaders = {
        "huggingface": transformers.AutoModelForCausalLM,
        "peft": peft.AutoPeftModelForCausalLM,
    }
    for format, loader in loaders.items():
        result.export(run / format, format=format)
        losses.append(_their_loss(loader.from_pretrained(run / format, dtype="float32"), rows))
    line = {"weights": quantize or "float32", "labels": int((rows["labels"] >= 0).sum())}
    return line | dict(zip(COLUMNS, losses, strict=True)) | {"jax": jax.__version__}


def tables() -> dict[str, str]:
    """Returns the README's table from quantized.jsonl."""
    lines = read_lines(HERE, "quantized.jsonl")
    rows = [[x["weights"], *(f"{x[column]:.4f}" for column in COLUMNS)] for x in lines]
    return {"quantized": markdown(["frozen weights", *COLUMNS], rows)}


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
