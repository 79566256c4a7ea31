"""Measures the traffic of each peer, and the hub's load, with up to 64 peers of light.py.

Run: sudo python -m experiments.peers.scale

Measures the cases that scale.jsonl lacks.
"""

import os
import pathlib
import sys
import time
from typing import Any

import numpy as np

from experiments.peers import light
from experiments.study import markdown, read_lines, write_lines
from tests.cluster import until
from tests.internet import Internet, traffic

HERE = pathlib.Path(__file__).parent
ROUNDS = 6
# The kind of exchange, the peers, whether they are reachable, and the seconds of a round.
CASES = (
    *(("gossip", count, True, 4) for count in (4, 16, 64)),
    ("gossip", 16, False, 4),
    ("sparse", 4, False, 4),
    ("exact", 64, False, 20),
)


def _cpu_seconds(pid: int) -> float:
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def measure(kind: str, count: int, is_reachable: bool, seconds: float) -> dict[str, Any]:
    with Internet() as internet:
        run = {"JAXDEC_HUB": internet.start_hub(), "JAXDEC_MIN_PEERS": str(count)}
        homes, running = [internet.home(2, 20, is_reachable) for _ in range(count)], []
        for home in homes:
            words = sys.executable, light.__file__, kind, count, seconds / 10
            running.append(home.host.start(*words, env=run | home.variables))
            time.sleep(0.6)  # All hosts share the cores.
        until(lambda: all("mixed" in x.output() for x in running), *running)

        def counters(after: int) -> dict[str, Any]:
            """Reads the counters late in a round, when its transfers have ended."""
            awaited = running[0].output().count("round") + after
            until(lambda: running[0].output().count("round") >= awaited, *running)
            time.sleep(0.9 * seconds)
            events = {x: [each.output().count(x) for each in running] for x in ("round", "mixed")}
            return {name: np.mean(counts) for name, counts in events.items()} | {
                "peer_bytes": np.mean([traffic(home.host) for home in homes], axis=0),
                "hub_bytes": np.array(traffic(internet.hub)),
                "seconds": np.float64(time.monotonic()),
                "hub_cpu_seconds": np.float64(_cpu_seconds(internet.server)),
            }

        before = counters(after=1)
        found = {name: (x - before[name]).tolist() for name, x in counters(ROUNDS).items()}
    return {"kind": kind, "peers": count, "is_reachable": is_reachable} | found


def table() -> str:
    def per_round(line: dict[str, Any], name: str) -> str:
        return " / ".join(f"{x / line['round'] / 1e3:,.0f}" for x in line[name])

    rows = [
        [
            f"{x['kind']}, {x['peers']}" + ", reachable" * x["is_reachable"],
            f"{x['seconds'] / x['round']:.1f}",
            f"{x['mixed'] / x['round']:.1f}",
            per_round(x, "peer_bytes"),
            per_round(x, "hub_bytes"),
            f"{100 * x['hub_cpu_seconds'] / x['seconds']:.1f} %",
        ]
        for x in read_lines(HERE, "scale.jsonl")
    ]
    header = ["peers", "seconds per round", "partners per round", "a peer's kB in / out"]
    return markdown([*header, "the hub's kB in / out", "the hub's share of a core"], rows)


if __name__ == "__main__":
    lines = read_lines(HERE, "scale.jsonl") if (HERE / "scale.jsonl").exists() else []
    for case in CASES[len(lines) :]:
        write_lines(HERE, lines := [*lines, measure(*case)], "scale.jsonl")
    print(table())
