"""Exchanges buckets of odd sizes under mpirun, and saves the results for host_test.py."""

import os
import pathlib
import sys

import numpy as np

from jaxdec import topology
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.contrib.host_engine.rounds import NeighbourTable
from jaxdec.distributed import world

SIZES, STEPS = (100_003, 2, 40_000), 7  # floats


def graph(n):
    """Returns a topology with gossip rounds both before and after a global average."""
    return topology.with_mean(topology.exponential(n), every=3)


def sent(node, step):
    rng = np.random.default_rng([node, step])
    return [rng.normal(size=size).astype(np.float32) for size in SIZES]


def main():
    with world.connect(os.environ) as found:
        rounds = NeighbourTable(graph(found.size), found.rank)
        like = [np.empty(size, np.float32) for size in SIZES]
        heard = {}
        with BackgroundExchange(found, rounds, like, STEPS) as exchange:
            for step in range(STEPS):
                messages = enumerate(sent(found.rank, step))
                arrived = [exchange.start(step, number, each) for number, each in messages]
                for number, each in enumerate(arrived):
                    heard[f"{step} {number}"] = np.stack(exchange.get(each))
            found.barrier()  # The others may still be receiving.
        np.savez(pathlib.Path(sys.argv[1]) / f"{found.rank}.npz", **heard)


if __name__ == "__main__":
    main()
