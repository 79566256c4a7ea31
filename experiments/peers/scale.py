"""Measures the traffic of each peer, and the hub's load, with up to 64 peers of light.py.

Run: sudo python -m experiments.peers.scale

Writes scale.jsonl.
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
SECONDS = 40  # Ten rounds.


def _cpu_seconds(pid: int) -> float:
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def measure(count: int, is_reachable: bool, is_sparse: bool = False) -> dict[str, Any]:
    with Internet() as internet:
        run = {"JAXDEC_HUB": internet.start_hub(), "JAXDEC_MIN_PEERS": str(count)}
        homes, running = [internet.home(2, 20, is_reachable) for _ in range(count)], []
        for home in homes:
            running.append(
                home.host.start(
                    sys.executable,
                    light.__file__,
                    *["sparse"] * is_sparse,
                    env=run | home.variables,
                )
            )
            time.sleep(0.6)  # All hosts share the cores.
        until(lambda: all("mixed" in x.output() for x in running), *running)

        def counters() -> dict[str, Any]:
            events = {x: [each.output().count(x) for each in running] for x in ("round", "mixed")}
            return {name: np.mean(counts) for name, counts in events.items()} | {
                "peer_bytes": np.mean([traffic(home.host) for home in homes], axis=0),
                "hub_bytes": np.array(traffic(internet.hub)),
                "hub_cpu_seconds": np.float64(_cpu_seconds(internet.server)),
            }

        before = counters()
        time.sleep(SECONDS)
        found = {name: (x - before[name]).tolist() for name, x in counters().items()}
    return {"peers": count, "is_reachable": is_reachable, "is_sparse": is_sparse} | found


def table() -> str:
    def per_round(line: dict[str, Any], name: str) -> str:
        return " / ".join(f"{x / line['round'] / 1e3:,.0f}" for x in line[name])

    rows = [
        [
            f"{x['peers']}, {'reachable' if x['is_reachable'] else 'not reachable'}"
            + ", sparse" * x["is_sparse"],
            f"{x['round']:.1f}, {x['mixed']:.1f}",
            per_round(x, "peer_bytes"),
            per_round(x, "hub_bytes"),
            f"{100 * x['hub_cpu_seconds'] / SECONDS:.1f} %",
        ]
        for x in read_lines(HERE, "scale.jsonl")
    ]
    header = ["peers", "rounds, averages", "a peer's kB in / out", "the hub's kB in / out"]
    return markdown([*header, "the hub's share of a core"], rows)


if __name__ == "__main__":
    cases = (4, True), (16, True), (64, True), (16, False), (4, False, True)
    write_lines(HERE, [measure(*case) for case in cases], "scale.jsonl")
    print(table())
