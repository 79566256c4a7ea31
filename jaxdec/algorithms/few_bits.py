"""Keeps the references of gossip in 2 or 4 bits in an optimizer's state."""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

import jax
import optax

from jaxdec._typing import PyTree
from jaxdec.gossip import Gossip, references

# (tree, phase, key) → W x − x, like a plain call of `Gossip`.
Exchange: TypeAlias = Callable[[PyTree, int | jax.Array, jax.Array | None], PyTree]


class ReferencesState(NamedTuple):
    """The state of an algorithm that gossips in "int2" or "int4"."""

    wrapped_state: optax.OptState  # What the algorithm has with other wire formats.
    link_references: tuple[optax.Params, ...]  # One per distinct neighbour; bfloat16.


def with_references(
    gossip: Gossip, algorithm: Callable[[Exchange], optax.GradientTransformationExtraArgs]
) -> optax.GradientTransformationExtraArgs:
    """Returns `algorithm(gossip)`, which in "int2" or "int4" gossips against references instead.

    `algorithm` creates a transform that exchanges a tree like the parameters once per update.

    Raises:
      ValueError: If the format needs references, but the graph is directed or hierarchical.
    """
    plain = algorithm(gossip)
    if gossip.few_bits is None:
        return plain
    references.check(gossip)

    def init_fn(params: optax.Params) -> ReferencesState:
        return ReferencesState(plain.init(params), references.first(gossip, params))

    def update_fn(
        updates: optax.Updates,
        state: ReferencesState,
        params: optax.Params | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, ReferencesState]:
        held = state.link_references

        def exchange(tree: PyTree, phase: int | jax.Array, key: jax.Array | None) -> PyTree:
            nonlocal held
            del key
            delta, held = references.exchange(gossip, tree, held, phase, after=updates)
            return delta

        new, wrapped = algorithm(exchange).update(updates, state.wrapped_state, params, **extra)
        return new, ReferencesState(wrapped, held)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
