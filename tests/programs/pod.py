"""Trains a small model as one process of a job, in which an event happens at the second batch."""

import atexit
import itertools
import logging
import os
import signal
import sys
import time

import jax
import numpy as np
import optax

import jaxdec
from jaxdec.distributed import control_sockets, hosts
from jaxdec.loop import divergence


def cut():
    os.environ["EMU_LINK"] = "0.001"
    control_sockets.HANGS = 1


def freeze(*_):
    """Stops process 1, as if its host were lost, and lets process 0 find a damaged state."""
    if jax.process_index() == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    while not hosts._watch._silent:  # Process 1 may get here later.
        time.sleep(0.1)
    raise jaxdec.errors.TrainingDivergedError("lower the learning rate")


EVENTS = {
    "nothing": lambda: None,
    "interrupt": lambda: os.kill(os.getpid(), signal.SIGINT),
    "late": lambda: time.sleep(50),
    "cut": cut,
    "freeze": lambda: setattr(divergence.DivergenceTracker, "conclude", freeze),
}


def main(event, workdir, watchdog_seconds=60):
    def batches():
        for step in itertools.count():
            if step == 1 and (event in ("cut", "freeze") or jax.process_index() == 1):
                EVENTS[event]()
            yield np.ones((128, 4), "f")

    signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs ignore it.
    atexit.register(time.sleep, 2)  # A large run takes seconds to free its programs.
    jaxdec.initialize()
    print(os.environ.get("XLA_FLAGS"))
    hits = logging.StreamHandler()
    hits.addFilter(lambda record: "cache hit for 'jit_lifted'" in record.getMessage())
    compiler = logging.getLogger("jax._src.compiler")
    compiler.handlers, compiler.propagate = [hits], False
    compiler.setLevel(logging.DEBUG)
    result = jaxdec.fit(
        np.eye(4, dtype="f"),
        lambda w, x: ((x @ w) ** 2).mean(),
        train=batches(),
        optimizer=optax.sgd(0.1),
        topology="one_peer_ring",
        nodes=jax.device_count(),
        steps=4,
        log_every=2,
        workdir=workdir,
        watchdog_seconds=float(watchdog_seconds),
    )
    print("sum", result.model.sum())


if __name__ == "__main__":
    main(*sys.argv[1:])
