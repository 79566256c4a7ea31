"""Keeps the stacked state of worker threads in host memory, so that no GPU holds all of it."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.distributed.placement import Placement
from jaxdec.engines import node
from jaxdec.loop.store import Note, StartingPoint, Store
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.processes import Processes
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla.platforms import host_device


class _InTurns(Placement):
    """Runs a per-node function node by node, so the device holds one node's arrays at a time."""

    def lift(self, f: Callable[..., Any], *, in_axes: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        lifted = super().lift(f, in_axes=in_axes, **kwargs)

        def of_node(i: int, args: tuple[PyTree, ...]) -> PyTree:
            own = [
                x if axis is None else jax.tree.map(lambda stacked: stacked[i : i + 1], x)
                for x, axis in zip(args, in_axes, strict=True)
            ]
            return node.on_host(lifted(*own))

        def in_turns(*args: PyTree) -> PyTree:
            return node.concatenate_nodes([of_node(i, args) for i in range(self.n)])

        return in_turns


class _HostEvaluation(Evaluation):
    """Averages the models on the CPU, and evaluates one model at a time."""

    def __init__(self, objective: Objective, placement: Placement, *args: Any, **kwargs: Any):
        fields = {x.name: getattr(placement, x.name) for x in dataclasses.fields(placement)}
        super().__init__(objective, _InTurns(**fields), *args, **kwargs)

    def mean_model(
        self, params: PyTree, statistics: PyTree, weights: jax.Array | None = None
    ) -> tuple[PyTree, PyTree]:
        with jax.default_device(host_device()):
            mean = node.on_host(self._mean(params, statistics, weights))
        params, statistics = jax.device_put(mean)
        return params, self.recalibrate(params, statistics)

    def _consensus_distance(self, params: PyTree, statistics: PyTree, known: PyTree) -> np.ndarray:
        with jax.default_device(host_device()):
            return super()._consensus_distance(params, statistics, None)


class Threads(Processes):
    """The one process of a run whose worker threads have accelerators of their own."""

    make_evaluation = _HostEvaluation


class HostStore(Store):
    """A `Store` that creates or restores the state in host memory."""

    def start(self, note: Note) -> StartingPoint:
        with jax.default_device(host_device()):
            start = super().start(note)
        return start._replace(state=node.on_host(start.state))
