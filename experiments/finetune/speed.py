"""Measures LoRA's speed and memory on one node, beside transformers with PEFT on the same batches.

Run: python -m experiments.finetune.speed [--rounds=3]   (as for run.py, on an idle Linux machine)

Writes speed.jsonl and updates the README's table. The variants take turns, each time in a new
process.
"""

import argparse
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
SHAPES = {128: (4, 4), 2048: (1, 2)}  # The rows in a batch and the timed steps, by row length.
VARIANTS = ("jaxdec", "PEFT, packed rows", "PEFT, padded examples", "PEFT, attention by example")
Step = Callable[[dict[str, np.ndarray]], float]


def _megabytes(field: str) -> float:
    status = pathlib.Path("/proc/self/status").read_text()
    return int(re.search(rf"{field}:\s*(\d+)", status)[1]) * 1024 / 1e6


def _jaxdec(rows: dict[str, np.ndarray], line: dict[str, Any]) -> Step:
    import jax
    import optax

    import jaxdec
    from jaxdec.run.build import build
    from jaxdec.trainer import arguments

    load = jaxdec.models.from_pretrained
    load(NAME, lazy=True)  # Imports the libraries, and reads no weights.
    before = _megabytes("VmRSS")
    model = load(NAME, lora_rank=RANK)
    line["loading, MB"] = _megabytes("VmHWM") - before
    line["model, MB"] = sum(x.nbytes for x in jax.tree.leaves(model)) / 1e6
    fields = dict(nodes=1, batch_size=SHAPES[rows["inputs"].shape[1]][0])
    config, optimizer = arguments.make_config(optax.adam(RATE), fields)
    run = build(config, jaxdec.Task(model, jaxdec.make_loss(), rows), optimizer)
    train_step, state = run.program.train_step(), run.program.initial_state()

    def step(batch: dict[str, np.ndarray]) -> float:
        nonlocal state
        placed = run.program.placement.put_batch({name: x[np.newaxis] for name, x in batch.items()})
        state, metrics = jax.block_until_ready(train_step(state, placed, phase=0))
        return float(metrics["train/loss_nodes"][0])

    return step


def _attend_by_example(module: Any, q: Any, k: Any, v: Any, mask: None, **given: Any) -> Any:
    """Attends within each example of one long row, as FlashAttention does for PEFT on a GPU."""
    import torch

    attend = torch.nn.functional.scaled_dot_product_attention
    examples = zip(*(x.split(given["lengths"], dim=2) for x in (q, k, v)), strict=True)
    found = [attend(*each, is_causal=True, enable_gqa=True) for each in examples]
    return torch.cat(found, dim=2).transpose(1, 2), None


def _peft(variant: str) -> Step:
    import peft
    import torch
    import transformers

    transformers.AttentionInterface.register("by_example", _attend_by_example)
    attention = "by_example" if variant.endswith("by example") else "sdpa"
    base = transformers.AutoModelForCausalLM.from_pretrained(
        NAME, dtype="float32", attn_implementation=attention
    )
    lora = peft.LoraConfig(r=RANK, lora_alpha=RANK, target_modules="all-linear")
    model = peft.get_peft_model(base, lora).train()
    optimizer = torch.optim.Adam(
        [x for x in model.parameters() if x.requires_grad], RATE, fused=True
    )

    def arranged(batch: dict[str, np.ndarray]) -> tuple[Any, Any, dict[str, Any]]:
        """Returns the inputs, the labels and the other arguments of the model."""
        segments = torch.tensor(batch["segments"])
        inputs, labels = (torch.tensor(batch[name]).long() for name in ("inputs", "labels"))
        is_kept = segments > (-1 if variant.endswith("packed rows") else 0)
        rows = zip(segments, is_kept, strict=True)
        counts = [row[kept].unique_consecutive(return_counts=True)[1] for row, kept in rows]
        lengths = torch.cat(counts).tolist()
        # transformers keeps packed examples apart if their positions restart.
        positions = torch.cat([torch.arange(n) for n in lengths])
        if variant.endswith("packed rows"):
            return inputs, labels, {"position_ids": positions.reshape(inputs.shape)}
        inputs, labels = inputs[is_kept], labels[is_kept]
        if variant.endswith("by example"):
            return inputs[None], labels[None], {"position_ids": positions[None], "lengths": lengths}
        pad = torch.nn.utils.rnn.pad_sequence  # Padding on the right needs no mask.
        return pad(inputs.split(lengths), True), pad(labels.split(lengths), True, -1), {}

    def step(batch: dict[str, np.ndarray]) -> float:
        inputs, labels, others = arranged(batch)
        features = base.model(inputs, use_cache=False, **others).last_hidden_state[labels >= 0]
        loss = torch.nn.functional.cross_entropy(base.lm_head(features), labels[labels >= 0])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


