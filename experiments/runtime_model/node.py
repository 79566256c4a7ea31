"""Runs the measurements on one host. run.py starts one such process per host.

Run under mpirun, on the emulated cluster: python -m experiments.runtime_model.node CELLS
"""

import dataclasses
import json
import os
import pathlib
import subprocess
import sys
from typing import Any

import numpy as np

from experiments.runtime_model.cells import CALIBRATED_ON, WARM, Cell
from jaxdec.distributed.world import World, connect
from jaxdec.loop.run_context import keep_compiled
from jaxdec.planning.runtime.host import HostStepTimer
from jaxdec.planning.runtime.profile import Profile
from jaxdec.run.build import build
from jaxdec.tools.calibrate import measure_with_mpi

HERE = pathlib.Path(__file__).parent
FAST, CALIBRATED = 4000, 250  # Mbit/s during compilation and during calibration.


def shape(host: int, rate: int, inside: int | None) -> None:
    """Limits this host's outgoing bandwidth, in Mbit/s."""
    tc = "tc {} dev eth0 "
    lines = [
        tc.format("qdisc del") + "root",
        tc.format("qdisc add") + "root handle 1: htb default 1 r2q 1000",
        tc.format("class add")
        + f"parent 1: classid 1:1 htb rate {rate}mbit burst 256kb cburst 256kb",
    ]
    if inside is not None:
        lines += [
            tc.format("class add")
            + f"parent 1: classid 1:2 htb rate {inside}mbit burst 256kb cburst 256kb",
            tc.format("filter add")
            + f"parent 1: protocol ip u32 match ip dst 10.77.0.{(host ^ 1) + 1}/32 flowid 1:2",
        ]
    for line in lines:
        subprocess.run(line.split(), check=True, capture_output=True)


def measure(world: World, engines: dict[str, HostStepTimer], cell: Cell) -> dict[str, Any]:
    """Measures a cell and returns its record for results.jsonl."""
    host = world.rank
    config = cell.config()
    name = f"{cell.method}, {cell.layers} × {cell.width}"
    if name not in engines:
        run = build(config)
        engines[name] = HostStepTimer(world, run.program, run.data)
        shape(host, FAST, None)
        engines[name].time_steps(warm=WARM)  # compiles
    shape(host, cell.rate, cell.inside)
    draws = cell.draws(host)
    steps = engines[name].time_steps(WARM, draws.__getitem__, cell.overlaps)
    every = np.array(world.all_gather(np.array(steps)))  # [hosts, 3, steps]
    of_steps = every.mean(axis=0).round(5)
    return dict(zip(("compute", "update", "wait"), of_steps.tolist(), strict=True))


def calibrated(world: World, hosts: int) -> Profile:
    """Calibrates a profile at a bandwidth and on a graph outside the main grid."""
    shape(world.rank, CALIBRATED, None)
    cell = Cell("calibration", hosts, "one-peer ring", CALIBRATED)
    config, draws = cell.config(), cell.draws(world.rank)
    profile = measure_with_mpi(world, build(config), CALIBRATED * 1e6 / 8, draws.__getitem__)
    return dataclasses.replace(profile, machine=f"{hosts} emulated hosts on 2 CPU cores")


def main() -> None:
    """Measures the given cells in order. Host 0 writes the results."""
    cells = [Cell(**fields) for fields in json.loads(sys.argv[1])]
    keep_compiled()
    with connect(os.environ) as world:
        assert world is not None
        engines = {}
        path = HERE / f"hosts_{world.size}.json"
        if world.size in CALIBRATED_ON and not world.broadcast(path.exists):
            profile = calibrated(world, world.size)
            if world.rank == 0:
                profile.save(path)
        for cell in cells:
            line = {"overrides": vars(cell)} | measure(world, engines, cell)
            if world.rank == 0:
                with (HERE / "results.jsonl").open("a") as file:
                    file.write(json.dumps(line) + "\n")


if __name__ == "__main__":
    main()
