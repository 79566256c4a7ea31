"""Checks the transport and the collectives on three ranks. See transport_test.py."""

import os
import signal

import jax.numpy as jnp
import numpy as np
import pytest

from jaxdec.distributed import transport
from jaxdec.distributed.world import connect
from jaxdec.errors import LeaderFailedError, PeerLostError


def value_of(rank):
    arrays = [
        np.arange(90_000 + rank, dtype=np.float32),  # Needs several chunks.
        np.arange(6).reshape(2, 3).T,
        np.full((), rank, jnp.bfloat16),
        np.zeros((0, 2)),
    ]
    return {"arrays": arrays, "json": [None, 0.1, float("inf"), "é" * 100_000]}


def check_values(world):
    for rank, value in enumerate(world.all_gather(value_of(world.rank))):
        assert value["json"] == value_of(rank)["json"]
        for x, y in zip(value["arrays"], value_of(rank)["arrays"], strict=True):
            assert (x.dtype, x.shape, x.tobytes()) == (y.dtype, y.shape, y.tobytes())
    with pytest.raises(TypeError):  # It would have to be pickled.
        world.transport.post(0, "test", object())


def check_errors(world):
    with pytest.raises(ValueError, match="invalid literal"):
        world.on_process_0(lambda: int("x"), ValueError)
    with pytest.raises(LeaderFailedError if world.rank else ZeroDivisionError, match="by zero"):
        world.on_process_0(lambda: 1 / 0, ValueError)


def check_order_and_runs(world):
    own, successor = world.transport, (world.rank + 1) % world.size
    own.post(successor, "test", "from an earlier run")
    world.start_run()
    for size in (500_000, 1):
        own.post(successor, "test", np.zeros(size))
    assert [len(own.wait(lambda: own.take("test"))[1]) for _ in range(2)] == [500_000, 1]


def check_death(world):
    world.gather(None)
    if world.rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(PeerLostError, match="worker 0 is lost"):
        world.barrier()
    with world.among([1, 2], "survivors"):
        for size in (5.0, 700_001.0):  # The second is summed in three parts.
            arrays = [np.arange(size) * world.rank, np.array(world.rank)]
            world.sum_in_place(arrays)
            np.testing.assert_equal(arrays, [np.arange(size) * 3, 3])
    assert world.can_shrink()
    assert [world.shrink(), world.shrink()] == [True, False]
    assert world.all_gather(world.rank) == [0, 1]


if __name__ == "__main__":
    transport.CHUNK_BYTES = 1 << 16
    with connect(os.environ) as connected:
        check_values(connected)
        check_errors(connected)
        check_order_and_runs(connected)
        check_death(connected)
        print("passed")
