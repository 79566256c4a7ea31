"""Selects the round of a call of gossip that has a period, or a traced `phase`."""

import functools
import re
from collections.abc import Callable, Sequence
from typing import Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.topology import Topology
from jaxdec.xla.tracing.jaxprs import walk


class SelectionOptions(Protocol):
    """The members of `Gossip` that say how a round may be selected."""

    @property
    def topology(self) -> Topology: ...
    @property
    def axis_name(self) -> str: ...
    @property
    def axes(self) -> tuple[str, ...]: ...
    @property
    def safeguards(self) -> bool: ...
    @property
    def equal_phases(self) -> bool: ...


def periodic(
    gossip: SelectionOptions,
    exchange: Callable[[PyTree], PyTree],
    every: int,
    tree: PyTree,
    phase: int | jax.Array,
) -> PyTree:
    """Returns `exchange(tree)` in every `every`-th step, and zeros in the others."""
    zeros = functools.partial(jax.tree.map, jnp.zeros_like)
    if not isinstance(phase, int | np.integer):
        branches = zeros, exchange
        return _branch(gossip, lambda t: jnp.int32(t % every == every - 1), phase, branches, [tree])
    with jax.named_scope(f"gossip_every_{every}_on_{abs(hash(gossip.topology))}"):
        lax.iota(np.int32, 0)  # It shows `periods` the call, even if this step sends nothing.
    return exchange(tree) if phase % every == every - 1 else zeros(tree)


def periods(jaxpr: core.Jaxpr) -> list[int]:
    """Returns each graph's values of `every` in code that was traced with a static phase."""
    scopes = " ".join(str(each.source_info.name_stack) for each in walk(jaxpr.eqns))
    calls = dict.fromkeys(re.findall(r"gossip_every_(\d+)_on_(\d+)", scopes))
    return [int(every) for every, _ in calls]


def switch(
    gossip: SelectionOptions,
    round_: Callable[..., PyTree],
    rounds: Sequence[int],
    phase: int | jax.Array,
    *operands: PyTree,
) -> PyTree:
    """Calls `round_(rounds[phase % len(rounds)], *operands)` for a traced `phase`."""
    distinct, index = np.unique(rounds, return_inverse=True)
    branches = [functools.partial(round_, p) for p in distinct.tolist()]
    if len(branches) == 1:
        return branches[0](*operands)
    return _branch(gossip, lambda t: jnp.asarray(index)[t % len(rounds)], phase, branches, operands)


def _branch(
    gossip: SelectionOptions,
    choose: Callable[[int | jax.Array], jax.Array],
    phase: int | jax.Array,
    branches: Sequence[Callable[..., PyTree]],
    operands: Sequence[PyTree],
) -> PyTree:
    """Calls `branches[choose(phase)](*operands)` for a traced `phase`."""
    if gossip.axis_name in jax.sharding.get_abstract_mesh().manual_axes:
        if gossip.safeguards:
            warn(
                f"gossip on {gossip.topology.name} cannot overlap with computation, because the "
                "step selects its round while it runs; pass a Python int as phase, or compile "
                "the step with jaxdec.Nodes"
            )
        return lax.switch(choose(phase), branches, *operands)
    # With an index that all nodes share, `vmap` runs one branch instead of all of them.
    common = choose(lax.pmax(phase, gossip.axes))
    if gossip.equal_phases:
        return lax.switch(common, branches, *operands)
    own = choose(phase)

    def each_own(*operands: PyTree) -> PyTree:
        results = [branch(*operands) for branch in branches]
        return jax.tree.map(functools.partial(lax.select_n, own), *results)

    differs = lax.pmax(jnp.int32(own != common), gossip.axes)
    return lax.switch(jnp.where(differs, len(branches), common), [*branches, each_own], *operands)