def measure(variant: str, path: str) -> dict[str, Any]:
    """Trains on the rows in the file `path`, and returns the variant's record."""
    rows = dict(np.load(path))
    line: dict[str, Any] = {"variant": variant, "length": rows["inputs"].shape[1]}
    step = _jaxdec(rows, line) if variant == "jaxdec" else _peft(variant)
    line |= {"tokens": [], "losses": [], "seconds": [], "CPU seconds": []}
    size, timed = SHAPES[line["length"]]
    for first in range(0, size * (1 + timed), size):  # The first step compiles or warms up.
        batch = {name: x[first : first + size] for name, x in rows.items()}
        wall, cpu = time.perf_counter(), time.process_time()
        line["losses"].append(step(batch))
        line["seconds"].append(time.perf_counter() - wall)
        line["CPU seconds"].append(time.process_time() - cpu)
        line["tokens"].append(int((batch["segments"] > 0).sum()))
    packages = ("jax",) if variant == "jaxdec" else ("torch", "transformers", "peft")
    line["versions"] = ", ".join(f"{x} {importlib.metadata.version(x)}" for x in packages)
    return line | {"peak, MB": _megabytes("VmHWM")}


def tables() -> dict[str, str]:
    """Returns the README's table from speed.jsonl."""
    from experiments.study import markdown, read_lines

    if not (HERE / "speed.jsonl").exists():
        return {"speed": "No measurement on idle cores is recorded for this version."}
    lines, rows, ours = read_lines(HERE, "speed.jsonl"), [], 0.0
    for length, variant in ((length, variant) for length in SHAPES for variant in VARIANTS):
        own = [x for x in lines if (x["length"], x["variant"]) == (length, variant)]
        rates = np.ravel([np.divide(x["tokens"], x["seconds"])[1:] for x in own])
        speed = statistics.median(rates)
        ours = speed if variant == "jaxdec" else ours
        spread = f"{speed:.0f} ({min(rates):.0f} to {max(rates):.0f})"
        peak, loss = max(x["peak, MB"] for x in own), own[0]["losses"][0]
        rows.append(
            [f"{length:,}", variant, spread, f"{ours / speed:.2f}", f"{peak:,.0f}", f"{loss:.4f}"]
        )
    header = ["row length", "", "tokens per second", "jaxdec's relative speed", "peak memory, MB"]
    added, size = lines[0]["loading, MB"], lines[0]["model, MB"]
    notes = (
        f"Loading peaks at {added / size:.2f} times the model's {size:.0f} MB. Versions: "
        f"{lines[0]['versions']}, {lines[1]['versions']}. Hardware: {lines[0]['hardware']}."
    )
    return {"speed": f"{markdown([*header, 'first loss'], rows)}\n\n{notes}"}


def main(rounds: int) -> None:
    from experiments.finetune import pairs
    from experiments.study import report, write_lines
    from jaxdec.config import factories
    from jaxdec.xla.simulation.per_node import cores

    processor = re.search(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text())
    lines, hardware = [], f"{cores()} cores ({processor[1] if processor else 'unnamed'})"
    with tempfile.TemporaryDirectory() as folder:
        config = pairs.configured(pathlib.Path(folder))
        config.data.files = f"{folder}/train0.jsonl"
        for length, (size, timed) in SHAPES.items():
            config.data.context = length
            rows = factories.make_dataset(config).train.take(np.arange(size * (1 + timed)))
            np.savez(path := f"{folder}/rows.npz", **rows)
            for variant in VARIANTS * rounds:
                command = [sys.executable, "-m", __spec__.name, "--measure", variant, path]
                lines.append(json.loads(subprocess.check_output(command)) | {"hardware": hardware})
    write_lines(HERE, lines, "speed.jsonl")
    report(HERE, tables())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    given = parser.parse_args()
    print(json.dumps(measure(*given.measure))) if given.measure else main(given.rounds)
