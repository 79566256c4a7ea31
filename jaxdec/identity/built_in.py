"""Describes what jaxdec's own code does in a run, so that an edit of the package is noticed.

The runs of a study share the descriptions. Only those of the graph and the first batch depend on
the seed, and none on the learning rate.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable
from typing import Any

import jax
import numpy as np
import optax

from jaxdec.data.dataset import Dataset, NodeBatches
from jaxdec.identity import descriptions, traces
from jaxdec.identity.descriptions import Description
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.topology import Topology, blocks

LOSS = "built-in loss or model"
_ROWS = 32  # The most examples that are read of the first batch.


def describe(run: Run, shapes: traces.Shapes | None, train: object) -> dict[Any, Any]:
    """Returns descriptions by their part of a record and their name.

    Args:
      run: The run.
      shapes: The shapes of the batch on which a built-in model is traced.
      train: A summary of the user's training data.
    """
    settings, program = run.settings, run.program

    def once(key: Hashable, make: Callable[[], Description]) -> Description:
        if (key := (__name__, key)) not in run.shared:
            run.shared[key] = traces.attempt(make)
        return run.shared[key]

    training = {}
    if algorithm := _method(program):
        own = algorithm.settings
        fields = own.algorithm, own.outer, own.sync, own.wire_dtype, own.gossip_momentum, own.steps
        key = repr((fields, own.config.schedule.to_dict(), algorithm.extra_args))
        found = once(key, lambda: traces.on_placeholder(algorithm, program, own.wire_dtype))
        training["built-in method"] = found | {"inputs": bool(own.gossip_momentum)}
    if settings.algorithm.gossips and settings.graphs is None:
        graph = traces.own_graph(settings)
        found = once(graph, functools.partial(_of_graph, graph))
        training["built-in graph"] = found | {"inputs": [graph.n, graph.name, settings.seed]}
    if run.data.dataset.train is not None:
        sizes = settings.nodes, settings.batch_size, settings.accumulate, settings.mesh.batch_shards
        inputs = [settings.seed, *sizes]
        key = repr((inputs, run.config.data.to_dict(), train))
        training["first batch"] = once(key, lambda: _of_first_batch(run)) | {"inputs": inputs}
    if settings.model_name is None:
        return {"training": training}
    trained, metrics = traces.describe_training(program, shapes, run.shared)
    evaluation = traces.describe_evaluation(program, None, shapes, run.shared, None)
    return {
        "training": {LOSS: trained} | training,
        "metrics": {"built-in training metrics": metrics | {"prefix": "train/"}},
        "evaluation": {"built-in evaluation": evaluation | {"prefix": "eval/"}},
    }


def _method(program: Program) -> Algorithm | None:
    """Returns the built-in parts of a run's optimizer at a learning rate of 1, if it has any."""
    users, whole = traces.optimizers(program), program.algorithm
    sync = None if "outer optimizer" in users else whole.sync
    settings = dataclasses.replace(
        whole.settings, lift="mesh", graphs=None, seed=0, schedule=whole.settings.unit_schedule
    )
    if "optimizer" not in users:
        return Algorithm(settings, layout=whole.layout, sync=sync)
    return Algorithm(settings, lambda *_, **__: optax.sgd(1), sync=sync) if sync else None


def _of_graph(graph: Topology) -> Description:
    edges = np.hstack([blocks.edges(graph, phase) for phase in graph.distinct_phases])
    phases = list(map(graph.phase, range(graph.period)))
    return descriptions.of_arrays([np.append(edges[:2].astype(int), phases), edges[2]])


def _of_first_batch(run: Run) -> Description:
    """Describes the batch of node 0, or for the user's data the positions of its examples."""
    dataset, settings = run.data.dataset, run.settings
    if type(dataset) is Dataset or settings.model_name is None:
        train: Any = dataset.train
        examples: Any = train if settings.model_name else _Positions(len(train))
        rows = min(settings.node_batch_size, _ROWS)
        batches = NodeBatches(examples, run.data.parts, rows, settings.seed, 1, [0])
    else:
        batches = run.data.node_batches([0], 1)
    return descriptions.of_arrays(jax.tree.leaves(batches[0]))


@dataclasses.dataclass(frozen=True)
class _Positions:
    """Stands in for the user's examples, which may be random, and have their own digests."""

    count: int

    def __len__(self) -> int:
        return self.count

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> np.ndarray:
        return indices
