"""Reads single nodes of a run that is still training, for callbacks."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError, setting
from jaxdec.loop.results import optimizer_states
from jaxdec.models.adapters.base import is_key
from jaxdec.models.sharding import shard_locally
from jaxdec.run.program import Program
from jaxdec.workdir.state import TrainState


class RunningNodes:
    """The `callbacks.NodeReader` of `state`. It needs no other process."""

    def __init__(self, program: Program, state: TrainState):
        self._program, self._state, self.held = program, state, program.own_nodes

    def model(self, node: int) -> Any:
        program = self._program
        arrays = self._copy(self._state.evaluated, node)
        return program.model.bind(
            *shard_locally(arrays, program.model_shards), program.model.frozen
        )

    def optimizer_state(self, node: int) -> PyTree:
        return self._as_given(self._copy(self._state.opt_state, node))

    @functools.cached_property
    def _as_given(self) -> Callable[[PyTree], PyTree]:
        return optimizer_states.structure_restorer(self._program)

    def _copy(self, tree: PyTree, node: int) -> PyTree:
        count = self._program.settings.nodes
        if not -count <= node < count:
            raise IndexError(f"node {node} does not exist; the run has {count} nodes")
        if node % count not in self.held:
            raise ConfigError(
                f"a callback asked for node {node}, which another process trains; read only the "
                f"nodes in progress.nodes, here {self.held}"
            )
        row = node % count if self._program.processes.node is None else 0
        return jax.tree.map(lambda x: _row(x, row), tree)


def _row(x: Any, row: int) -> Any:
    """Copies `x[row]` to the host, from the shards that this process holds."""
    if is_key(x):
        return jax.random.wrap_key_data(_row(jax.random.key_data(x), row), dtype=x.dtype)
    if isinstance(x, np.ndarray):
        return np.array(x[row])
    found, is_filled = np.empty(x.shape[1:], x.dtype), np.zeros(x.shape[1:], bool)
    for shard in x.addressable_shards:
        if row in (rows := range(len(x))[shard.index[0]]):
            found[shard.index[1:]] = shard.data[rows.index(row)]
            is_filled[shard.index[1:]] = True
    if not is_filled.all():
        raise ConfigError(
            f"a callback asked for node {row}, which {setting('mesh.model')} shards over several "
            "processes; use progress.model, or read the node from the result"
        )
    return found
