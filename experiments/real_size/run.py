"""Measures what peers with models of real size cost, and predicts a run with 1.1 B parameters.

Run: python -m experiments.real_size.run time | memory | device | report
"""

import pathlib
import sys
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from configs import pretrain
from experiments import study
from experiments.real_size import group
from jaxdec.contrib.peers.engine import fragments
from jaxdec.contrib.peers.protocol import dense, pacing
from jaxdec.contrib.peers.protocol.records import Speed
from jaxdec.planning.audit import audit, targets
from jaxdec.run.build import model_of

HERE = pathlib.Path(__file__).parent
FIELDS = "model.layers", "model.width", "model.heads", "model.mlp", "data.vocabulary"
SIZES = {
    "12 M": (6, 320, 5, 1280, 7168),
    "33 M": (12, 448, 7, 1216, 8192),
    "124 M": (12, 768, 12, 2048, 50304),
}
TINY = 12, 16, 2, 32, 256  # Shows the memory that does not depend on the model's size.
FRAGMENTS = 4
CYCLES = 3  # That are measured, after one that is not.
REPEATS = 3  # The runs of four peers.
STEP_SECONDS = 0.75
COMMON = {"engine": "peers", "data.context": 8, "eval_examples": 4, "local_steps": 8}
COMMON |= {"outer.delay": 2, "outer.fragments": FRAGMENTS}
CLOCKS = "blocked", "waiting", "training_thread", "process", "side_process", "hub"
STAGES = "state", "initialization", "step", "evaluation"

Line = dict[str, Any]


def costs(size: str, peers: int) -> Line:
    """Returns a peer's nanoseconds per parameter and exchange of the whole model, on each clock."""
    fields = COMMON | dict(zip(FIELDS, SIZES[size], strict=True))
    fields |= {
        "model.tie_embeddings": True,
        "model.scan_layers": True,
        "model.kv_heads": fields["model.heads"],
    }
    fields |= {"nodes": peers, "steps": 400, "schedule.warmup_steps": 0}
    last = FRAGMENTS * (CYCLES + 1) + 1
    records = group.run("pretrain:int2", fields, peers, STEP_SECONDS, rounds=last + 1)
    parameters = records[0]["parameters"]
    line = {"size": size, "peers": peers, "parameters": parameters}
    ends = [(x["rounds"][FRAGMENTS + 1], x["rounds"][last]) for x in records]
    for clock in CLOCKS:
        per_round = np.mean([(b[clock] - a[clock]) / (b["round"] - a["round"]) for a, b in ends])
        sharers = peers if clock == "hub" else 1
        line[clock] = round(1e9 * per_round * FRAGMENTS / parameters / sharers, 2)
    return line


def times() -> Iterator[Line]:
    """Measures four peers, and one peer at two other sizes."""
    for _ in range(REPEATS):
        yield costs("33 M", 4)
    for size in ("12 M", "124 M"):
        yield costs(size, 1)


def memory() -> Iterator[Line]:
    """Follows the first peer of `pretrain:124m` and a joiner, from start to end."""
    fields = COMMON | {"nodes": 2, "batch_size": 2, "accumulate": 1, "data.vocabulary": 50257}
    fields |= {"steps": 64, "checkpoint_every": 40, "outer.checkpoint_minutes": 1.0}
    records = group.run("pretrain:124m", fields, 2, 1.5)
    tiny = group.run("pretrain:124m", fields | dict(zip(FIELDS, TINY, strict=True)), 2, 0.75)
    for peer, record, small in zip(("first", "joiner"), records, tiny, strict=True):
        del record["rounds"]
        yield {"peer": peer, "fixed_bytes": small["memory_bytes"]} | record


def recipe(size: str) -> ConfigDict:
    config = pretrain.get_config(size)
    config.engine = "peers"
    return config


