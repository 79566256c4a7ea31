"""The jobs of tests/gpu/shared_gpu_test.py. Usage: shared_gpu.py JOB FOLDER"""

import contextlib
import ctypes
import os
import pathlib
import signal
import sys

import jax
import jax.numpy as jnp
import numpy as np

import jaxdec
from jaxdec.run import device_memory
from tests.support import matrix_problem
from tests.support.delayed_problem import IN_INT4

NODES = 3
_RING = {"topology": {"name": "ring", "lazy": True}}  # Unlike the plain ring of 3, it is no mean.
_NAMED = _RING | {"algorithm": {"learning_rate": 0.1}, "schedule": "constant"}
METHODS = {
    "decentralized Adam": _NAMED | {"optimizer": "decentralized_adamw"},
    "DecentLaM": _NAMED | {"optimizer": "decentlam"},
    "int2": _RING | {"wire_dtype": "int2"},
    "delayed all-reduce": IN_INT4,
}
# The algorithm's fields in each profile. Clipping needs the whole gradient before anything is sent.
PROFILES = {"overlapping": {"order": "awc"}, "control": {"order": "atc", "clip_norm": 1.0}}
LAYERS, WIDTH, ROWS = 8, 1024, 8192  # A gradient takes milliseconds, and its gossip longer.
_PR_SET_PDEATHSIG = 1


def train(method, **fields):
    """Returns the summary of a run, and the kernels of all its nodes."""
    result = matrix_problem.fit(nodes=NODES, steps=6, **METHODS[method], **fields)
    return result.summary, matrix_problem.stacked(result)


def methods(folder):
    print("NCCL_HOSTID", os.environ["NCCL_HOSTID"])
    print("memory limit", device_memory.limit())
    for method in METHODS:
        print("training", method)
        summary, kernels = train(method, lift="mesh")
        assert (summary["processes"], jax.default_backend()) == (NODES, "gpu")
        np.save(folder / f"{method} {jax.process_index()}.npy", kernels)


def killed(_):
    def kill(progress):
        if jax.process_index() == 1 and progress.step >= 4:
            os.kill(os.getpid(), signal.SIGKILL)

    matrix_problem.fit(nodes=2, steps=1000, lift="mesh", log_every=2, callbacks=[kill])


def profiles(folder):
    def loss(layers, batch):
        x = jnp.tile(batch, WIDTH)  # The batches are tiny, so that the GPU has no copies to do.
        for layer in layers:
            x = jnp.tanh(x @ layer)
        return (x**2).mean()

    if jax.process_index() > 0:  # Only the kernels of one process may be compared with each other.
        jax.profiler.trace = contextlib.nullcontext
    rng = np.random.default_rng(0)
    model = list(rng.standard_normal((LAYERS, WIDTH, WIDTH), "f") / WIDTH**0.5)
    for name, fields in PROFILES.items():
        print("profiling", name)
        jaxdec.fit(
            model,
            loss,
            train=rng.standard_normal((2 * ROWS, 1), "f"),
            optimizer="decentlam",
            algorithm={"learning_rate": 0.01, **fields},
            topology={"name": "ring", "lazy": True},
            nodes=2,
            lift="mesh",
            batch_size=2 * ROWS,
            steps=12,
            log_every=12,
            profile_steps=8,
            workdir=folder / name,
            verbose=False,
        )


if __name__ == "__main__":
    # A test that fails kills the launcher, and no process may then stay on the GPU.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    jaxdec.initialize()
    job = {each.__name__: each for each in (methods, killed, profiles)}[sys.argv[1]]
    job(pathlib.Path(sys.argv[2]))
