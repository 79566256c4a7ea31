"""Compares per-node functions over MPI with `jax.vmap`, on three ranks. See stages_test.py."""

import functools
import os

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

from jaxdec import Gossip, algorithms, topology
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.contrib.host_engine.rounds import NeighbourTable
from jaxdec.contrib.host_engine.stages import StagedProgram
from jaxdec.distributed.world import connect
from jaxdec.errors import ConfigError

N = 3
X = np.random.default_rng(0).normal(size=(N, 5)).astype(np.float32)
STAR = Gossip(topology.star(N))  # It has irregular weights and idle nodes.


def program_of(f, exchange, *args, **options):
    return StagedProgram(jax.make_jaxpr(f, axis_env=[("node", N)])(*args), exchange, **options)


def transforms():
    for name, row in algorithms.TABLE.items():
        graph = topology.with_mean(STAR.topology, 2) if row.has_exact_means else STAR.topology
        options = dict(consensus_rate=0.5, compressor="top_k", keep=0.4) if row.compresses else {}
        yield name, algorithms.by_name(name, Gossip(graph), 0.1, **options), 1
    varying = Gossip(topology.one_peer_exponential(N), wire_dtype="bfloat16")
    tx = algorithms.decentralize(optax.adam(0.1), varying, "atc")
    yield "a traced phase inside jit", tx._replace(update=jax.jit(tx.update)), None


def update(tx, phase, carry):
    x, state = carry
    updates, state = tx.update(jnp.sin(x), state, x, phase=phase, key=jax.random.key(0))
    return x + updates, state


def check_algorithms(exchange):
    rank = exchange.world.rank
    for name, tx, phase in transforms():
        step, every = functools.partial(update, tx, phase), (X, jax.vmap(tx.init)(X))
        own = jax.tree.map(lambda x: jnp.array(np.array(x)[rank]), every)
        leaves = jax.tree.leaves(own)
        program = program_of(step, exchange, own, donated=len(leaves))
        for _ in range(3):
            leaves = program(*leaves)
        found = exchange.world.gather(leaves)
        if rank == 0:
            simulated = jax.jit(jax.vmap(step, axis_name="node"))
            expected = jax.tree.leaves(simulated(simulated(simulated(every))))
            for y, *xs in zip(expected, *found, strict=True):
                np.testing.assert_allclose(xs, y, rtol=1e-5, atol=1e-6, err_msg=name)


def check_sliced_means(exchange):
    """Arrays of unequal sizes and dtypes share messages, and the smallest is summed."""
    tree = [np.tile(X, 21)[:, 1:], np.tile(X, 10).astype(jnp.bfloat16), X]
    own = [jnp.array(x[exchange.world.rank]) for x in tree]
    for wire_dtype in ("bfloat16", "int8"):
        gossip = Gossip(topology.complete(N), wire_dtype=wire_dtype)

        def both(tree, gossip=gossip):
            return gossip(tree, 0, jax.random.key(0)), gossip.rounded_mean(tree, jax.random.key(1))

        expected = jax.tree.leaves(jax.jit(jax.vmap(both, axis_name="node"))(tree))
        for x, y in zip(program_of(both, exchange, own)(*own), expected, strict=True):
            y = y[exchange.world.rank]
            np.testing.assert_allclose(np.float32(x), np.float32(y), atol=1e-5)


if __name__ == "__main__":
    with connect(os.environ) as world:
        with BackgroundExchange(world, NeighbourTable(STAR.topology, world.rank), (), 0) as opened:
            check_algorithms(opened)
            check_sliced_means(opened)
            with pytest.raises(ConfigError, match="cannot communicate through scan"):
                program_of(lambda x: lax.map(lambda y: lax.psum(y, "node"), x), opened, X)
            world.barrier()
        print("passed")