def device() -> Iterator[Line]:
    """Compiles a peer of each recipe for a GPU."""
    for size in ("124m", "1b"):
        found = audit(recipe(size), targets.find("cuda:l4:1x1"), all_stages=True).memory
        assert found is not None
        yield {"recipe": size, "state": found.state, **found.peaks}


def predicted(
    line: Line, mbit: float, step_seconds: float = 6.0
) -> tuple[pacing.ExchangePace, float]:
    """Returns what "auto" chooses for `pretrain:1b` at the costs `line`, and the share of steps."""
    config = recipe("1b")
    params = model_of(config)[1].params
    count = sum(x.size for x in jax.tree.leaves(params))
    shares = fragments.shares(params, cuts=True)
    size = dense.DenseCodec(config.wire_dtype).size(count)
    work = pacing.Workload("exact", config.nodes, config.steps, size, shares)
    blocked = line["blocked"] * count / 1e9
    background = (line["process"] - line["training_thread"] + line["side_process"]) * count / 1e9
    speed = Speed(step_seconds, blocked, mbit * 1e6 / 8, 5 * mbit * 1e6 / 8, 0.05, background)
    pace = pacing.choose(work, speed, 1e9 * config.outer.hub_gb_per_hour)
    return pace, 1 / (1 + blocked / (pace.local_steps * step_seconds))


def time_table(lines: list[Line]) -> str:
    rows = []
    for x in lines:
        cpu = [x["process"], x["side_process"], x["hub"]]
        figures = [f"{each:.1f}" for each in (x["blocked"], x["waiting"], *cpu, sum(cpu))]
        rows.append([f"{x['parameters'] / 1e6:.0f} M", str(x["peers"]), *figures])
    clocks = "blocked", "waiting", "training process", "side process", "hub", "all CPU"
    return study.markdown(["parameters", "peers", *clocks], rows)


def device_table(lines: list[Line]) -> str:
    rows = [[f"`pretrain:{x['recipe']}`", *(f"{x[k] / 1e9:.2f}" for k in STAGES)] for x in lines]
    return study.markdown(["recipe", *STAGES], rows)


def memory_table(lines: list[Line]) -> str:
    rows = []
    for x in lines:
        other = x["memory_bytes"] - x["state_bytes"]
        on_host = other, x["fixed_bytes"], x["disk_bytes"], x["workdir_bytes"]
        sizes = x["state_bytes"], x["live_bytes"], *on_host
        rows.append([x["peer"], *(f"{size / 4 / x['parameters']:.2f}" for size in sizes)])
    on_device = "parameters and inner state", "live device arrays"
    others = "other memory", "of that, fixed", "`TMPDIR`", "workdir"
    return study.markdown(["peer", *on_device, *others], rows)


def predicted_table(lines: list[Line]) -> str:
    groups = (x for x in lines if x["peers"] > 1)
    line = max(groups, key=lambda x: x["blocked"])
    rows = []
    for mbit in (10, 20, 100):
        pace, share = predicted(line, mbit)
        rows.append([f"{mbit}, {5 * mbit}", *map(str, pace[:3]), f"{100 * share:.1f} %"])
    header = "Mbit/s up, down", "local steps", "delay", "fragments", "computing"
    return study.markdown(header, rows)


def tables() -> dict[str, str]:
    found = {}
    for title, measure, table in (
        ("time", "time", time_table),
        ("device", "device", device_table),
        ("memory", "memory", memory_table),
        ("predicted", "time", predicted_table),
    ):
        if lines := [x for x in study.read_lines(HERE) if x["measure"] == measure]:
            found[title] = table(lines)
    return found


MEASURES: dict[str, Any] = {"time": times, "memory": memory, "device": device}


def main(command: str) -> None:
    """Replaces the results of one measure."""
    new = [] if command == "report" else [*MEASURES[command]()]
    old = study.read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    lines = [x for x in old if x["measure"] != command] + [{"measure": command} | x for x in new]
    study.write_lines(HERE, lines)
    study.report(HERE, tables())


if __name__ == "__main__":
    main(*sys.argv[1:])
