"""Exchanges the part of a model's state that the nodes share, when they exchange parameters.

The optimizer never sees that state, so neither weight decay nor momentum acts on it. It is sent in
its own dtype, because small counts would not survive `wire_dtype`.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.gossip import Gossip, wire

Named = dict[str, jax.Array]


class StateSharing(NamedTuple):
    """What the nodes do with their state after a step.

    Attributes:
      averaged: The shapes of the arrays that are averaged, by name.
      maxima: Those of the arrays of which an all-reduce takes the maximum.
    """

    averaged: Mapping[str, jax.ShapeDtypeStruct]
    maxima: Mapping[str, jax.ShapeDtypeStruct]

    def zeros(self) -> Named:
        """Returns a state with which the exchange can be traced."""
        return jax.tree.map(jnp.zeros_like, {**self.averaged, **self.maxima})

    def all_reduced(self, state: Named, axes: tuple[str, ...]) -> Named:
        """Returns the exchanged arrays, which are then equal on all nodes."""

        def mean(x: jax.Array) -> jax.Array:
            return jax.lax.pmean(x.astype(wire.sum_dtype(x.dtype)), axes).astype(x.dtype)

        maxima = {name: jax.lax.pmax(state[name], axes) for name in self.maxima}
        return maxima | {name: mean(state[name]) for name in self.averaged}

    def gossiped(
        self, state: Named, gossip: Gossip, sync: SyncSchedule | None, phase: Any, step: Any
    ) -> Named:
        """Returns the averaged arrays after the gossip of a step.

        With local steps, `phase` says whether an exchange ends. `step` selects the mixing matrix.
        """
        gossip = dataclasses.replace(gossip, wire_dtype=None, specs=None)

        def mixed(arrays: Named) -> Named:
            round_ = step if sync is None else sync.round_at(step)
            if not gossip.topology.column_stochastic:
                return jax.tree.map(jnp.add, arrays, gossip(arrays, round_))
            sums, weight = gossip.push((arrays, jnp.ones(())), round_)
            return jax.tree.map(lambda x: x / weight.astype(x.dtype), sums)

        arrays = {name: state[name] for name in self.averaged}
        is_due = sync is None or (phase - sync.delay) % sync.every == sync.offsets[-1]
        if isinstance(is_due, jax.Array):
            return jax.lax.cond(is_due, mixed, lambda same: same, arrays)
        return mixed(arrays) if is_due else arrays


def beside(
    tx: optax.GradientTransformationExtraArgs, keyword: str, exchange: Callable[..., Named]
) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that also calls `exchange(extra.pop(keyword), **extra)`.

    In place of the updates, it returns a pair of them and the result of that call.
    """

    def update(updates: PyTree, state: Any, params: PyTree, **extra: Any) -> Any:
        exchanged = exchange(extra.pop(keyword), **extra)
        updates, state = tx.update(updates, state, params, **extra)
        return (updates, exchanged), state

    return optax.GradientTransformationExtraArgs(tx.init, update)
