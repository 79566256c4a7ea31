"""Runs a loss and an optimizer on synthetic inputs, to detect code that differs.

A resumed run is compared with the saved one, and the processes of a run with each other.

The inputs depend neither on the initial weights nor on the number of nodes or devices. They come
from `numpy.random.RandomState`, whose streams are the same in all NumPy versions.
"""

import contextlib
import dataclasses
import functools
import hashlib
import math
import os
import platform
import re
import textwrap
from collections.abc import Callable, Container
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec import topology
from jaxdec._arrays import is_key
from jaxdec._typing import PyTree
from jaxdec.data.normalize import columns
from jaxdec.distributed.placement import Placement
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip, selection
from jaxdec.models.sharding import default_spec, shard_locally
from jaxdec.run import device_memory
from jaxdec.run.optimizer import optimizer_noise
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.program import Program
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla import internals
from jaxdec.xla.jaxprs import walk

# "values" maps names to lists of numbers. "finite", "random", "low_precision", "sampled" and
# "own_frozen" are flags.
Probe = dict[str, Any]

LOSS = "loss or model"  # The name of the loss's probe.
# Relative tolerances of the probes: in the same environment, in another one, and with 16-bit types.
_TOLERANCE, _OTHER_ENVIRONMENT, _LOW_PRECISION = 1e-5, 2e-3, 3e-2
_QUANTILES = 16
_UPDATES = 128
_NODES = 4
_SAMPLED = 32  # at most this many parameter arrays are followed through all updates
_SIDE = 4  # the optimizer sees parameters of at most this size along each axis
_PERIOD = 65_521  # synthetic arrays repeat after this many entries; a prime, so that rows differ


def optimizers(program: Program) -> dict[str, Algorithm]:
    """Returns a run's user-defined optimizers by name. The config describes the built-in ones."""
    every = {
        "optimizer": program.algorithm.inner,
        "outer optimizer": program.algorithm.custom_outer,
    }
    return {
        name: dataclasses.replace(algorithm, found=None)  # The probes pass static phases.
        for name, algorithm in every.items()
        if algorithm is not None and (algorithm.own is not None or algorithm.has_method)
    }


def program_digests(program: Program) -> dict[str, Any]:
    """Returns a digest of the lowered code of the loss and of each optimizer. Nothing is compiled.

    Programs with equal digests compute the same, but others may do so too.
    """

    def digest(f: Callable[..., Any], *inputs: PyTree) -> dict[str, Any]:
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), inputs)
        key = internals.program_key(jax.jit(f).lower(*shapes))
        return {"digest": hashlib.sha256(key.encode()).hexdigest()}

    def first_update(algorithm: Algorithm, params: PyTree) -> Any:
        tx = _on_small_graph(algorithm)

        def update() -> Any:
            extra = {"phase": 0, "key": jax.random.key(0), **algorithm.example_args(params)}
            return tx.update(params, tx.init(params), params, **extra)

        return jax.vmap(update, axis_name="node", axis_size=_NODES)()

    pure, loss = program.model, functools.partial(_loss_and_gradient, program.objective)
    batch = jax.tree.map(
        lambda x: x.update(shape=x.shape[1:], sharding=None), program.abstract_batch()
    )
    return {LOSS: attempt(digest, loss, pure.params, pure.statistics, pure.frozen, batch)} | {
        name: attempt(digest, functools.partial(first_update, algorithm), pure.params)
        for name, algorithm in optimizers(program).items()
    }


def take(
    program: Program,
    like: PyTree,
    batch: dict[str, Any],
    shards: int = 1,
    skip: Container[str] = (),
) -> dict[str, Probe]:
    """Probes the loss and each optimizer, except those in `skip`. See `probe_loss` for the rest."""
    found, arguments = {}, (program.model.params, program.settings.steps, shards)
    if LOSS not in skip:
        with device_memory.room_for(program.model.frozen if shards == 1 else ()):
            found[LOSS] = attempt(probe_loss, program.objective, like, batch, shards)
    chosen = {name: x for name, x in optimizers(program).items() if name not in skip}
    return found | {name: attempt(probe_optimizer, x, *arguments) for name, x in chosen.items()}


