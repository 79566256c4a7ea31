"""The batches of one peer: parts of the data that all peers share, or of its private data."""

import functools
import sys
from collections.abc import Callable

import jax

from jaxdec import data
from jaxdec.data import prefetch, sources
from jaxdec.data.dataset import NodeBatches, StepsPlan
from jaxdec.errors import ConfigError, setting
from jaxdec.run.run_data import RunData

_ENDLESS = sys.maxsize // 2**20  # A peer may take any number of steps.


def batches_of(run_data: RunData, start: int) -> Callable[[int, int], data.Batch]:
    """Returns a function from a node and a step of the simulated run to a batch with one node.

    With private data, the function ignores its arguments, and returns this peer's next batch.
    `start` is the run's step in the peer's own checkpoint.
    """
    if run_data.dataset.train is not None:
        of_node = functools.cache(lambda node: run_data.node_batches([node]))
        return lambda node, step: _read(of_node(node), step)
    # An iterator yields global batches. A peer uses their parts one after another.
    nodes = range(run_data.settings.nodes) if run_data.draws_in_order else run_data.own_nodes
    parts = (
        jax.tree.map(lambda x, i=i: x[i : i + 1], batch)
        for batch in sources.drawn(run_data.node_batches(nodes, _ENDLESS), start, run_data.budget)
        for i in range(len(nodes))
    )
    return lambda node, step: next(parts)


def examples_of(run_data: RunData) -> int:
    """Returns the size of this peer's dataset, or 0 for an iterator.

    Raises:
      ConfigError: The run's weights need the size, and it is unknown.
    """
    if run_data.dataset.train is not None:
        return len(run_data.dataset.train)
    own = run_data.dataset.source_of(run_data.own_nodes[0], run_data.settings.node_batch_size)
    if not isinstance(own, sources.Stream):
        return len(own)
    if run_data.settings.config.outer.weights == "examples":
        raise ConfigError(
            f"{setting('outer.weights')}='examples' counts each peer's examples, but train is an "
            "iterator; pass arrays or an indexable dataset, or use 'equal'"
        )
    return 0


def _read(batches: data.Batches, step: int) -> data.Batch:
    """Reads one batch, with threads where that is safe. The next one is not known in advance."""
    if type(batches) is NodeBatches:
        plan = StepsPlan([batches], step, step + 1)
        budget = prefetch.Budget(workers=0)
        if prefetch.is_parallel(plan.sources, budget):
            [batch] = prefetch.in_pieces(plan, budget)
            return batch
    return batches[step]
