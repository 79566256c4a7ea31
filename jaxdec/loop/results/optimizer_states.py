"""Gives a `Result` the optimizer state of each node."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NoReturn

import jax

from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.models.adapters.base import is_key
from jaxdec.run.program import Program
from jaxdec.topology import isolated
from jaxdec.workdir import array_names
from jaxdec.workdir.state import TrainState, state_shapes
from jaxdec.workdir.stored import StoredState

Reader = Callable[[int], PyTree]

# Without a workdir, a result holds the states in host memory, unless they are larger than this.
MAX_BYTES = 2**30


def from_memory(program: Program, state: TrainState) -> Reader:
    """Copies the optimizer states of this process's nodes to the host, and returns their reader."""
    size = tree_bytes(state.opt_state)
    share = len(program.placement.own) / program.placement.n
    if size * share > MAX_BYTES or (program.model_shards > 1 and jax.process_count() > 1):
        return functools.partial(_not_held, "is too large to be kept in memory")

    def fetch(x: Any) -> PyTree:
        if is_key(x):
            return jax.random.wrap_key_data(fetch(jax.random.key_data(x)), dtype=x.dtype)
        return program.placement.fetch_own(x)

    stacked = jax.tree.map(fetch, state.opt_state)
    own = program.own_nodes
    count = program.settings.nodes
    as_given = structure_restorer(program)

    def read(node: int) -> PyTree:
        if not -count <= node < count:
            raise IndexError(f"node {node} does not exist; the run has {count} nodes")
        if node % count not in own:
            _not_held("belongs to another process", node)
        return as_given(jax.tree.map(lambda x: x[own.index(node % count)], stacked))

    return read


def from_checkpoint(saved: StoredState, program: Program | None) -> Reader:
    """Returns a reader of the optimizer states in a checkpoint.

    Without `program`, the optimizer's classes are unknown, and a state consists of dicts and lists.
    """
    like = None if program is None else {"opt_state": program.abstract_state().opt_state}
    as_given = _unchanged if program is None else structure_restorer(program)

    def read(node: int) -> PyTree:
        if like is None:
            arrays = saved.tree.get("opt_state")
        else:
            saved.check_matches(like)
            named = saved.arrays(like)
            arrays = array_names.map_named(lambda name, _: named[name], like)["opt_state"]
        state = saved.node(arrays, node)
        saved.verify()
        return as_given(state)

    return read


def structure_restorer(program: Program) -> Callable[[PyTree], PyTree]:
    """Returns a function that gives a state the structure in which the user's optimizer sees it."""
    layout = program.algorithm.layout
    is_own = program.algorithm.own is not None or program.settings.algorithm.is_method
    if layout is None or layout.is_identity or not is_own:
        return _unchanged
    has_local_steps = program.algorithm.sync is not None
    gossip = (
        Gossip(isolated(1)) if has_local_steps else dataclasses.replace(program.gossip, specs=None)
    )
    algorithm = dataclasses.replace(program.algorithm.inner, layout=None)
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), program.model.params)

    def as_given(state: PyTree) -> PyTree:
        like = state_shapes(algorithm(gossip), layout.show(shapes), gossip)
        if has_local_steps:
            return state._replace(inner=layout.show_state(state.inner, like))
        return layout.show_state(state, like)

    return as_given


def _unchanged(state: PyTree) -> PyTree:
    return state


def _not_held(reason: str, node: int) -> NoReturn:
    raise ConfigError(
        f"the optimizer state of node {node} {reason}; pass a workdir to fit, from which the "
        "result reads it"
    )
