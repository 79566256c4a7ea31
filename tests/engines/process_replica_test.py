"""An MPI worker's replica computes what a thread's does, from messages in host memory."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdec.engines.asynchronous.averaging import FlatAverage, PairwiseAverage
from jaxdec.engines.asynchronous.process_replica import ProcessReplica
from jaxdec.engines.asynchronous.replica import Replica, apply_average
from jaxdec.engines.node import NodeModel
from jaxdec.errors import NotFiniteError
from tests import ON_GPUS

ARRAYS, SHAPE = 20, (7, 43)
OWN, OTHER, GRADIENT = map(list, np.random.default_rng(0).random((3, ARRAYS, *SHAPE), "f"))


def make(kind, pairing):
    update = jax.jit(lambda g, state, x, _: (jax.tree.map(jnp.subtract, x, g), state))
    replica = kind(NodeModel(jax.device_put(OWN), (), {}), update, pairing=pairing)
    replica.compile(GRADIENT)
    return replica


def exchange(replica, other, gradients):
    own = replica.snapshot(0)
    for number in range(gradients):
        replica.apply(GRADIENT, {}, number)
    replica.average(0, own, other)
    return replica.model.params


@pytest.mark.slow
@pytest.mark.parametrize("gradients", [0, 1])
@pytest.mark.parametrize("wire_dtype", [None, "bfloat16", "int8"])
def test_an_exchange_is_bitwise_equal_to_that_of_a_replay(wire_dtype, gradients):
    pairing = PairwiseAverage(wire_dtype)
    other = jax.device_get(pairing.message(OTHER, 0))
    # The traces of earlier versions were recorded with these two separate programs.
    expected = pairing.mean(OWN, pairing.message(OWN, 0), other)
    if gradients:
        expected = apply_average(list(np.subtract(OWN, GRADIENT)), OWN, expected)
    for kind in (ProcessReplica, Replica):
        np.testing.assert_array_equal(exchange(make(kind, pairing), other, gradients), expected)


@pytest.mark.slow
@pytest.mark.gpu("1-None")
@pytest.mark.gpu("0-int8", long=True)
@pytest.mark.weekly("0-None", "0-bfloat16", "1-int8")
@pytest.mark.parametrize("wire_dtype", [None, "bfloat16", "int8"])
@pytest.mark.parametrize("gradients", [0, 1])
def test_flat_messages_give_the_same_bits(wire_dtype, gradients):
    plain, flat = PairwiseAverage(wire_dtype), FlatAverage(wire_dtype)
    expected = exchange(make(Replica, plain), plain.message(OTHER, 0), gradients)
    replica = make(ProcessReplica, flat)
    [sent] = replica.like_sent()
    assert sent.nbytes == plain.nbytes(OWN)
    assert (sent.sharding.memory_kind == "pinned_host") == ON_GPUS
    other = jax.device_get(flat.message(OTHER, 0))
    np.testing.assert_array_equal(exchange(replica, other, gradients), expected)


def test_a_flat_message_does_not_queue_behind_the_next_gradient(monkeypatch):
    replica = make(ProcessReplica, FlatAverage())
    other = jax.device_get(replica.like_sent())
    changes = lambda: replica.apply(GRADIENT, {}, 0), lambda: replica.average(0, own, other)
    for change in changes:
        change()
        with monkeypatch.context() as patch:
            patch.setattr(FlatAverage, "message", None)
            own = replica.snapshot(0)
        np.testing.assert_array_equal(own.params[0], np.ravel(replica.model.params))


def test_an_exchange_leaves_one_model_on_the_device_and_frees_its_buffers_for_reuse():
    def live():
        return len({x.unsafe_buffer_pointer() for x in jax.live_arrays() if x.shape == SHAPE})

    before, buffers = live(), np.array(OTHER)
    params = exchange(make(ProcessReplica, PairwiseAverage()), list(buffers), gradients=1)
    buffers[:] = np.nan
    np.testing.assert_allclose(params, np.add(OWN, OTHER) / 2 - GRADIENT, atol=1e-6)
    assert live() - before <= ARRAYS


@pytest.mark.slow
@pytest.mark.parametrize("kind", [PairwiseAverage, FlatAverage])
@pytest.mark.parametrize("wire_dtype", [None, "bfloat16"])
def test_nan_in_the_last_array_leaves_all_arrays_unchanged(wire_dtype, kind):
    pairing = kind(wire_dtype)
    replica = make(ProcessReplica, pairing)
    with pytest.raises(NotFiniteError):
        exchange(replica, pairing.message([*OTHER[:-1], OTHER[-1] * np.nan], 0), gradients=0)
    np.testing.assert_array_equal(replica.model.params, OWN)
