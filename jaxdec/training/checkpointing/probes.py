"""Runs a loss and an optimizer on synthetic inputs, to detect changed code when a run resumes.

The inputs depend neither on the initial weights nor on the number of nodes or devices. They come
from `numpy.random.RandomState`, whose streams are the same in all NumPy versions.
"""

import math
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec import topology
from jaxdec._typing import PyTree
from jaxdec.data.normalize import columns
from jaxdec.gossip import Gossip
from jaxdec.models.sharding import default_spec, shard_locally
from jaxdec.training.algorithm import Algorithm
from jaxdec.training.placement import Placement
from jaxdec.training.tasks.objective import Objective

# "values" maps names to lists of numbers; "finite", "random" and "low_precision" are flags.
Probe = dict[str, Any]

_QUANTILES = 16
_UPDATES = 128
_NODES = 4
_SIDE = 4  # the optimizer sees parameters of at most this size along each axis
_PERIOD = 65_521  # synthetic arrays repeat after this many entries; a prime, so that rows differ


def describe_batch(batch: PyTree, rows: dict[str, int]) -> dict[str, Any]:
    """Returns the shape and quantiles of each array in a batch, for generating synthetic batches.

    `rows` maps each array's name to a batch size, which replaces the first dimension in the
    returned shape.
    """

    def describe(x: np.ndarray, rows: int) -> dict[str, Any]:
        ordered = np.sort(np.nan_to_num(x.real.astype(float)), axis=None) if x.size else np.zeros(1)
        chosen = np.linspace(0, len(ordered) - 1, _QUANTILES).astype(int)
        return {"shape": [rows, *x.shape[1:]], "quantiles": ordered[chosen].tolist()}

    return {name: describe(x, rows[name]) for name, x in columns(batch).items()}


def probe_loss(
    objective: Objective, like: PyTree, described: dict[str, Any], shards: int | Placement = 1
) -> Probe:
    """Returns the loss, gradient and metrics of a model with synthetic weights.

    Args:
      objective: The model and its loss.
      like: A batch that provides the structure and dtypes.
      described: The shape and quantiles of each array in a batch, from `describe_batch`. A
        synthetic batch is sampled from them.
      shards: The number of local devices over which to shard the weights, or the placement
        of a sharded run. All processes of its mesh must then make the same call.
    """
    rng = np.random.RandomState(0)

    def draw(path: Any, x: Any) -> np.ndarray:
        column = described[jax.tree_util.keystr(path)]
        return rng.choice(column["quantiles"], column["shape"]).astype(x.dtype)

    def measure(params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree) -> Any:
        def loss(params: PyTree) -> Any:
            return objective(params, statistics, frozen, batch, jax.random.key(0), train=True)[:2]

        (value, metrics), gradient = jax.value_and_grad(loss, has_aux=True)(params)
        named = {f"metric {name!r}": x for name, x in metrics.items()}
        return {"its value": value, "its gradient": _masses(gradient).sum(0), **named}

    pure = objective.pure
    inputs = (
        *_weights((pure.params, pure.statistics, pure.frozen), shards),
        jax.tree.map_with_path(draw, like),
    )
    jitted = jax.jit(measure) if isinstance(shards, int) else shards.jit(measure)
    with jax.default_matmul_precision("highest"):
        traced = jitted.trace(*inputs)
        return _probe(traced.lower().compile()(*inputs), traced)


def probe_optimizer(algorithm: Algorithm, params: PyTree, steps: int, shards: int = 1) -> Probe:
    """Runs an optimizer on synthetic gradients, and returns the magnitudes of its updates.

    Its step counter is set to values from 0 to `steps` − 1, so that the result reflects the whole
    learning-rate schedule. `shards` is the number of local devices that share the weights.
    """

    def shrink(x: Any) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(tuple(min(n, _SIDE) for n in x.shape), x.dtype)

    try:
        return _probe_updates(algorithm, _weights(jax.tree.map(shrink, params)), steps)
    except (TypeError, ValueError):  # it needs the real shapes, for an elementwise mask, say
        return _probe_updates(algorithm, _weights(params, shards), steps)


