"""Keeps the buffers of gossip, which are references and momentum, in an optimizer's state."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.gossip import momentum, references, wire
from jaxdec.gossip.gossip import Gossip
from jaxdec.gossip.stacked import Stacked

# (tree, phase, key) → W x − x, like a plain call of `Gossip`.
Exchange: TypeAlias = Callable[[PyTree, int | jax.Array, jax.Array | None], PyTree]
# Creates a transform that exchanges a tree like the parameters once per update.
Algorithm: TypeAlias = Callable[[Exchange], optax.GradientTransformationExtraArgs]


class ReferencesState(NamedTuple):
    """The state of an algorithm that gossips in "int2" or "int4"."""

    wrapped_state: optax.OptState  # What the algorithm has with other wire formats.
    link_references: tuple[optax.Params, ...]  # One per distinct neighbour; bfloat16.

    @property
    def inner_state(self) -> optax.OptState:
        """The wrapped state under optax's name, by which trainers find the learning rate."""
        return self.wrapped_state


class MomentumState(NamedTuple):
    """The state of an algorithm that gossips with momentum."""

    wrapped_state: optax.OptState  # What the algorithm has without it.
    gossip_velocity: optax.Params  # Like the parameters; bfloat16. Its sum over nodes is zero.

    @property
    def inner_state(self) -> optax.OptState:
        """The wrapped state under optax's name, by which trainers find the learning rate."""
        return self.wrapped_state


def with_references(gossip: Gossip, algorithm: Algorithm) -> optax.GradientTransformationExtraArgs:
    """Returns `algorithm(gossip)`, which in "int2" or "int4" gossips against references instead.

    Raises:
      ValueError: If the format needs references, but the graph is directed or hierarchical.
    """
    if gossip.few_bits is None:
        return algorithm(gossip)
    references.check(gossip)

    def step(held: PyTree, grads: PyTree, tree: PyTree, phase: Any, key: Any) -> Any:
        del key
        return references.exchange(gossip, tree, held, phase, after=grads)

    first = functools.partial(references.first, gossip)
    return _with_buffer(algorithm, gossip, ReferencesState, first, step)


def with_momentum(gossip: Gossip, algorithm: Algorithm, beta: float) -> Algorithm:
    """Returns `algorithm` with the momentum `beta` on its exchange.

    Raises:
      ValueError: If `beta` is out of range, or unstable on the graph.
    """
    if gossip.safeguards and not isinstance(beta, jax.core.Tracer):
        momentum.check(gossip.topology, float(beta))

    def accelerated(exchange: Exchange) -> optax.GradientTransformationExtraArgs:
        def step(velocity: PyTree, grads: PyTree, tree: PyTree, phase: Any, key: Any) -> Any:
            del grads
            delta = exchange(tree, phase, key)
            if isinstance(gossip, Stacked) and gossip.is_idle:
                return delta, velocity
            return momentum.accelerate(delta, velocity, beta)

        return _with_buffer(algorithm, exchange, MomentumState, momentum.first, step)

    return accelerated


def warn_of_stale_references(state: PyTree, places: Sequence[int]) -> None:
    """Warns if all nodes start with one model, and the references with another.

    Args:
      state: A stacked state, which may contain a `ReferencesState`.
      places: The indices of the gossiped parameters among its arrays.
    """
    leaves = jax.tree.leaves_with_path(state)
    params = [leaves[i][1] for i in places]
    name = functools.partial(jax.tree_util.keystr, simple=True, separator="/")
    held = [x for path, x in leaves if "link_references/0/" in f"{name(path)}/"]
    if not held or [x.shape for x in held] != [x.shape for x in params]:
        return
    with jax.transfer_guard("allow"):
        if _are_stale(params, held):
            warn(
                "link_references are far from the parameters, as when weights are loaded after "
                "tx.init, so gossip adds noise to the model; call tx.init on the loaded weights, "
                "or keep your plain optimizer and pass params= to nodes.jit"
            )


@jax.jit
def _are_stale(params: list[jax.Array], held: list[jax.Array]) -> jax.Array:
    def norms(arrays: list[jax.Array]) -> jax.Array:
        return jax.vmap(optax.tree.norm)(arrays)

    fetched = jax.device_put((params, held), jax.memory.Space.Device)
    params, held = optax.tree.cast(wire.without_infinities(fetched), jnp.float32)
    sizes = norms(params)
    gaps = norms(optax.tree.sub(params, held))
    return (sizes.min() == sizes.max()) & (gaps.min() > 0.1 * sizes.max())


def _with_buffer(
    algorithm: Algorithm,
    plain: Exchange,
    make_state: Callable[[optax.OptState, PyTree], optax.OptState],
    first: Callable[[optax.Params], PyTree],
    step: Callable[..., tuple[PyTree, PyTree]],
) -> optax.GradientTransformationExtraArgs:
    """Returns the transform of `algorithm` for an exchange that has a buffer.

    Args:
      algorithm: Creates the transform for an exchange.
      plain: The exchange without the buffer.
      make_state: Pairs the algorithm's state with the buffer.
      first: Maps the parameters to the initial buffer.
      step: Maps (buffer, gradients, tree, phase, key) to (change of the tree, next buffer).
    """
    init = algorithm(plain).init

    def init_fn(params: optax.Params) -> optax.OptState:
        return make_state(init(params), first(params))

    def update_fn(
        updates: optax.Updates, state: Any, params: optax.Params | None = None, **extra: Any
    ) -> tuple[optax.Updates, optax.OptState]:
        wrapped, buffer = state

        def exchange(tree: PyTree, phase: int | jax.Array, key: jax.Array | None) -> PyTree:
            nonlocal buffer
            delta, buffer = step(buffer, updates, tree, phase, key)
            return delta

        new, wrapped = algorithm(exchange).update(updates, wrapped, params, **extra)
        return new, make_state(wrapped, buffer)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
