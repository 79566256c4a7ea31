"""Measures LoRA's speed and memory on one node, beside transformers with PEFT on the same batches.

Run: python -m experiments.finetune.speed   (as for run.py, on an otherwise idle Linux machine)

Writes speed.jsonl and updates the README's table. Each variant runs in a process of its own.
"""

import importlib.metadata
import json
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import numpy as np

HERE = pathlib.Path(__file__).parent
NAME, RANK, RATE = "HuggingFaceTB/SmolLM2-135M-Instruct", 8, 1e-3
ROWS, WARM_UP, TIMED = 4, 1, 5
VARIANTS = ("jaxdec", "PEFT", "PEFT, logits only at labels")
Step = Callable[[dict[str, np.ndarray]], float]


def _megabytes(field: str) -> float:
    status = pathlib.Path("/proc/self/status").read_text()
    return int(re.search(rf"{field}:\s*(\d+)", status)[1]) * 1024 / 1e6


def _jaxdec(rows: dict[str, np.ndarray], line: dict[str, Any]) -> Step:
    import jax
    import optax

    import jaxdec
    from jaxdec.training import arguments
    from jaxdec.training.build import build

    load = jaxdec.models.from_pretrained
    load(NAME, lazy=True)  # Imports the libraries, and reads no weights.
    before = _megabytes("VmRSS")
    model = load(NAME, lora_rank=RANK)
    line["loading, MB"] = _megabytes("VmHWM") - before
    line["model, MB"] = sum(x.nbytes for x in jax.tree.leaves(model)) / 1e6
    config, optimizer = arguments.make_config(optax.adam(RATE), dict(nodes=1, batch_size=ROWS))
    run = build(config, jaxdec.Task(model, jaxdec.make_loss(), rows), optimizer)
    train_step, state = run.train_step(), run.initial_state()

    def step(batch: dict[str, np.ndarray]) -> float:
        nonlocal state
        placed = run.placement.put_batch({name: x[np.newaxis] for name, x in batch.items()})
        state, metrics = jax.block_until_ready(train_step(state, placed, phase=0))
        return float(metrics["train/loss_nodes"][0])

    return step


def _peft(*, selects: bool) -> Step:
    import peft
    import torch
    import transformers

    base = transformers.AutoModelForCausalLM.from_pretrained(NAME, dtype="float32")
    lora = peft.LoraConfig(r=RANK, lora_alpha=RANK, target_modules="all-linear")
    model = peft.get_peft_model(base, lora).train()
    optimizer = torch.optim.Adam(
        [x for x in model.parameters() if x.requires_grad], RATE, fused=True
    )

    def step(batch: dict[str, np.ndarray]) -> float:
        # transformers keeps packed examples apart if their positions restart.
        positions = [[(row[:i] == x).sum() for i, x in enumerate(row)] for row in batch["segments"]]
        inputs, labels = (torch.tensor(batch[name]).long() for name in ("inputs", "labels"))
        given = dict(input_ids=inputs, position_ids=torch.tensor(positions), use_cache=False)
        if selects:
            features = base.model(**given).last_hidden_state[labels >= 0]
            logits, labels = base.lm_head(features), labels[labels >= 0]
        else:
            logits, labels = model(**given).logits.flatten(0, 1), labels.flatten()
        loss = torch.nn.functional.cross_entropy(logits, labels, ignore_index=-1)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


def measure(variant: str, path: str) -> dict[str, Any]:
    """Trains on the rows in the file `path`, and returns the variant's record."""
    rows, line = dict(np.load(path)), {"variant": variant}
    step = _jaxdec(rows, line) if variant == "jaxdec" else _peft(selects=variant != "PEFT")
    line |= {"losses": [], "seconds": [], "CPU seconds": []}
    for first in range(0, ROWS * (WARM_UP + TIMED), ROWS):
        wall, cpu = time.perf_counter(), time.process_time()
        line["losses"].append(step({name: x[first : first + ROWS] for name, x in rows.items()}))
        line["seconds"].append(time.perf_counter() - wall)
        line["CPU seconds"].append(time.process_time() - cpu)
    packages = ("jax",) if variant == "jaxdec" else ("torch", "transformers", "peft")
    line["versions"] = ", ".join(f"{x} {importlib.metadata.version(x)}" for x in packages)
    return line | {"tokens": rows["inputs"][:ROWS].size, "peak, MB": _megabytes("VmHWM")}


def tables() -> dict[str, str]:
    """Returns the README's table from speed.jsonl."""
    from experiments.study import markdown, read_lines

    lines, rows = read_lines(HERE, "speed.jsonl"), []
    rates = [[x["tokens"] / seconds for seconds in x["seconds"][WARM_UP:]] for x in lines]
    for line, own in zip(lines, rates, strict=True):
        speed = statistics.median(own)
        rows.append(
            [
                f"{line['variant']} ({line['versions']})",
                f"{speed:.0f} ({min(own):.0f} to {max(own):.0f})",
                f"{statistics.median(rates[0]) / speed:.2f}",
                f"{line['peak, MB']:,.0f}",
                f"{line['losses'][0]:.4f}",
            ]
        )
    header = ["", "tokens per second", "jaxdec's relative speed", "peak memory, MB", "first loss"]
    added, size = lines[0]["loading, MB"], lines[0]["model, MB"]
    loading = f"Loading peaks at {added / size:.2f} times the model's {size:.0f} MB."
    return {"speed": f"{markdown(header, rows)}\n\n{loading}"}


def main() -> None:
    from experiments.finetune import pairs
    from experiments.study import report, write_lines
    from jaxdec.training.configuration import factories

    lines = []
    with tempfile.TemporaryDirectory() as folder:
        config = pairs.configured(pathlib.Path(folder))
        config.data.files = config.data.test_files  # Enough for a few steps.
        np.savez(path := f"{folder}/rows.npz", **factories.make_dataset(config).train.tree)
        for variant in VARIANTS:
            command = [sys.executable, "-m", __spec__.name, variant, path]
            lines.append(json.loads(subprocess.check_output(command)))
    write_lines(HERE, lines, "speed.jsonl")
    report(HERE, tables())


if __name__ == "__main__":
    print(json.dumps(measure(*sys.argv[1:]))) if sys.argv[1:] else main()
