"""Examples from which a device makes the batches itself, given indices and random draws."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.dataset import Batch, in_whole
from jaxdec.data.indexed import ArraySource
from jaxdec.data.text.tokens import Windows
from jaxdec.data.vision import images

Put = Callable[[PyTree], PyTree]


class Resident(NamedTuple):
    """A split in the form that a device keeps.

    Attributes:
      arrays: What the device holds.
      take: Returns the bits of `Examples.take`, from the joined `arrays` and integers [...,
        examples, 1 + draws]. Those are each example's index and the results of `draw`.
      draw: Returns the random integers [examples, draws] that augment some examples, if any.
      check: Raises a `ConfigError` if a device cannot hold the values. It reads all of them.
      join: Returns the device's copy of `arrays`, given a function that copies host arrays.
    """

    arrays: PyTree
    take: Callable[[PyTree, jax.Array], Batch]
    draw: Callable[[int, np.random.Generator], np.ndarray] | None = None
    check: Callable[[], None] = lambda: None
    join: Callable[[PyTree, Put], PyTree] = lambda arrays, put: put(arrays)

    @property
    def tables(self) -> list[Batch]:
        """The `arrays` if they are a user's, whose rows are the examples as they are."""
        return self.arrays if self.take is _take_rows else []

    @property
    def gains_on_cpu(self) -> bool:
        """Whether XLA makes the batches faster than NumPy, which crops and copies as fast."""
        return self.take is _take_images and self.draw is None


def as_resident(examples: Any) -> Resident | None:
    """Returns the split of which `examples` may be a subset, or None if only a host can read it."""
    source, _ = in_whole(examples, np.zeros(0, int))
    if type(source) is ArraySource:
        return of_tables([source])
    if type(source) is Windows and all(x.dtype.isnative for x in source.pieces):
        return Resident(source.pieces, _take_tokens, join=lambda x, put: jnp.concatenate(put(x)))
    if not isinstance(source, images.ImageExamples):
        return None
    arrays = source.images, source.groups, source.factor, source.offset
    if source.augment is None:
        return Resident(arrays, _take_images)
    is_known = source.augment is images.crop_and_flip
    return Resident(arrays, _take_images, images.draw_crops) if is_known else None


def of_tables(sources: Sequence[ArraySource]) -> Resident:
    """Returns the rows of several tables with the same columns, one after another."""

    def check() -> None:
        for each in sources:
            each.check_all()

    return Resident([each.tree for each in sources], _take_rows, check=check, join=_join_tables)


def _join_tables(tables: list[Batch], put: Put) -> Batch:
    # The device would compile a concatenation for each of thousands of nodes.
    return put(jax.tree.map(lambda *x: np.concatenate(x), *tables) if tables[1:] else tables[0])


def _take_rows(arrays: PyTree, draws: jax.Array) -> PyTree:
    return jax.tree.map(lambda x: x.at[draws[..., 0]].get(mode="promise_in_bounds"), arrays)


def _take_tokens(windows: jax.Array, draws: jax.Array) -> Batch:
    tokens = _take_rows(windows, draws).astype(jnp.int32)
    return {"inputs": tokens[..., :-1], "labels": tokens[..., 1:]}


def _take_images(arrays: PyTree, draws: jax.Array) -> Batch:
    *columns, factor, offset = arrays
    pixels, labels = _take_rows(columns, draws)
    if draws.shape[-1] > 1:
        pixels = jnp.vectorize(_crop_and_flip, signature="(h,w,c),(d)->(h,w,c)")(pixels, draws)
    factor, offset = (jnp.broadcast_to(x, pixels.shape) for x in (factor, offset))
    # NumPy rounds the product. `abs` changes no value, but prevents a fused multiply-add.
    inputs = jnp.abs(pixels.astype(jnp.float32) * factor) - offset
    return {"inputs": inputs, "labels": labels}


def _crop_and_flip(image_HxWxC: jax.Array, draws: jax.Array) -> jax.Array:
    _, top, left, is_mirrored = draws
    padded = jnp.pad(image_HxWxC, [(images.PAD, images.PAD)] * 2 + [(0, 0)])
    crop = jax.lax.dynamic_slice(padded, (top, left, jnp.zeros_like(top)), image_HxWxC.shape)
    return jnp.where(is_mirrored, crop[:, ::-1], crop)
