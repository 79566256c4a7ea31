"""The state and gradient function of a single node.

The training loops for `engine="host"` and `engine="async"` both use them.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

from jaxdec import data, nodes
from jaxdec._typing import PyTree
from jaxdec.algorithms.keywords import NODE_KEY, node_key
from jaxdec.config.communication import worker_options
from jaxdec.models.adapters.base import is_key
from jaxdec.run.gradient import VALUE, make_gradient
from jaxdec.run.program import Program
from jaxdec.run.tasks.assignments import ASSIGNED
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.workdir.state import NODE, TrainState
from jaxdec.xla.calls import determinism


class NodeModel(NamedTuple):
    """The parameters, optimizer state and batch statistics of one node."""

    params: PyTree
    opt_state: PyTree
    statistics: PyTree  # Batch statistics are not exchanged between nodes.


# (node, model, batch, gradient number) → (metrics, gradient, batch statistics).
GradientFn = Callable[[int, NodeModel, data.Batch, int], tuple[PyTree, PyTree, PyTree]]


def stack_models(models: Sequence[NodeModel], step: int) -> TrainState:
    """Stacks the models of several nodes into one `TrainState` on the first local device."""
    models = jax.device_put(list(models), jax.local_devices()[0])
    every = jax.tree.map(lambda *leaves: jnp.stack(leaves), *models)
    return TrainState(jnp.int32(step), every.params, every.statistics, every.opt_state)


def stacked_on_host(models: Sequence[NodeModel], step: int) -> TrainState:
    """Like `stack_models`, in host memory."""
    every = concatenate_nodes([jax.tree.map(lambda x: x[None], on_host(model)) for model in models])
    counter: Any = np.asarray(step, np.int32)
    return TrainState(counter, every.params, every.statistics, every.opt_state)


def on_host(tree: PyTree) -> PyTree:
    """Copies arrays to NumPy. PRNG keys, which it cannot hold, go to the default device."""

    def leaf(x: Any) -> Any:
        if is_key(x):
            return jax.random.wrap_key_data(leaf(jax.random.key_data(x)), dtype=x.dtype)
        return np.array(x)

    return jax.tree.map(leaf, tree)


def concatenate_nodes(trees: Sequence[PyTree]) -> PyTree:
    """Joins results of `on_host` along their first axis."""
    return jax.tree.map(lambda *xs: (jnp if is_key(xs[0]) else np).concatenate(xs), *trees)


def host_state(model: NodeModel, step: int, *, copy: bool = False) -> TrainState:
    """Returns one node's state in host memory, with a node axis of length 1.

    If `copy` is false and `model` is on a CPU device, the result may be a view of its buffers.
    """

    def leaf(x: jax.Array) -> Any:
        return x[None] if is_key(x) else np.array(x, copy=copy or None)[None]

    params, opt_state, statistics = jax.tree.map(leaf, model)
    counter: Any = np.asarray(step, np.int32)
    return TrainState(counter, params, statistics, opt_state)


def take_model(state: TrainState) -> NodeModel:
    """Copies a single-node `state` to a `NodeModel` on the host, and frees its device arrays."""
    arrays = NodeModel(state.params, state.opt_state, state.statistics)
    model = jax.tree.map(lambda x: x[0] if is_key(x) else np.array(x)[0, ...], arrays)
    for x in jax.tree.leaves(arrays):
        if isinstance(x, jax.Array) and not is_key(x):
            x.delete()
    return model


def update_keywords(program: Program) -> list[str]:
    """Returns the keywords of the optimizer's `update` that are computed with the gradient."""
    offered = "value", NODE, NODE_KEY, ASSIGNED, WEIGHT
    return [name for name in offered if name in program.algorithm.extra_args]


def make_pure_gradient(program: Program) -> Callable[..., tuple[PyTree, PyTree, PyTree]]:
    """Returns a function that computes one node's metrics, gradient and batch statistics.

    Its PRNG key is derived from the node's index and the number of gradients computed so far.
    """
    settings, keywords = program.settings, update_keywords(program)
    gradient = make_gradient(
        program.objective, accumulate=settings.accumulate, with_value="value" in keywords
    )

    def of_node(
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
        batch: data.Batch,
        worker: int,
        number: int,
    ) -> tuple[PyTree, PyTree, PyTree]:
        key = jax.random.fold_in(jax.random.key(settings.seed), number)
        key = jax.random.fold_in(key, worker)
        frozen = program.objective.at_step(frozen, number)
        statistics = program.objective.reseeded(statistics, worker, settings.seed)
        (metrics, grads), statistics, _ = gradient(params, statistics, frozen, batch, key)
        statistics = program.objective.reseeded(statistics, worker, settings.seed, back=True)
        metrics = {**metrics, "gradient_norm": optax.tree.norm(grads)}
        offered: dict[str, Any] = {NODE: worker, WEIGHT: metrics.get(WEIGHT)}
        offered |= {"value": metrics.pop(VALUE, None), ASSIGNED: metrics.pop(ASSIGNED, None)}
        offered[NODE_KEY] = node_key(key) if NODE_KEY in keywords else None
        if keywords:
            grads = grads, {name: offered[name] for name in keywords}
        return replicate_outputs((metrics, grads, statistics), settings.mesh.data)

    return of_node


def make_gradient_fn(program: Program) -> GradientFn:
    """Compiles `make_pure_gradient` for the devices of the model that it is given."""
    options = worker_options(program.settings, program.placement.platform)
    compiled = determinism.jit(make_pure_gradient(program), compiler_options=options)
    # One copy of the frozen parameters for each sharding of a worker.
    frozen = functools.cache(lambda sharding: jax.device_put(program.model.frozen, sharding))

    def gradient_fn(worker: int, model: NodeModel, batch: data.Batch, number: int) -> Any:
        rest = frozen(jax.tree.leaves(model.params)[0].sharding)
        shared = shard_batch(batch, model)
        return compiled(model.params, model.statistics, rest, shared, worker, number)

    return gradient_fn


def shard_batch(batch: PyTree, model: PyTree) -> PyTree:
    """Splits a batch evenly over the devices that hold a model."""
    sharding = jax.tree.leaves(model)[0].sharding
    if len(sharding.device_set) == 1:
        return batch
    return jax.device_put(batch, NamedSharding(sharding.mesh, PartitionSpec("data")))


def replicate_outputs(tree: PyTree, each: int) -> PyTree:
    """Constrains the traced arrays in `tree` to be replicated over the devices of one node.

    `each` is the number of devices per node.

    The constraint makes the gradient function itself average the gradients over those devices.
    Updating the model then needs no collectives, so one thread can safely update the model while
    another computes a gradient.
    """
    if each == 1:
        return tree
    mesh = nodes.make_mesh(1, data=each).abstract_mesh
    return jax.lax.with_sharding_constraint(tree, NamedSharding(mesh, PartitionSpec()))
