"""Times an exchange and a join beside hivemind, on emulated hosts with no route out.

Run: sudo python -m experiments.peers.speed PYTHON     PYTHON has hivemind==1.1.12

Writes speed.jsonl.
"""

import itertools
import json
import pathlib
import sys
import tempfile
from typing import Any

import numpy as np

from experiments.peers import exchange
from experiments.study import markdown, read_lines, write_lines
from tests.cluster import until
from tests.internet import Internet

HERE = pathlib.Path(__file__).parent
METHODS = ("hivemind", "direct", "hub")
MEGABYTES, PEERS = 100, 3
# The round trip, the rates up and down in Mbit/s, and the repeats.
LINKS = {
    "no limit, no delay": (0.0, None, None, 3),
    "1 Gbit/s, 100 ms": (0.1, 1000, 1000, 3),
    "20 Mbit/s up, 100 ms": (0.1, 20, 100, 1),
}


def measure(link: str, method: str, python: str) -> dict[str, Any]:
    round_trip, up, down, repeats = LINKS[link]
    environment = pathlib.Path(python).parents[1]
    with (
        tempfile.TemporaryDirectory() as name,
        Internet(round_trip, shared=[name, environment]) as internet,
    ):
        folder, hub, running = pathlib.Path(name), {"JAXDEC_HUB": internet.start_hub()}, []
        for index in range(PEERS):
            home = internet.home(up, down, is_reachable=method != "hub")
            words = [exchange.__file__, method, index, MEGABYTES, repeats, folder]
            program = python if method == "hivemind" else sys.executable
            running.append(home.host.start(program, *words, env=hub | home.variables))
        until(lambda: all((folder / f"ready{i}").exists() for i in range(PEERS)), *running)
        (folder / "start").touch()
        files = [folder / f"seconds{i}" for i in range(PEERS)]
        until(lambda: all(x.exists() for x in files), *running)
        first, second, join = (json.loads(x.read_text()) for x in files)
    found = {"exchange": np.maximum(first, second).tolist(), "join": join}
    return {"link": link, "method": method} | found


def table() -> str:
    def shown(line: dict[str, Any], what: str) -> str:
        seconds, up = line[what], LINKS[line["link"]][1]
        if len(seconds) == 1:
            return f"{seconds[0]:.1f}, {800 * MEGABYTES / seconds[0] / up:.0f} % of the link"
        return f"{np.median(seconds):.2f} ({min(seconds):.2f}–{max(seconds):.2f})"

    lines = {(x["link"], x["method"]): x for x in read_lines(HERE, "speed.jsonl")}
    rows = [
        [link, f"{what}, {MEGABYTES} MB", *(shown(lines[link, x], what) for x in METHODS)]
        for link in LINKS
        for what in ("exchange", "join")
    ]
    return markdown(["link", "seconds for", "hivemind", "directly", "through the hub"], rows)


if __name__ == "__main__":
    found = []
    for case in itertools.product(LINKS, METHODS):
        found.append(measure(*case, sys.argv[1]))
        print(found[-1], flush=True)
        write_lines(HERE, found, "speed.jsonl")
    print(table())
