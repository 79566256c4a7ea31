"""The class that cut test batches for a node's devices before `InOrder` did."""

import dataclasses
import operator
from collections.abc import Iterable, Iterator

import jax

from jaxdec._typing import PyTree
from jaxdec.training.evaluation.eval_batches import row_count


@dataclasses.dataclass(frozen=True)
class Shardable:
    """Iterates over `batches`, and splits those that cannot be sharded evenly over the devices.

    `rows` is the largest batch size, and `shards` is the number of devices. If the size of a batch
    is not divisible by `shards`, every device would have to hold the whole batch. Such a batch is
    cut into pieces, so that no device ever holds more than `rows / shards` examples.
    """

    batches: Iterable[PyTree]
    rows: int
    shards: int

    def __iter__(self) -> Iterator[PyTree]:
        for batch in self.batches:
            count = row_count(batch)
            size = self.rows // self.shards if count % self.shards else count
            for first in range(0, count, size):
                yield jax.tree.map(operator.itemgetter(slice(first, first + size)), batch)
