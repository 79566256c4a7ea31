"""Prepares text, and trains, interrupts, resumes and exports `llama_20m:8`. Argument: SIZE.

Each stage is a command of jaxdec in its own process, as a user would run it.
"""

import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import safetensors

from experiments.gpu import corpus, turns

RECIPE = "llama_20m:8"
JAXDEC = sys.executable, "-m", "jaxdec"
POLL_SECONDS = 0.01
FALL = 0.9  # A loss has fallen if it is below this share of the first.

Line = dict[str, Any]  # A line of metrics.jsonl.


class Plan(NamedTuple):
    """The amount of text, the step after which SIGTERM is sent, and the changes to the recipe."""

    megabytes: float
    vocabulary: int
    interrupt: int
    fields: Mapping[str, Any]


_SMALL_MODEL = {"model.layers": 1, "model.width": 64, "model.heads": 1, "model.mlp": 64}
_SMALL_RUN = {"nodes": 2, "batch_size": 4, "steps": 60, "log_every": 4, "eval_every": 20}
_SMALL_BATCH = {"data.context": 32, "algorithm.learning_rate": 0.003}
PLANS = {
    "full": Plan(100, 32_000, 220, {"steps": 400, "eval_every": 100}),
    "small": Plan(0.2, 320, 20, _SMALL_MODEL | _SMALL_RUN | _SMALL_BATCH),
}


class Times(NamedTuple):
    """The seconds of a whole command, until its first logged step, and from a signal to its end."""

    whole: float
    first_log: float | None
    stop: float | None


def flags(plan: Plan, folder: pathlib.Path) -> list[str]:
    """Returns the flags that turn the recipe into the plan's run on the tokens in `folder`."""
    data = {"data.data_dir": folder, "data.folder": "python", "data.vocabulary": plan.vocabulary}
    return [
        f"--config={RECIPE}",
        *(f"--config.{k}={x}" for k, x in {**plan.fields, **data}.items()),
    ]


def logged(workdir: pathlib.Path, metric: str = "train/loss") -> list[Line]:
    """Returns the complete lines with a metric that a run has logged so far."""
    try:
        lines = (workdir / "metrics.jsonl").read_text().split("\n")[:-1]
    except FileNotFoundError:
        return []
    return [x for x in map(json.loads, lines) if metric in x]


def timed(command: Sequence[str], workdir: pathlib.Path, interrupt: int | None = None) -> Times:
    """Runs a command, and sends it SIGTERM once `workdir` has logged the step `interrupt`.

    Raises:
      SystemExit: The command failed, or did not end as an interrupted run does.
    """

    def step() -> int:
        return max((x["step"] for x in logged(workdir)), default=0)

    print("$", *command, file=sys.stderr, flush=True)
    before, first_log, signalled, began = step(), None, None, time.perf_counter()
    # After a fork, tokenizers turns its threads off through the environment that it inherits.
    with subprocess.Popen(command, stdout=sys.stderr, env=os.environ) as process:
        while process.poll() is None:
            time.sleep(POLL_SECONDS)
            now, seconds = step(), time.perf_counter() - began
            if first_log is None and now > before:
                first_log = seconds
            if signalled is None and interrupt is not None and now >= interrupt:
                process.send_signal(signal.SIGTERM)
                signalled = seconds
    whole = time.perf_counter() - began
    if process.returncode != (expected := os.EX_OK if signalled is None else os.EX_TEMPFAIL):
        sys.exit(f"the last command exited with {process.returncode} instead of {expected}")
    if interrupt is not None and signalled is None:
        sys.exit(f"the run ended before it could be interrupted at step {interrupt}")
    return Times(whole, first_log, None if signalled is None else whole - signalled)


def check(before: Sequence[Line], after: Sequence[Line], saved: int, steps: int) -> None:
    """Checks the training logs of a run that saved step `saved`, before and after it resumed.

    Raises:
      SystemExit: The run did not continue from the middle to its end, or its loss did not fall.
    """
    if not before[-1]["step"] <= saved < steps:
        sys.exit(f"the run saved step {saved} of {steps} after it logged {before[-1]['step']}")
    every = before[0]["step"]
    # The lines include the measured speed, so a run that began anew would not repeat them.
    if after[: len(before)] != before:
        sys.exit(f"the run began anew instead of resuming at step {saved}")
    if [x["step"] for x in after] != list(range(every, steps + 1, every)):
        sys.exit(f"the resumed run did not log each multiple of {every} up to {steps} once")
    first = before[0]["train/loss"]
    for line in (before[-1], after[len(before)], after[-1]):
        if not (loss := line["train/loss"]) < FALL * first:
            sys.exit(f"the loss began at {first:.3f}, and is {loss:.3f} at step {line['step']}")


def exported_parameters(folder: pathlib.Path) -> int:
    """Returns the number of parameters in an export for transformers.

    Raises:
      SystemExit: One of them is not finite.
    """
    with safetensors.safe_open(folder / "model.safetensors", "numpy") as file:
        arrays = [file.get_tensor(name) for name in list(file.keys())]
    if not all(np.isfinite(x).all() for x in arrays):
        sys.exit(f"{folder} has parameters that are not finite")
    return sum(x.size for x in arrays)


def main(size: str) -> None:
    plan, folder = PLANS[size], pathlib.Path(tempfile.mkdtemp())
    workdir, steps = folder / "run", plan.fields["steps"]

    def jaxdec(*words: str, interrupt: int | None = None) -> Times:
        with turns.alone():
            return timed([*JAXDEC, *words], workdir, interrupt)

    source = corpus.write(corpus.python_files(plan.megabytes), plan.vocabulary, folder)
    times = jaxdec("data", "prepare", "tokens", *source, f"--data_dir={folder}", "--folder=python")
    tokens = json.loads((folder / "python/tokens.metadata.json").read_text())["tokens"]["train"]
    turns.report(tokens=tokens, prepare_s=times.whole)

    train = "train", *flags(plan, folder), f"--workdir={workdir}"
    times, before = jaxdec(*train, interrupt=plan.interrupt), logged(workdir)
    saved = max((int(x.name) for x in workdir.glob("checkpoints/*") if x.name.isdigit()), default=0)
    turns.report(saved=saved, interrupted_s=times._asdict())

    times, after = jaxdec(*train), logged(workdir)
    batch = json.loads((workdir / "config.json").read_text())["batch_size"]
    turns.report(
        resumed_s=times._asdict(),
        step_ms=1e3 * batch / statistics.median(x["examples_per_second"] for x in after),
        losses=[[x["step"], x["train/loss"]] for x in after],
        test_losses=[[x["step"], x["eval/loss"]] for x in logged(workdir, "eval/loss")],
    )
    check(before, after, saved, steps)

    export = "export", str(workdir), str(folder / "model"), "--format=huggingface"
    times = jaxdec(*export, "--dtype=float32")  # NumPy has no bfloat16.
    turns.report(export_s=times.whole, parameters=exported_parameters(folder / "model"))


if __name__ == "__main__":
    main(*sys.argv[1:])