def _probe_updates(algorithm: Algorithm, params: PyTree, steps: int) -> Probe:
    tx = algorithm(Gossip(topology.ring(_NODES)))

    def update(state: Any, params: PyTree, i: Any, count: Any, scale: Any) -> Any:
        node = jax.lax.axis_index("node")
        grads = jax.tree.map(lambda x: (scale * jnp.cos(9 * x + i + node)).astype(x.dtype), params)
        # Nodes disagree only at the end, because gossip would hide small updates.
        spread = jnp.where(i < _UPDATES - 4, 1, 1 + node / 8)
        params = jax.tree.map(lambda x: x * spread.astype(x.dtype), params)
        extra = algorithm.example_args(params)
        state = _with_count(state, count)
        updates, state = tx.update(grads, state, params, phase=0, key=jax.random.key(0), **extra)
        return state, _masses(updates)

    in_axes = 0, None, None, None, None
    step = jax.jit(jax.vmap(update, in_axes, axis_name="node", axis_size=_NODES))
    state = jax.jit(jax.vmap(tx.init, None, axis_name="node", axis_size=_NODES))(params)
    # Tiny gradients reveal weight decay and epsilon; large ones reveal clipping.
    scales = np.concatenate([np.geomspace(1e-12, 1e2, _UPDATES // 2)] * 2).tolist()
    # Schedules are sampled at consecutive steps first, and then evenly up to the last one.
    first = np.arange(_UPDATES // 2) % steps
    counts = np.concatenate([first, np.linspace(0, steps - 1, _UPDATES // 2).astype(int)])
    masses = []
    with jax.default_matmul_precision("highest"):
        traced = step.trace(state, params, 0, 0, 1.0)
        for i, (count, scale) in enumerate(zip(counts.tolist(), scales, strict=True)):
            state, found = step(state, params, i, count, scale)
            masses.append(np.asarray(found, float).sum(0))
    by_step, by_parameter = np.sum(masses, (1, 2)), np.sum(masses[:-4], 0)
    return _probe({"its updates": np.append(by_step, by_parameter)}, traced)


def _with_count(state: PyTree, count: jax.Array) -> PyTree:
    """Returns an optimizer state with its step counters, which schedules read, set to `count`."""

    def replace(path: Any, x: jax.Array) -> jax.Array:
        name = jax.tree_util.keystr(path[-1:], simple=True)
        is_counter = name in ("count", "step") and jnp.issubdtype(x.dtype, jnp.integer)
        return jnp.full_like(x, count) if is_counter else x

    return jax.tree.map_with_path(replace, state)


def _weights(like: PyTree, shards: int | Placement = 1) -> PyTree:
    """Returns synthetic weights shaped like `like`, sharded as in `probe_loss`.

    Floating-point vectors and scalars are positive, since they may be BatchNorm variances.
    """
    rng = np.random.RandomState(0)

    def draw(x: Any) -> Any:
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return jax.random.split(jax.random.key(0), x.shape)
        values = rng.uniform(-1, 1, min(x.size, _PERIOD))
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            values = values > 0
        elif x.size in (1, *x.shape):
            values = 0.5 + 0.4 * values
        else:
            values = values / math.sqrt(max(x.shape))
        return np.resize(values.astype(x.dtype), x.shape)

    def place(x: Any) -> jax.Array:
        if isinstance(shards, int):
            return shard_locally(x, shards)
        assert shards.mesh is not None
        return shards.replicate(x, default_spec(x, shards.mesh))

    return jax.tree.map(lambda x: place(draw(x)), like)


def _masses(tree: PyTree) -> jax.Array:
    """Reduces each leaf x to two numbers, so that pytrees can be compared approximately.

    The numbers are Σ|x| and Σ max(2x, −x). All terms are non-negative, so they cannot cancel. The
    second sum counts positive entries twice, so it also detects flipped signs.
    """
    leaves = [x.real.astype(jnp.float32) for x in jax.tree.leaves(tree)]
    return jnp.array([[abs(x).sum(), jnp.maximum(2 * x, -x).sum()] for x in leaves])


def _probe(values: dict[str, Any], traced: jax.stages.Traced) -> Probe:
    program = str(traced.jaxpr)
    return {
        "values": {name: np.asarray(x, float).ravel().tolist() for name, x in values.items()},
        "finite": all(np.isfinite(x).any() for name, x in values.items() if "metric" not in name),
        "random": re.search(r"random_(bits|gamma)", program) is not None,
        "low_precision": re.search(r"\b(b?f16|f8\w*)\[", program) is not None,
    }