def synthetic_batch(program: Program) -> dict[str, Any]:
    """Returns the shape of each array in one device's microbatch, and values to fill it with.

    Floats are between 0 and 1, and other values are 0 or 1, which nearly every loss accepts.
    """
    parts = program.settings.accumulate * program.settings.mesh.batch_shards
    floats = np.linspace(0.1, 0.9, _QUANTILES).tolist()
    return {
        name: {
            "shape": [x.shape[1] // parts, *x.shape[2:]],
            "quantiles": floats if jnp.issubdtype(x.dtype, jnp.inexact) else [0, 1],
        }
        for name, x in columns(program.abstract_batch()).items()
    }


def scaled_like(described: dict[str, Any], examples: PyTree) -> dict[str, Any]:
    """Returns a `synthetic_batch` whose values have about the range of real examples.

    The result is saved, so it has none of their values. Of each array, it tells only the power of
    two below its largest magnitude, and whether floats may be negative.

    >>> scaled_like({"": {"quantiles": [0, 1]}}, np.array([3, 5, 7]))
    {'': {'quantiles': [0, 1, 2, 3, 4]}}
    """

    def values(x: np.ndarray) -> list[float]:
        is_float = jnp.issubdtype(x.dtype, jnp.inexact)
        x = np.nan_to_num(x.real.astype(float), posinf=0, neginf=0)
        largest = np.max(np.abs(x) if is_float else x, initial=0)
        bound = 2.0 ** math.floor(math.log2(largest)) if largest else 0.0
        if is_float:
            return (bound * np.linspace(-0.9 if np.any(x < 0) else 0.1, 0.9, _QUANTILES)).tolist()
        return sorted({int(each) for each in np.linspace(0, bound, _QUANTILES)})

    return {k: described[k] | {"quantiles": values(x)} for k, x in columns(examples).items()}


def probe_loss(
    objective: Objective,
    like: PyTree,
    described: dict[str, Any],
    shards: int | Placement = 1,
    own_frozen: bool = False,
) -> Probe:
    """Returns the loss, gradient and metrics of a model with synthetic weights.

    Args:
      objective: The model and its loss.
      like: A batch that provides the structure and dtypes.
      described: The shape and quantiles of each array in a batch, from `synthetic_batch`. The
        inputs are sampled from them.
      shards: The number of local devices over which to shard the weights, or the placement
        of a sharded run. All processes of its mesh must then make the same call.
      own_frozen: Whether to use the model's frozen parameters, instead of synthetic ones that need
        as much memory again. The probe then has the flag "own_frozen".
    """
    rng = np.random.RandomState(0)

    def draw(path: Any, x: Any) -> np.ndarray:
        column = described[jax.tree_util.keystr(path)]
        return rng.choice(column["quantiles"], column["shape"]).astype(x.dtype)

    def measure(*inputs: PyTree) -> Any:
        (value, metrics), gradient = _loss_and_gradient(objective, *inputs)
        # The host reduces many arrays faster than XLA compiles that, but cannot hold a sharded one.
        gradient = jax.tree.leaves(gradient) if shards == 1 else _masses(gradient)
        named = {f"metric {name!r}": x for name, x in metrics.items()}
        return {"its value": value, "its gradient": gradient, **named}

    pure = objective.pure
    replaced = pure.params, pure.statistics, None if own_frozen else pure.frozen
    params, statistics, frozen = _weights(replaced, shards)
    frozen = pure.frozen if own_frozen else frozen
    inputs = params, statistics, frozen, jax.tree.map_with_path(draw, like)
    jitted = jax.jit(measure) if isinstance(shards, int) else shards.jit(measure)
    with jax.default_matmul_precision("highest"):
        traced = jitted.trace(*inputs)
        values = traced.lower().compile()(*inputs)
    masses = _masses(values["its gradient"], np) if shards == 1 else values["its gradient"]
    probe = _probe(values | {"its gradient": np.asarray(masses, float).sum(0)}, traced)
    return probe | {"own_frozen": True} if own_frozen else probe


def _loss_and_gradient(
    objective: Objective, params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree
) -> Any:
    def loss(params: PyTree) -> Any:
        return objective(params, statistics, frozen, batch, jax.random.key(0), train=True)[:2]

    return jax.value_and_grad(loss, has_aux=True)(params)


def probe_optimizer(
    algorithm: Algorithm, params: PyTree, steps: int, shards: int = 1, *, may_sample: bool = True
) -> Probe:
    """Runs an optimizer on synthetic gradients, and returns the magnitudes of its updates.

    Its step counter is set to values from 0 to `steps` − 1, so that the result reflects the whole
    learning-rate schedule. `shards` is the number of local devices that share the weights.
    `may_sample` allows a cheaper probe of a model with many arrays, which has the flag "sampled".
    """
    # The config records the momentum on gossip, and a resize may turn it off.
    settings = dataclasses.replace(algorithm.settings, gossip_momentum=None)
    algorithm = dataclasses.replace(algorithm, settings=settings)
    small = _weights(jax.tree.map(_shrunk, params))
    if may_sample and len(jax.tree.leaves(params)) > _SAMPLED:
        with contextlib.suppress(Exception):  # It needs all arrays, or their real shapes.
            return _probe_sample(algorithm, small, steps)
    try:
        return _probe_updates(algorithm, small, steps)
    except (TypeError, ValueError):  # it needs the real shapes, for an elementwise mask, say
        return _probe_updates(algorithm, _weights(params, shards), steps)


def _shrunk(x: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(tuple(min(n, _SIDE) for n in x.shape), x.dtype)


def _probe_sample(algorithm: Algorithm, params: PyTree, steps: int) -> Probe:
    """Measures all updates of one parameter array of each kind, and one update of every array.

    Arrays are of one kind if their names differ only in numbers, as in repeated layers. Compiling
    the update of all arrays would take longer than compiling the training step.
    """
    if algorithm.layout is not None:
        params = algorithm.layout.show(params)
        algorithm = dataclasses.replace(algorithm, layout=None)
    kinds = {
        (re.sub(r"\d+", "", jax.tree_util.keystr(path)), x.shape): path
        for path, x in jax.tree.leaves_with_path(params)
    }
    chosen = set(list(kinds.values())[:: math.ceil(len(kinds) / _SAMPLED)])
    sample = jax.tree.map_with_path(lambda path, x: x if path in chosen else None, params)
    probe = _probe_updates(algorithm, sample, steps)
    tx = algorithm(Gossip(topology.isolated(1)))

    def update() -> PyTree:
        # The gradient is so small that it does not hide weight decay.
        grads = jax.tree.map(lambda x: (1e-10 * np.cos(9 * np.asarray(x))).astype(x.dtype), params)
        state, extra = _with_count(tx.init(params), steps // 2), algorithm.example_args(params)
        return tx.update(grads, state, params, phase=0, key=jax.random.key(0), **extra)[0]

    with jax.default_matmul_precision("highest"):
        try:
            updates = update()
        except NameError:  # It uses the axis "node". Eager code is much slower under `vmap`.
            updates = jax.vmap(update, axis_name="node", axis_size=1)()
    probe["values"]["its update of each array"] = _masses(updates, np).ravel().tolist()
    return probe | {"sampled": True}


def _probe_updates(algorithm: Algorithm, params: PyTree, steps: int) -> Probe:
    tx = _on_small_graph(algorithm)

    def update(state: Any, params: PyTree, i: Any, count: Any, scale: Any, phase: int) -> Any:
        node = jax.lax.axis_index("node")
        grads = jax.tree.map(lambda x: (scale * jnp.cos(9 * x + i + node)).astype(x.dtype), params)
        # Nodes disagree only at the end, because gossip would hide small updates.
        spread = jnp.where(i < _UPDATES - 4, 1, 1 + node / 8)
        params = jax.tree.map(lambda x: x * spread.astype(x.dtype), params)
        extra = {"phase": phase, "key": jax.random.key(0), **algorithm.example_args(params, count)}
        updates, state = tx.update(grads, _with_count(state, count), params, **extra)
        return state, _masses(updates)

    in_axes = 0, None, None, None, None, None
    step = jax.jit(jax.vmap(update, in_axes, axis_name="node", axis_size=_NODES), static_argnums=5)
    state = jax.jit(jax.vmap(tx.init, None, axis_name="node", axis_size=_NODES))(params)
    # Tiny gradients reveal weight decay and epsilon; large ones reveal clipping.
    scales = np.concatenate([np.geomspace(1e-12, 1e2, _UPDATES // 2)] * 2).tolist()
    # Schedules are sampled at consecutive steps first, and then evenly up to the last one.
    first = np.arange(_UPDATES // 2) % steps
    counts = np.concatenate([first, np.linspace(0, steps - 1, _UPDATES // 2).astype(int)])
    masses = []
    with jax.default_matmul_precision("highest"):
        traced = step.trace(state, params, 0, 0, 1.0, 0)
        periods = selection.periods(traced.jaxpr.jaxpr)
        phase = math.lcm(*periods) - 1  # All calls of gossip exchange in this step.
        for i, (count, scale) in enumerate(zip(counts.tolist(), scales, strict=True)):
            state, found = step(state, params, i, count, scale, phase)
            masses.append(np.asarray(found, float).sum(0))
    by_step, by_parameter = np.sum(masses, (1, 2)), np.sum(masses[:-4], 0)
    values = {"its updates": np.append(by_step, by_parameter)}
    return _probe(values | ({"its periods": np.array(periods)} if periods else {}), traced)


def _on_small_graph(algorithm: Algorithm) -> optax.GradientTransformationExtraArgs:
    """Builds an optimizer on a ring, or else on another graph of `_NODES` nodes that it accepts.

    The run's own graph is not used, because it changes when an elastic run is resized.
    """
    for graph in (topology.ring, topology.complete, topology.chain):
        with contextlib.suppress(ValueError):
            return algorithm(Gossip(graph(_NODES)))
    return algorithm(Gossip(topology.with_mean(topology.ring(_NODES), 2)))


def _with_count(state: PyTree, count: jax.Array | int) -> PyTree:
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
        if is_key(x):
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


def _masses(tree: PyTree, xp: Any = jnp) -> Any:
    """Reduces each leaf x to two numbers, so that pytrees can be compared approximately.

    The numbers are Σ|x| and Σ max(2x, −x). All terms are non-negative, so they cannot cancel. The
    second sum counts positive entries twice, so it also detects flipped signs. `xp` is the module
    that computes them, `jax.numpy` or `numpy`.
    """
    leaves = (xp.asarray(x).real.astype(np.float32) for x in jax.tree.leaves(tree))
    with np.errstate(all="ignore"):
        return xp.array([[abs(x).sum(), xp.maximum(2 * x, -x).sum()] for x in leaves])


def _probe(values: dict[str, Any], traced: jax.stages.Traced) -> Probe:
    operands = (v.aval for each in walk(traced.jaxpr.eqns) for v in (*each.invars, *each.outvars))
    dtypes = {x.dtype for x in operands if isinstance(x, jax.core.ShapedArray)}
    return {
        "values": {name: np.asarray(x, float).ravel().tolist() for name, x in values.items()},
        "finite": all(np.isfinite(x).any() for name, x in values.items() if "metric" not in name),
        "random": optimizer_noise.draws(traced.jaxpr.jaxpr),
        "low_precision": any(jnp.issubdtype(x, jnp.floating) and x.itemsize < 4 for x in dtypes),
    }


def attempt(probe: Callable[..., Probe], *arguments: Any) -> Probe:
    """Returns `probe(*arguments)`, or {"error": message} if that raises an exception.

    `probe` runs the user's loss or optimizer on synthetic inputs. A failure is not fatal, because
    correct code may reject such inputs or need several devices.

    Raises:
      ConfigError: The probe ran out of memory.
    """
    try:
        with jax.debug_nans(False), jax.debug_infs(False):
            return probe(*arguments)
    except Exception as error:
        message = textwrap.shorten(f"{type(error).__name__}: {error}", 200)
        if isinstance(error, MemoryError) or "RESOURCE_EXHAUSTED" in str(error):
            raise ConfigError(
                f"the trial of the loss or optimizer ran out of memory ({message}); lower "
                "batch_size, raise accumulate, or shard the model with mesh.model"
            ) from error
        return {"error": message}


def hardware(program: Program) -> list[Any]:
    """Returns the host, devices, XLA flags and sharding, which can affect rounding."""
    devices = jax.local_devices()
    found = [platform.node(), devices[0].device_kind, len(devices), os.environ.get("XLA_FLAGS")]
    return found + ([f"{program.model_shards} shards"] if program.model_shards > 1 else [])


class Comparison(NamedTuple):
    """How an old and a new probe of one loss or optimizer relate."""

    error: str | None  # Why one of them could not be taken.
    change: str | None  # The first output that differs.
    finite: tuple[bool, bool]  # Whether each has finite outputs.
    is_random: bool  # Whether both draw random numbers.


def compare(before: dict[str, Probe], now: dict[str, Probe], moved: bool) -> dict[str, Comparison]:
    """Compares each probe in `now` with the one of the same name. For `moved`, see `differing`."""

    def one(old: Probe, new: Probe) -> Comparison:
        error = old.get("error") or new.get("error")
        change = None if error else next(iter(differing(old, new, moved)), None)
        finite = old.get("finite", False), new.get("finite", False)
        return Comparison(error, change, finite, bool(old.get("random") and new.get("random")))

    return {name: one(before[name], new) for name, new in now.items()}


def differing(old: Probe, new: Probe, moved: bool) -> list[str]:
    """Compares two probes of a loss or optimizer, and names those that differ.

    `moved` says that the hardware or software has changed, which loosens the tolerances.
    """
    if old["values"].keys() != new["values"].keys():
        return sorted(old["values"].keys() ^ new["values"].keys())
    # Accelerators choose kernels by timing them, so their rounding varies between restarts.
    rounds_differently = moved or jax.default_backend() != "cpu"
    rtol = _OTHER_ENVIRONMENT if rounds_differently else _TOLERANCE
    is_noisy = (old["low_precision"] or new["low_precision"]) and rounds_differently
    names = []
    for name, values in old["values"].items():
        if is_noisy and name.startswith("metric"):  # an accuracy can jump
            continue
        # Updates and metrics may be differences of larger numbers.
        atol = 1e-6 * np.abs(np.nan_to_num(values)).max() if moved else 0
        atol += 1e-6 if name.startswith("metric") else 0
        tolerances = _LOW_PRECISION if is_noisy else rtol, atol
        found = new["values"][name]
        if len(found) != len(values) or not np.allclose(found, values, *tolerances, equal_nan=True):
            names.append(name)
    return names
