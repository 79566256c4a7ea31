"""Asynchronous workers with a small model, built without a run."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdec
from jaxdec.engines.asynchronous import shardings, thread_endpoint
from jaxdec.engines.asynchronous.averaging import PLAIN
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.replica import NodeModel, Replica
from jaxdec.engines.asynchronous.worker import Cuts, Worker
from jaxdec.topology import pairs as graph

WIDTH = 8


def initial_params(worker):
    rng = np.random.default_rng(worker)
    return {
        "w": jnp.asarray(rng.normal(size=(WIDTH, WIDTH)), jnp.float32),
        "b": jnp.zeros((1, WIDTH)),
    }


def make_update(tx):
    @jax.jit
    def update(grads, opt_state, params, step):
        del step
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    return update


@jax.jit
def _gradient(params, batch):
    def loss(params):
        return jnp.mean((jnp.tanh(batch @ params["w"] + params["b"]) - 0.5) ** 2)

    return jax.value_and_grad(loss)(params)


def batch_of(worker, index):
    return np.random.default_rng([worker, index]).normal(size=(4, WIDTH)).astype(np.float32)


def make_replicas(count, tx, mode="delta", pairing=PLAIN):
    """Returns replicas that are committed to one device, as in a run, to avoid recompilation."""
    update, (place, *_) = make_update(tx), shardings.worker_shardings(jax.devices())
    models = [NodeModel(initial_params(i), tx.init(initial_params(i)), ()) for i in range(count)]
    return [
        Replica(jax.device_put(model, place), update, mode, pairing=pairing) for model in models
    ]


def worker_gradient(model, batch, number):
    del number
    metrics, grads = _gradient(model.params, batch)
    return metrics, grads, ()


def make_workers(replicas, group, hold=None, taken=None, deadline=30.0, cuts=None, warn=None):
    if isinstance(group, jaxdec.topology.Topology):
        group = Group(graph.pairs(group))
    cuts = Cuts(group) if cuts is None else cuts
    ends = thread_endpoint.connect(
        len(replicas), shardings.worker_shardings(jax.devices()[:1]), deadline
    )
    return [
        Worker(
            number=i,
            group=group,
            replica=replica,
            endpoint=ends[i],
            gradient=worker_gradient,
            batches=lambda first, i=i: map(functools.partial(batch_of, i), itertools.count(first)),
            record=lambda each: None if taken is None else taken.append(each),
            cuts=cuts,
            hold=lambda seconds, i=i: None if hold is None else hold(i),
            warn=print if warn is None else warn.append,
        )
        for i, replica in enumerate(replicas)
    ]


def summed(replicas):
    trees = [replica.model.params for replica in replicas]
    return jax.tree.map(lambda *leaves: np.sum(np.asarray(leaves, np.float64), axis=0), *trees)
