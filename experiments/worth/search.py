"""Trains one setting of a row with `jaxdec train`, and records its runs in results.jsonl.

Run: python -m experiments.worth.search method=exact machines=4 link=fast outer.momentum=0.6

The arguments are fields of `Row`, config fields, and `seeds=1,2,3`. Other config fields are those
of the row's best run so far. Recorded runs are not repeated.
"""

import contextlib
import dataclasses
import json
import pathlib
import resource
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

from experiments import study
from experiments.worth.rows import TUNING_SEED, Row, command
from experiments.worth.tasks import Flags

HERE = pathlib.Path(__file__).parent
VALIDATION = {"data.validation_split": 0.1}


@dataclasses.dataclass(frozen=True)
class Run:
    """A line of results.jsonl.

    Attributes:
      row: The row that it belongs to.
      flags: The result of `Row.flags`.
      seed: With `TUNING_SEED`, the loss is that of a validation split.
      loss: The final loss.
      times: The result of `Row.times`.
      cpu_seconds: What the command took.
    """

    row: Row
    flags: Flags
    seed: int
    loss: float
    times: dict[str, float]
    cpu_seconds: int


def recorded() -> list[Run]:
    """Returns all runs, the oldest first."""
    return [Run(**line | {"row": Row(**line["row"])}) for line in study.read_lines(HERE)]


def final_loss(words: Sequence[str]) -> float:
    """Returns the loss that `jaxdec` reaches with these arguments."""
    with tempfile.TemporaryDirectory() as folder:
        program = [sys.executable, "-m", "jaxdec", *words, f"--workdir={folder}"]
        subprocess.run(program, stdout=subprocess.DEVNULL, check=True)
        return json.loads(pathlib.Path(folder, "summary.json").read_text())["eval/loss"]


def _cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def record(row: Row, flags: Flags, seed: int) -> None:
    """Trains a run, and appends it to results.jsonl."""
    began = _cpu_seconds()
    split = VALIDATION if seed == TUNING_SEED else {}
    loss = final_loss([*command(row, flags | split), f"--config.seed={seed}"])
    run = Run(row, flags, seed, round(loss, 5), row.times(flags), round(_cpu_seconds() - began))
    with (HERE / "results.jsonl").open("a") as file:
        print(json.dumps(dataclasses.asdict(run)), file=file)
    print(f"{seed=} {loss=:.4f}", flush=True)


def main(arguments: Sequence[str]) -> None:
    given: dict[str, Any] = dict(x.split("=") for x in arguments)
    seeds = map(int, given.pop("seeds", str(TUNING_SEED)).split(","))
    for name, text in given.items():
        with contextlib.suppress(ValueError):
            given[name] = json.loads(text)
    row = Row(**{x.name: given.pop(x.name) for x in dataclasses.fields(Row) if x.name in given})
    runs = [x for x in recorded() if x.row == row]
    best = min((x for x in runs if x.seed == TUNING_SEED), key=lambda x: x.loss, default=None)
    flags = row.flags((best.flags if best else {}) | given)
    for seed in seeds:
        if not any((x.flags, x.seed) == (flags, seed) for x in runs):
            record(row, flags, seed)


if __name__ == "__main__":
    main(sys.argv[1:])
