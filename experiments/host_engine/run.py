"""Compares the step time of engine="host" with torch DDP and decent-dp on four emulated hosts.

Run as root: python -m experiments.host_engine.run [--peers=PYTHON]   (23 minutes)

PYTHON is an interpreter with torch and decent-dp (see peers.py). Without it, those are skipped.
Writes results.jsonl and updates the README's table. Finished runs are skipped.
"""

import argparse
import json
import os
import pathlib
import subprocess
import sys

import numpy as np
from rich.progress import track

from experiments.study import markdown, read_lines, report

HERE = pathlib.Path(__file__).parent
CLUSTER = HERE.parent / "cluster" / "cluster.sh"
HOSTS, RATE, REPEATS = 4, 200, 2
OURS = {
    "one-peer exponential": ["--method=gossip"],
    "one-peer exponential, compressed": ["--method=gossip", "--compress"],
    "one-peer exponential, bfloat16": ["--method=gossip", "--wire=bfloat16"],
    "one-peer exponential, int8": ["--method=gossip", "--wire=int8"],
    "one-peer ring": ["--method=gossip", "--topology=one_peer_ring"],
    "ring": ["--method=gossip", "--topology=ring"],
    "all-reduce": ["--method=allreduce"],
}
PEERS = {
    "torch DDP": ["ddp"],
    "decent-dp, complete": ["complete"],
    "decent-dp, ring": ["ring"],
    "decent-dp, one-peer exponential": ["one-peer-exp"],
}


def measure(command: list[str]) -> dict:
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    done = subprocess.run(
        [CLUSTER, str(HOSTS), f"{RATE}mbit", *command],
        env=environment | {"PYTHONPATH": str(HERE.parent.parent)},
        capture_output=True,
        text=True,
        timeout=300,
    )
    lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
    if not lines:
        raise RuntimeError(f"{' '.join(command)} measured nothing: {done.stderr[-2000:]}")
    return json.loads(lines[0])


def tables() -> dict[str, str]:
    """Returns the table of each method's step time, with the median and range over repeats."""
    by_name: dict[str, list[float]] = {}
    for line in read_lines(HERE):
        by_name.setdefault(line["name"], []).append(float(np.mean(line["seconds"])))
    rows = [
        [
            name,
            f"{np.median(by_name[name]):.3f}",
            f"{min(by_name[name]):.3f} … {max(by_name[name]):.3f}",
            str(len(by_name[name])),
        ]
        for name in (*(f"jaxdec, {name}" for name in OURS), *PEERS)
        if name in by_name
    ]
    return {"steps": markdown(["method", "seconds per step", "min … max", "runs"], rows)}


def main() -> None:
    """Runs the missing measurements and updates the README."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--peers", help="python with torch and decent-dp")
    args = parser.parse_args()
    node = [sys.executable, "-m", "experiments.host_engine.node"]
    commands = {f"jaxdec, {name}": [*node, *flags] for name, flags in OURS.items()}
    if args.peers is not None:
        peers = [args.peers, str(HERE / "peers.py")]
        commands |= {name: [*peers, *flags] for name, flags in PEERS.items()}
    path = HERE / "results.jsonl"
    done = {(line["name"], line["repeat"]) for line in read_lines(HERE)} if path.exists() else set()
    cases = [(name, repeat) for repeat in range(REPEATS) for name in commands]
    for name, repeat in track([case for case in cases if case not in done], "runs"):
        line = {"name": name, "repeat": repeat} | measure(commands[name])
        with path.open("a") as file:
            file.write(json.dumps(line) + "\n")
    report(HERE, tables())


if __name__ == "__main__":
    main()
