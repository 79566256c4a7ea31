"""Trains two asynchronous workers, one of whose devices is busy: busy_worker.py WORKDIR."""

import itertools
import os
import sys
import time

import numpy as np
import optax

import jaxdec
from experiments.async_engine.busy import bind_to_core, loss, turns_for


def fit(turns, **fields):
    """Makes the third gradient of worker 1, which answers requests, take `turns`."""

    def batches(node):
        for number in itertools.count():
            time.sleep(0.05)
            yield np.int32([turns if (node, number) == (1, 2) else 1])

    return jaxdec.fit(
        np.zeros(100_000, np.float32),
        loss,
        train=jaxdec.each_node(batches),
        optimizer=optax.sgd(0.1),
        topology="complete_bipartite",
        asynchronous={"mode": "strict"},
        **dict(nodes=2, batch_size=2, steps=30, verbose=False) | fields,
    ).summary


if __name__ == "__main__":
    bind_to_core(int(os.environ["OMPI_COMM_WORLD_RANK"]))
    jaxdec.initialize(engine="async")
    fit(turns_for(5.0), workdir=sys.argv[1])
    print("lost by a hang:", fit(2**31 - 1, watchdog_seconds=0.1, elastic=True)["workers_lost"])
