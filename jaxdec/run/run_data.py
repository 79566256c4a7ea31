"""The part of a run that reads its training and test data, whether they are built in or not."""

import dataclasses
import functools
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import numpy as np

from jaxdec import data
from jaxdec.config.settings import Settings
from jaxdec.data import partition, prefetch, sources
from jaxdec.data.indexed import known_length
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.data.resident import Resident, as_resident, of_tables
from jaxdec.distributed.placement import Placement
from jaxdec.run import reading
from jaxdec.run.processes import Processes
from jaxdec.run.program import nodes_of
from jaxdec.run.shares import Shares
from jaxdec.topology.labels import are_positions, plain


@dataclasses.dataclass(frozen=True)
class RunData:
    """A run's dataset, and how this process reads its share of it.

    Attributes:
      settings: The run's settings.
      dataset: The training and test data.
      parts: The indices of each node's training examples.
      placement: The devices of the nodes.
      processes: The run's processes.
      shares: As in `Program`.
    """

    settings: Settings
    dataset: data.Dataset | sources.UserData
    parts: Sequence[np.ndarray]
    placement: Placement
    processes: Processes
    shares: Shares | None = None

    @property
    def own_nodes(self) -> tuple[int, ...]:
        """The nodes that this process trains."""
        return nodes_of(self.placement, self.processes)

    @property
    def labels(self) -> tuple[Hashable, ...]:
        """The names of the graph's nodes, or else the values that the data is split by.

        If there are more labels than nodes, they are dealt out in turn.
        """
        labels, values = self.settings.topology.labels or (), self.dataset.split_values
        return (plain(values) or ()) if values and are_positions(labels) else labels

    def named_sources(self) -> dict[str, Any]:
        """Returns the training data of `own_nodes` and the test sets, by names such as "train"."""
        return self.dataset.named_sources(self.own_nodes, self.settings.node_batch_size)

    def streams(self) -> list[sources.Stream]:
        """Returns the iterators among `named_sources`."""
        return [x for x in self.named_sources().values() if isinstance(x, sources.Stream)]

    def count_examples(self) -> list[int]:
        """Returns the number of training examples of each of `own_nodes`."""
        size = self.settings.node_batch_size
        return sources.sizes(self.dataset, self.parts, self.own_nodes, size)

    def steps_per_epoch(self) -> float | None:
        """Returns the steps of one pass over all training data, if this process knows its size."""
        settings, dataset = self.settings, self.dataset
        if isinstance(dataset, PairsDataset):  # Its batch size counts tokens.
            return self._sample_batches.steps_per_epoch / settings.participation
        if dataset.train is not None:
            return len(dataset.train) / settings.batch_size / settings.participation
        if not dataset.is_stream and len(self.own_nodes) < settings.nodes:
            return None
        own = [x for name, x in self.named_sources().items() if name.startswith("train")]
        lengths: list[Any] = [
            known_length(x.source)
            if isinstance(x, sources.Stream)
            else len(x) / settings.node_batch_size
            for x in own
        ]
        return None if None in lengths else float(np.mean(lengths)) / settings.participation

    @functools.cached_property
    def batch_shapes(self) -> tuple[data.Batch, ...]:
        """The arrays' shapes in each kind of batch, for one node."""
        batches = self._sample_batches
        return tuple(map(batches.abstract, range(batches.distinct_shapes)))

    @property
    def source_nodes(self) -> tuple[int, ...]:
        """The nodes whose batches this process reads. With unequal shares, they may be others."""
        return self.own_nodes if self.shares is None else self.shares.sources(self.own_nodes)

    @property
    def draws_in_order(self) -> bool:
        """Whether the training data is an iterator, which can only be read from its beginning."""
        return self.dataset.is_stream

    @property
    def has_random_access(self) -> bool:
        """Whether any training example can be read at any time, unlike those of iterators."""
        return getattr(self._sample_batches, "has_random_access", True)

    @property
    def has_shared_iid_data(self) -> bool:
        """Whether any node may take any training example."""
        return (
            self.dataset.train is not None and self.settings.config.data.partition in partition.IID
        )

    @property
    def reads_table(self) -> bool:
        """Whether the training examples are rows of arrays. See `NodeBatches.of_steps`."""
        return getattr(self._sample_batches, "is_table", False)

    @functools.cached_property
    def resident(self) -> Resident | None:
        """The training examples in the form that a device keeps, if they have one."""
        if self.dataset.train is not None:
            return as_resident(self.dataset.train)
        batches = self.node_batches(self.own_nodes) if self.reads_table else None
        return of_tables(batches.sources) if isinstance(batches, sources.OwnArrays) else None

    def batches(self, start: int = 0) -> Iterator[data.Batch]:
        """Returns the batches of `source_nodes`, beginning at step `start`."""
        return sources.drawn(self.node_batches(self.source_nodes), start, self.budget)

    @property
    def budget(self) -> prefetch.Budget:
        """What this process may use to read training batches ahead of time."""
        # With unequal shares, the rows of a batch move to other places.
        shards = self.placement.own_shards if self.shares is None else (True,)
        return reading.budget(self.settings.config.data.workers, shards)

    def node_batches(self, of_nodes: Sequence[int] | None, steps: int | None = None) -> Any:
        """Returns the training batches of the nodes `of_nodes` for the first `steps` steps.

        None selects all nodes or all steps, respectively.
        """
        return self.settings.batches(self.dataset, self.parts, of_nodes, steps)

    @functools.cached_property
    def _sample_batches(self) -> Any:
        """The batches of a single node, used to look up shapes."""
        return self.node_batches(self.own_nodes[:1])
