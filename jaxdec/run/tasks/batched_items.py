"""Explains a loss that fails because the items of a dataset are batches, not examples."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from jaxdec.data.dataset import Batch, abstract_batch
from jaxdec.data.indexed import Indexed
from jaxdec.data.normalize import format_shapes, leading_sizes
from jaxdec.errors import ConfigError
from jaxdec.run.tasks.objective import Objective


@contextlib.contextmanager
def explain_batched_items(
    name: str, source: Any, trace: Callable[[Batch], object]
) -> Iterator[None]:
    """Replaces an error in the block if `trace` accepts an item of `source` as a whole batch."""
    try:
        yield
    except Exception as error:  # The user's loss may raise anything.
        if not isinstance(source, Indexed):
            raise
        item = jax.tree.map(lambda x: x[0], source.take(np.zeros(1, int)))
        rows, *others = leading_sizes(item)
        if not rows or others or not _accepts(trace, abstract_batch(item, rows)):
            raise
        indices = "range(len(data))"
        if not name.startswith("test"):
            indices = f"itertools.cycle({indices})"
        reason = " ".join(str(error).split())
        raise ConfigError(
            f"each item of {name} is read as one example, {format_shapes(item)}, but the loss "
            f"fails on a stack of them ({reason}); if the items are batches, pass (data[i] for i "
            f"in {indices}); if they are examples, apply the loss to each with jax.vmap, and "
            "return the mean"
        ) from error


def _accepts(trace: Callable[[Batch], object], batch: Batch) -> bool:
    try:
        trace(batch)
    except Exception:
        return False
    return True


def check_test(name: str, source: Any, found: Objective, train_batch: Batch) -> None:
    """Traces the evaluation of a dataset whose items have other axes than those of training."""

    def trace(batch: Batch) -> None:
        arrays = found.pure.params, found.pure.statistics, found.pure.frozen
        jax.eval_shape(functools.partial(found, train=False), *arrays, batch, jax.random.key(0))

    if isinstance(source, Indexed):
        batch = abstract_batch(source.take(np.zeros(1, int)), rows=2)
        if jax.tree.map(np.ndim, batch) != jax.tree.map(np.ndim, train_batch):
            with explain_batched_items(name, source, trace):
                trace(batch)
