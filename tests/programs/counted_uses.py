"""Trains a model whose weight i counts the uses of example i: counted_uses.py STEPS.

It trains slowly until the file "hurry" exists. See restarts_test.py.
"""

import os
import sys
import time

import numpy as np

import jaxdec
from jaxdec.loop.reporting.metrics import RunLog

BATCH = 12


def main(steps):
    jaxdec.initialize()
    advance = RunLog.advance

    def slowly(log, count):
        time.sleep(0 if os.path.exists("hurry") else 0.5)
        advance(log, count)

    RunLog.advance = slowly
    jaxdec.fit(
        {"uses": np.zeros(steps * BATCH, "f")},
        lambda model, ids: -model["uses"][ids].mean(),
        train=np.arange(steps * BATCH),
        optimizer="dsgd",
        algorithm={"learning_rate": float(BATCH)},
        nodes=3,
        topology="ring",
        wire_dtype="int2",
        batch_size=BATCH,
        steps=steps,
        log_every=2,
        eval_every=steps,
        checkpoint_every=steps,
        checkpoint_minutes=0.04,
        watchdog_seconds=15.0,
        elastic=True,
        workdir="run",
    )


if __name__ == "__main__":
    main(int(sys.argv[1]))
