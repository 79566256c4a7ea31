"""Trains on each host's own disk until the file "finish" exists: outages.py FIELDS.

See outages_test.py. The loss moves node i's weight towards i.
"""

import json
import os
import sys
import time

import numpy as np
import optax

import jaxdec
from jaxdec.distributed import script

MODEL = {"w": np.zeros((), np.float32)}


def batches_of(node):
    """Adds a byte to the file "cut_off" for each batch that is drawn while a peer is missing."""
    transport = script._world().transport
    while True:
        time.sleep(0.03)
        with open("cut_off", "a") as file:
            file.write("x" * bool(transport.silent or transport.lost))
        yield np.full(12 // int(os.environ["OMPI_COMM_WORLD_SIZE"]), node, np.float32)


if __name__ == "__main__":
    fields = json.loads(sys.argv[1])
    os.chdir(os.environ["HOME"])
    jaxdec.initialize(engine=fields["engine"])
    jaxdec.fit(
        MODEL,
        lambda model, x: ((model["w"] - x) ** 2).mean(),
        train=jaxdec.each_node(batches_of),
        optimizer=optax.sgd(0.01),
        nodes=3,
        batch_size=12,
        steps=10**6,
        eval_every=10,
        checkpoint_every=10**6,
        watchdog_seconds=4.0,
        callbacks=[lambda _: os.path.exists("finish")],
        workdir="run",
        **fields,
    )
