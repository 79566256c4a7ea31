"""Trains with engine="peers" on emulated hosts: undisturbed, with faults and with unequal peers.

Run: sudo python -m experiments.peers.run [JOBS [NAME...]]     needs iproute2, nftables, nats-server

Runs the trials that results.jsonl lacks, JOBS at a time, and updates the README's tables.
"""

import collections
import concurrent.futures
import json
import os
import pathlib
import sys
import tempfile
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from experiments.peers import clock, node, real, replaced, scale, slow, speed
from experiments.peers.trial import Event, Machine, faults, trial
from experiments.study import markdown, read_lines, report
from tests.internet import Internet

HERE = pathlib.Path(__file__).parent
STEPS, SEEDS, LOSSY = 800, (0, 1, 2), range(1, 20, 4)
LABELS = {
    "equal": "four equal peers",
    "long": "the same, for 2,500 steps",
    "half": "and two more at half the speed",
    "tenth": "and two more at a tenth of the speed",
    "uplink": "and a joiner with a tenth of the uplink",
    "reachable uplink": "the same, if it is reachable",
}


class Case(NamedTuple):
    """One trial. Its name and seed identify its line in results.jsonl."""

    name: str
    seed: int
    machines: Sequence[Machine]
    options: dict[str, Any]  # Of `node.fit`.
    events: Sequence[Event] = ()
    packet_loss: float = 0.0


def _usual(count: int) -> list[Machine]:
    return [Machine(is_reachable=i % 3 == 2) for i in range(count)]


def cases() -> Iterable[Case]:
    six = {"nodes": 6, "steps": STEPS}
    for seed in range(20):
        yield Case("faults", seed, _usual(9), six, faults(seed), 0.01 * (seed in LOSSY))
    for repeat in range(2):
        yield Case("undisturbed", repeat, _usual(6), six)
    yield Case("long", 0, _usual(4), {"nodes": 4, "steps": 2500})
    added = {
        "equal": [],
        "half": [Machine(step_seconds=0.4)] * 2,
        "tenth": [Machine(step_seconds=2.0)] * 2,
    }
    for seed in SEEDS:
        four = {"nodes": 4, "steps": STEPS, "seed": seed}
        for name, machines in added.items():
            yield Case(name, seed, [*_usual(4), *machines], four)
    for name, is_reachable in (("uplink", False), ("reachable uplink", True)):
        slow = Machine(uplink=0.2, is_reachable=is_reachable)
        options = {"nodes": 4, "steps": STEPS, "workdir": "run"}
        yield Case(name, 0, [*_usual(4), slow], options, [(0.0, "join", 4)])


def measure(case: Case, cache: str) -> dict[str, Any]:
    with Internet(loss=case.packet_loss, seed=case.seed, shared=[cache]) as internet:
        peers = trial(internet, case.machines, case.events, **case.options)
    return {"name": case.name, "seed": case.seed, "packet_loss": case.packet_loss, "peers": peers}


def simulate(nodes: int, seed: int = 0, steps: int = STEPS) -> dict[str, Any]:
    """Returns the test loss of the simulated run, and the best of nodes that never communicate."""
    alone = {"topology": "isolated", "allow_unstable": True, "outer": "local_sgd"}
    return {
        "name": f"simulated {nodes}",
        "seed": seed,
        "loss": node.fit(nodes, steps, seed).summary["eval/loss"],
        "isolated": min(node.fit(nodes, steps, seed, **alone).summary["eval/loss_nodes"]),
    }


def _range(values: Iterable[float], form: str) -> str:
    found = sorted(values)
    return " to ".join(dict.fromkeys(format(x, form) for x in found[:1] + found[-1:]))


def _loss(line: dict[str, Any]) -> float:
    return next(x["loss"] for x in line["peers"] if "loss" in x)


def _computing(peers: Sequence[dict[str, Any]]) -> list[str]:
    names = "computing_until_last_step", "computing"
    return [_range((100 * x[name] for x in peers if name in x), ".1f") for name in names]


