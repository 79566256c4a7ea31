"""Fine-tunes SmolLM2-135M on four nodes with all-reduce, gossip, local steps and no communication.

Run: python -m experiments.finetune.run [FOLDER]
     needs jaxdec[huggingface], torch, transformers, and apt-get install trans-de-en

Writes results.jsonl and updates the README's tables. The runs are kept in FOLDER, by default
runs/finetune, and resume from there.
"""

import json
import pathlib
import sys
import tempfile
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

import jaxdec
from configs import default
from experiments.finetune import loading, memory, pairs, quantized, speed
from experiments.study import markdown, read_lines, report, write_lines
from jaxdec.config import factories
from jaxdec.trainer.trainer import train_and_evaluate

HERE = pathlib.Path(__file__).parent
REVISION = "12fd25f77366fa6b3b4b768ec3050bf629380bac"
EVERY_STEP = {"local_steps": None}
METHODS = {
    "all-reduce": EVERY_STEP | default.ALLREDUCE_ADAM,
    "local steps": {},
    "no communication": EVERY_STEP | {"topology.name": "isolated", "allow_unstable": True},
    "gossip": EVERY_STEP,
}
TRANSLATED, SHOWN = ("before", "local steps"), 4


def get_config(folder: pathlib.Path, overrides: dict[str, Any]) -> ConfigDict:
    config = pairs.configured(folder / "data")
    config.update(steps=75, batch_size=4, log_every=5, checkpoint_every=15, eval_examples=1)
    config.model.revision, config.data.partition = REVISION, "by_file"
    config.update_from_flattened_dict(overrides)
    return config


@jax.jit
def _summed_loss(model: Any, batch: dict[str, Any]) -> jax.Array:
    loss, metrics = jaxdec.make_loss()(model, batch, None, False)
    return loss * metrics["weight"]


def row_losses(model: Any, test: jaxdec.data.Examples) -> list[float]:
    """Returns the summed loss of each packed test row."""
    rows = (test.take(np.array([i])) for i in range(len(test)))
    return [round(float(_summed_loss(model, row)), 4) for row in rows]


def measure(folder: pathlib.Path, method: str) -> dict[str, Any]:
    config = get_config(folder, METHODS.get(method, {}))
    test = factories.make_dataset(config).test
    if method not in METHODS:
        model = jaxdec.models.from_pretrained(config.model.pretrained, revision=REVISION)
        tokens = (test.take(np.arange(len(test)))["labels"] >= 0).sum(axis=1).tolist()
        return {"method": method, "tokens": tokens, "mean model": row_losses(model, test)}
    workdir = folder / method.replace(" ", "_")
    summary = train_and_evaluate(config, workdir)
    result = jaxdec.load(workdir)
    line = {"method": method, "summary": summary, "mean model": row_losses(result.model, test)}
    if method == "no communication":
        line["nodes"] = [row_losses(result.node(i), test) for i in range(config.nodes)]
    return line


def translate(folder: pathlib.Path, method: str) -> list[list[str]]:
    """Returns the source, reference and greedy translation of the first test sentences.

    The translations come from transformers, with the method's exported model.
    """
    import transformers

    config = get_config(folder, {})
    with tempfile.TemporaryDirectory() as temporary:
        name, revision = config.model.pretrained, REVISION
        if method in METHODS:
            name, revision = f"{temporary}/tuned", "main"
            jaxdec.load(folder / method.replace(" ", "_")).export(name, format="huggingface")
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, revision=revision)
        load = transformers.AutoModelForCausalLM.from_pretrained
        model, found = load(name, revision=revision, dtype="float32"), []
        for line in pathlib.Path(config.data.test_files).read_text().splitlines()[:SHOWN]:
            *asked, reference = json.loads(line)["messages"]
            prompt = tokenizer.apply_chat_template(
                asked, add_generation_prompt=True, return_tensors="pt"
            )
            ids = model.generate(**prompt, max_new_tokens=30)[0, prompt.input_ids.shape[1] :]
            answer = tokenizer.decode(ids, skip_special_tokens=True)
            found.append([asked[-1]["content"], reference["content"], " ".join(answer.split())])
    return found


def tables() -> dict[str, str]:
    """Returns the README's tables from the files of results."""
    lines = {line["method"]: line for line in read_lines(HERE)}
    tokens, base = sum(lines["before"]["tokens"]), np.array(lines["all-reduce"]["mean model"])

    def row(name: str, losses: Any, sent: str) -> list[str]:
        # The standard error of a ratio of sums over the test rows.
        ratio = np.sum(losses) / base.sum()
        error = np.std(losses - ratio * base, ddof=1) * len(base) ** 0.5 / base.sum()
        change = "–" if name == "all-reduce" else f"{100 * (ratio - 1):+.1f} ± {100 * error:.1f} %"
        return [name, f"{np.sum(losses) / tokens:.3f}", change, sent]

    rows = [row("before training", lines["before"]["mean model"], "–")]
    for name in ("all-reduce", "gossip", "local steps"):
        sent = lines[name]["summary"]["bytes_sent_per_node"]
        rows.append(row(name, lines[name]["mean model"], f"{sent / 1e6:,.1f}"))
    alone = lines["no communication"]
    rows.append(row("no communication, mean over nodes", np.mean(alone["nodes"], axis=0), "0"))
    rows.append(row("no communication, best node", min(alone["nodes"], key=sum), "0"))
    rows.append(row("no communication, then one average", alone["mean model"], "one average"))
    shown = zip(*(lines[name]["translations"] for name in TRANSLATED), strict=True)
    found = {
        "loss": markdown(["method", "test loss", "against all-reduce", "MB sent per node"], rows),
        "translations": markdown(
            ["source", "reference", *TRANSLATED],
            [[*each[0][:2], *(x[2].replace("|", "\\|") for x in each)] for each in shown],
        ),
    }
    return found | loading.tables() | memory.tables() | quantized.tables() | speed.tables()


def main() -> None:
    folder = pathlib.Path(sys.argv[1] if sys.argv[1:] else "runs/finetune").absolute()
    lines = read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    for method in (*METHODS, "before"):
        if method not in [line["method"] for line in lines]:
            lines.append(measure(folder, method))
            write_lines(HERE, lines)
    for line in lines:
        if line["method"] in TRANSLATED and "translations" not in line:
            line["translations"] = translate(folder, line["method"])
            write_lines(HERE, lines)
    report(HERE, tables())


if __name__ == "__main__":
    main()
