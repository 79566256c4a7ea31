"""Finds the clocks in an optimizer state, which advance even while a node is absent.

A clock is the step counter of a learning rate schedule, or of `stepped` or `local_steps`. Other
counters, such as Adam's, belong to the statistics beside them.
"""

import dataclasses
import functools
import re
from collections.abc import Collection, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.gossip import Gossip
from jaxdec.models.adapters.base import by_name, name_of
from jaxdec.run import plateau
from jaxdec.run.optimizer.algorithm import Algorithm, TracedOptimizer
from jaxdec.workdir.state import TrainState, state_shapes
from jaxdec.xla.calls import determinism
from jaxdec.xla.tracing.jaxprs import ancestors, free_inputs, outputs_of

_COUNTER = re.compile(r"(|.*\.)(count|steps)(\..*)?")


def unless_absent(
    is_present: jax.Array, new: TrainState, old: TrainState, counters: Collection[str]
) -> TrainState:
    """Returns `new` on a present node. An absent one keeps `old`, except for its clocks.

    `counters` are the clocks that `method_counters` has found.
    """
    clocks = {*_by_their_names(new.opt_state), *counters, *plateau.names(new.opt_state)}
    kept = jax.tree.map(functools.partial(jnp.where, is_present), new, old)
    opt_state = jax.tree.map_with_path(
        lambda path, x, y: x if name_of(path) in clocks else y, new.opt_state, kept.opt_state
    )
    return dataclasses.replace(kept, step=new.step, opt_state=opt_state)


def _by_their_names(state: PyTree) -> Iterator[str]:
    """Yields the clocks that names reveal. Types cannot, because a `Layout` flattens the state."""
    names = list(by_name(state))
    for found in filter(None, map(_COUNTER.fullmatch, names)):
        beside = {x.removeprefix(found[1]).split(".")[0] for x in names if x.startswith(found[1])}
        if beside == {"count"} or beside <= {"steps", "inner", "fragments"}:
            yield found[0]


def method_counters(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> set[str]:
    """Returns the counters from which a user's method computes the argument of `learning_rate`.

    If nodes can be absent, it warns of the method's other counters, which may drive a schedule of
    its own, unless the method takes the run's step.
    """
    settings = algorithm.settings
    if settings.participation == 1 or not algorithm.has_method:
        return set()

    @determinism.jit
    def _learning_rate(count: Any) -> Any:
        return settings.schedule(count)

    watched = algorithm.with_schedule(_learning_rate)
    clocks: set[str] = set()
    for phase in set(algorithm.pattern.phases):
        clocks.update(_counters_read(watched.traced(gossip, params, phase)))
    shown = params if algorithm.layout is None else algorithm.layout.show(params)
    state = state_shapes(dataclasses.replace(algorithm, layout=None)(gossip), shown, gossip)
    known = {*clocks, *_by_their_names(state)}
    # A `Layout` may append the name of a parameter.
    others = [
        x for x in _own_integers(state) if not any(f"{y}.".startswith(f"{x}.") for y in known)
    ]
    if others and not (algorithm.takes_step or algorithm.outer_takes_step):
        warn(
            f"with participation={settings.participation}, the counter {others[0]!r} in the "
            "optimizer's state stops while a node is absent; if it drives a schedule or selects "
            "the steps that communicate, let update() require the keyword step, and use that"
        )
    return clocks


def _counters_read(traced: TracedOptimizer) -> Iterator[str]:
    """Yields the scalars that `_learning_rate` depends on, and that depend only on themselves."""
    jaxpr = traced.update.jaxpr
    leaves = by_name(traced.state)
    calls = [each for each in jaxpr.eqns if each.params.get("name") == "_learning_rate"]
    read = _sources(jaxpr, outputs_of(calls))
    for i, (name, x) in enumerate(leaves.items(), start=-len(leaves)):
        old, new = jaxpr.invars[i], jaxpr.outvars[i]
        if not x.shape and old in read and _sources(jaxpr, [new]) == {old}:
            yield name


def _sources(jaxpr: core.Jaxpr, results: list[Any]) -> set[Any]:
    """Returns the inputs of a jaxpr from which it computes `results`."""
    last = [each for each in jaxpr.eqns if any(v is x for v in each.outvars for x in results)]
    return set(free_inputs(ancestors(last, jaxpr.eqns) + last)) & set(jaxpr.invars)


def _own_integers(state: PyTree, path: tuple[Any, ...] = ()) -> Iterator[str]:
    """Yields the names of integer scalars, except for the fields of optax's and jaxdec's states."""
    if jax.tree_util.all_leaves([state]):
        if not state.shape and jnp.issubdtype(state.dtype, jnp.integer):
            yield name_of(path)
        return
    is_known = type(state).__module__.partition(".")[0] in ("optax", "jaxdec")
    for keys, child in jax.tree.leaves_with_path(state, lambda x: x is not state):
        is_wrapped = name_of(keys) in ("inner", "outer")
        if is_wrapped or not (is_known and jax.tree_util.all_leaves([child])):
            yield from _own_integers(child, path + keys)