def _faults(lines: Sequence[dict[str, Any]], undisturbed: float) -> list[str]:
    """Returns the cells of a row for some schedules."""
    ended = [line for line in lines if "peers" in line]
    agreed = [x for x in ended if len({peer.get("model") for peer in x["peers"]} - {None}) == 1]
    spared = [peer for line in ended for peer in line["peers"] if not peer["is_hit"]]
    return [
        f"{len(agreed)} of {len(lines)}",
        _range((100 * (_loss(x) / undisturbed - 1) for x in ended), "+.1f"),
        *_computing([x for x in spared if not x["is_late"]]),
        *_computing([x for x in spared if x["is_late"]]),
    ]


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    named = collections.defaultdict(list)
    for line in read_lines(HERE):
        named[line["name"]].append(line)
    simulated = {x["seed"]: x for x in named["simulated 4"]}

    def against_simulation(losses: Iterable[tuple[int, float]]) -> str:
        ordered = sorted(losses)
        return ", ".join(f"{100 * (x / simulated[seed]['loss'] - 1):+.1f}" for seed, x in ordered)

    rows = [
        ["the simulated run, test loss", ", ".join(f"{x['loss']:.3f}" for x in simulated.values())],
        [
            "its best isolated node",
            against_simulation((i, x["isolated"]) for i, x in simulated.items()),
        ],
    ]
    rows = [[*row, "", "", ""] for row in rows]
    for name, label in LABELS.items():
        first = [peer for line in named[name] for peer in line["peers"][:4]]
        losses = against_simulation((x["seed"], _loss(x)) for x in named[name] if name != "long")
        rows.append(
            [label, losses, _range((x["seconds"] for x in first), ".0f"), *_computing(first)]
        )
    shares = ["computing until the last step, %", "until the final model, %"]
    found = {"four": markdown(["run", "loss against the simulation, %", "seconds", *shares], rows)}

    undisturbed = float(np.mean([_loss(x) for x in named["undisturbed"]]))
    groups = {
        "no faults": named["undisturbed"],
        "faults": [x for x in named["faults"] if x["seed"] not in LOSSY],
        "faults and 1 % packet loss": [x for x in named["faults"] if x["seed"] in LOSSY],
    }
    header = ["schedules", "ended with one model", "loss against no faults, %", *shares]
    rows = [[name, *_faults(lines, undisturbed)] for name, lines in groups.items()]
    isolated = 100 * (named["simulated 6"][0]["isolated"] / undisturbed - 1)
    rows.append(["the best isolated node, simulated", "", f"{isolated:+.1f}", *[""] * 4])
    found["faults"] = markdown([*header, "joiners: the last step", "the final model"], rows)
    return (
        found
        | {"clock": clock.table(), "speed": speed.table(), "scale": scale.table()}
        | {"slow": slow.table(), "replaced": replaced.table()}
        | real.tables()
    )


def keep(line: dict[str, Any]) -> None:
    with open(HERE / "results.jsonl", "a") as file:
        file.write(json.dumps(line) + "\n")


def main(jobs: str = "1", *names: str) -> None:
    lines = read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    done = {(line["name"], line["seed"]) for line in lines}

    def is_wanted(name: str, seed: int) -> bool:
        return (name, seed) not in done and bool(not names or {name, f"{name}:{seed}"} & {*names})

    with (
        tempfile.TemporaryDirectory() as temporary,
        concurrent.futures.ThreadPoolExecutor(int(jobs)) as pool,
    ):
        # All peers compile the same programs.
        cache = os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", temporary)
        os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
        wanted = [case for case in cases() if is_wanted(case.name, case.seed)]
        running = {pool.submit(measure, case, cache): case for case in wanted}
        for future in concurrent.futures.as_completed(running):
            if error := future.exception():  # A failure is a result too.
                keep(
                    {
                        "name": running[future].name,
                        "seed": running[future].seed,
                        "error": repr(error),
                    }
                )
            else:
                keep(future.result())
    for nodes, seed in [(6, 0), *((4, seed) for seed in SEEDS)]:
        if is_wanted(f"simulated {nodes}", seed):
            keep(simulate(nodes, seed))
    if not names:
        report(HERE, tables())


if __name__ == "__main__":
    main(*sys.argv[1:])
