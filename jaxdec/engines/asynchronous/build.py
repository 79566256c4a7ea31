"""Builds what the workers of an asynchronous run have: replicas, functions and batches."""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from ml_collections import ConfigDict

from jaxdec import data, topology
from jaxdec._typing import PyTree
from jaxdec.data import sources
from jaxdec.engines.asynchronous import shardings
from jaxdec.engines.asynchronous.pairing import PairwiseAverage
from jaxdec.engines.asynchronous.replica import Model, Replica, Update
from jaxdec.engines.asynchronous.shardings import Sharding
from jaxdec.gossip import Gossip
from jaxdec.training.build import Run
from jaxdec.training.configuration import factories
from jaxdec.training.state import TrainState
from jaxdec.training.step import VALUE, make_gradient

# (worker, model, batch, number) → (metrics, gradient, batch statistics).
GradientFn = Callable[[int, Model, data.Batch, int], tuple[PyTree, PyTree, PyTree]]


def replica(
    run: Run, update: Update, state: TrainState, worker: int, gradients: int, sharding: Sharding
) -> Replica:
    """A worker's replica.

    Args:
      run: of the config.
      update: of `make_update_fn`.
      state: stacked over workers.
      worker: its number.
      gradients: how many it applied before.
      sharding: of the model.
    """
    every = Model(state.params, state.opt_state, state.statistics)
    model = jax.device_put(jax.tree.map(lambda x: x[worker], every), sharding)
    mode = run.config.asynchronous.mode
    return Replica(model, update, mode, gradients, pairwise_average(run.config))


def pairwise_average(config: ConfigDict) -> PairwiseAverage:
    """The average of two workers' models, with the config's wire format."""
    return PairwiseAverage(config.wire_dtype, config.seed)


def stacked(models: Sequence[Model], step: int) -> TrainState:
    """Stack the models of all workers into one state, on one device."""
    models = jax.device_put(list(models), jax.local_devices()[0])
    every = jax.tree.map(lambda *leaves: jnp.stack(leaves), *models)
    return TrainState(jnp.int32(step), every.params, every.statistics, every.opt_state)


def _needs_value(run: Run) -> bool:
    """Whether the optimizer takes the loss. Each gradient is then paired with that keyword."""
    return "value" in run.algorithm.extra_args


def make_update_fn(run: Run) -> Update:
    """The update function of a worker: the run's algorithm on a graph without edges."""
    alone = Gossip(topology.isolated(run.config.nodes))
    shared = factories.make_schedule(run.config)
    is_shared = run.config.asynchronous.schedule == "global"

    @jax.jit
    def update(grads: PyTree, opt_state: PyTree, params: PyTree, step: int) -> Any:
        schedule = (lambda _: shared(step)) if is_shared else shared
        tx = run.algorithm(alone, schedule)
        grads, extra = grads if _needs_value(run) else (grads, {})
        updates, opt_state = tx.update(grads, opt_state, params, phase=0, **extra)
        return optax.apply_updates(params, updates), opt_state

    return update


def make_gradient_fn(run: Run) -> GradientFn:
    """The gradient function of all workers; its randomness is of the worker and the number."""
    config = run.config
    gradient = make_gradient(
        run.objective, accumulate=config.accumulate, with_value=_needs_value(run)
    )
    # One copy of the frozen parameters for each sharding of a worker.
    frozen = functools.cache(lambda sharding: jax.device_put(run.model.frozen, sharding))

    @jax.jit
    def compiled(
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
        batch: data.Batch,
        worker: int,
        number: int,
    ) -> tuple[PyTree, PyTree, PyTree]:
        key = jax.random.fold_in(jax.random.key(config.seed), number)
        key = jax.random.fold_in(key, worker)
        (metrics, grads), statistics, _ = gradient(params, statistics, frozen, batch, key)
        metrics = {**metrics, "gradient_norm": optax.tree.norm(grads)}
        if _needs_value(run):
            grads = grads, {"value": metrics.pop(VALUE)}
        return shardings.replicate_outputs((metrics, grads, statistics), config.mesh.data)

    def gradient_fn(worker: int, model: Model, batch: data.Batch, number: int) -> Any:
        rest = frozen(jax.tree.leaves(model.params)[0].sharding)
        shared = shardings.shard_batch(batch, model)
        return compiled(model.params, model.statistics, rest, shared, worker, number)

    return gradient_fn


def batches(run: Run, worker: int, first: int) -> Iterator[data.Batch]:
    """The batches of a worker, from its gradient `first` on; enough for all of the run."""
    every = run.node_batches([worker], run.config.steps * run.config.nodes)
    return (jax.tree.map(lambda x: x[0], batch) for batch in sources.drawn(every, first))


def first_batch(run: Run) -> data.Batch:
    """One batch of the shape of all others, to compile with."""
    [batch] = sources.drawn(run.node_batches([0], 1))
    return jax.tree.map(lambda x: x[0], batch)


def model_bytes(run: Run) -> int:
    """Bytes of a model on the wire."""
    return pairwise_average(run.config).nbytes(run.model.params)
