"""Image examples: decoding, augmentation and standardisation, in NumPy and Pillow."""

import contextlib
import functools
import importlib.util
import io
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec.data.dataset import Batch, IndexableSplit
from jaxdec.data.vision import jpeg
from jaxdec.errors import DataError

with lazy_imports():
    import cykooz_resizer
    from PIL import Image

Augment = Callable[[np.ndarray, np.random.Generator], np.ndarray]
Box = tuple[float, float, float, float]  # left, upper, right, lower

PAD = 4  # A training image is shifted by at most this many pixels.
QUALITY = 90  # of the JPEGs that `shrunk` encodes


def standardize(
    images: np.ndarray, mean: Sequence[float], deviation: Sequence[float]
) -> np.ndarray:
    """Converts uint8 [..., channels] to float32, as (x / 255 − mean) / deviation per channel.

    >>> standardize(np.array([[0], [255]], np.uint8), mean=[0.5], deviation=[0.25]).tolist()
    [[-2.0], [2.0]]
    """
    factor, offset = _factor_and_offset(mean, deviation)
    standardized = images * factor
    standardized -= offset  # in place, to avoid a copy
    return standardized


def _factor_and_offset(
    mean: Sequence[float], deviation: Sequence[float]
) -> tuple[np.ndarray, np.ndarray]:
    scale = 1 / np.asarray(deviation, np.float32)
    return scale / 255, np.asarray(mean, np.float32) * scale


def preprocessing(
    mean: Sequence[float], deviation: Sequence[float], white: int = 255
) -> dict[str, Any]:
    """Describes that a pixel x becomes (x / white − mean) / deviation."""
    return {"white": white, "mean": list(mean), "deviation": list(deviation)}


def draw_crops(count: int, rng: np.random.Generator, pad: int = PAD) -> np.ndarray:
    """Returns [count, 3]: the top and left edge of each crop, and whether it is mirrored."""
    return np.column_stack([*rng.integers(0, 2 * pad + 1, (2, count)), rng.integers(0, 2, count)])


def crop_and_flip(images: np.ndarray, rng: np.random.Generator, pad: int = PAD) -> np.ndarray:
    """Applies a random crop with zero padding and a random horizontal flip to each image.

    Args:
      images: [examples, height, width, channels].
      rng: the random generator.
      pad: the padding on each side, in pixels. The crop has the original size.
    """
    count, height, width, _ = images.shape
    padded = np.pad(images, ((0, 0), (pad, pad), (pad, pad), (0, 0)))
    crops = np.lib.stride_tricks.sliding_window_view(padded, (height, width), axis=(1, 2))
    top, left, is_mirrored = draw_crops(count, rng, pad).T
    chosen = np.moveaxis(crops[np.arange(count), top, left], 1, -1)
    mirrored = np.flatnonzero(is_mirrored)
    chosen[mirrored] = chosen[mirrored, :, ::-1]
    return chosen


class ImageExamples(IndexableSplit):
    """In-memory uint8 images that are standardized on demand.

    Non-IID partitioning splits the examples by their labels.

    Args:
      images: uint8 [examples, height, width, channels].
      labels: int [examples].
      mean: the per-channel mean of the pixel values, scaled to [0, 1].
      deviation: the per-channel standard deviation, on the same scale.
      augment: an optional augmentation of the uint8 images, used in training.

    >>> examples = ImageExamples(np.zeros((3, 2, 2, 1), np.uint8), np.arange(3), [0.5], [0.5])
    >>> examples.take(np.array([0, 2]))["inputs"][:, 0, 0, 0].tolist()
    [-1.0, -1.0]
    """

    def __init__(
        self,
        images: np.ndarray,
        labels: np.ndarray,
        mean: Sequence[float],
        deviation: Sequence[float],
        augment: Augment | None = None,
    ):
        self.images, self.augment = images, augment
        self._mean, self._deviation = mean, deviation
        self.groups = labels.astype(np.int32)
        # `standardize` turns a pixel x into x · factor − offset.
        self.factor, self.offset = _factor_and_offset(mean, deviation)

    def __len__(self) -> int:
        return len(self.groups)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        images = self.images[indices]
        if rng is not None and self.augment is not None:
            images = self.augment(images, rng)
        return {
            "inputs": standardize(images, self._mean, self._deviation),
            "labels": self.groups[indices],
        }


def decode(encoded: bytes, mode: str = "RGB") -> "Image.Image":
    """Decodes an image file to 8 bits per channel, in one of Pillow's modes."""
    return converted(Image.open(io.BytesIO(encoded)), mode)


def check(encoded: bytes) -> "Image.Image":
    """Raises what `decode` would, in less time. Returns the image, which may be scaled down."""
    image = Image.open(io.BytesIO(encoded))
    image.draft(None, (1, 1))
    converted(image, "RGB")
    return image


def has_wide_grey(image: "Image.Image") -> bool:
    """Returns whether an image is grey, with 16 bits. Pillow widens those of a PGM file to 32."""
    return image.mode.startswith("I;16") or (image.mode, image.format) == ("I", "PPM")


def converted(image: "Image.Image", mode: str) -> "Image.Image":
    """Like `decode`, for an image that has been opened."""
    image.load()
    if has_wide_grey(image):  # `convert` would clip such values at 255.
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    elif image.mode in ("I", "F"):
        raise ValueError("its pixels are signed or have 32 bits, so their range is unknown")
    return image if image.mode == mode else image.convert(mode)  # `convert` always copies.


def decoding_errors() -> tuple[type[Exception], ...]:
    """Returns the errors that a bad file causes in `decode`."""
    return OSError, SyntaxError, ValueError, Image.DecompressionBombError


def reason(error: Exception) -> str:
    """Describes one of the `decoding_errors`."""
    return "its format is unknown" if type(error) is Image.UnidentifiedImageError else str(error)


@contextlib.contextmanager
def name_image_in_errors(image: str) -> Iterator[None]:
    """Turns an error of decoding into a `DataError` that names the image."""
    try:
        yield
    except decoding_errors() as error:
        raise DataError(
            f"the image {image} cannot be decoded ({reason(error)}); replace or delete it in the "
            "source, and prepare the dataset in another --data_dir"
        ) from error


def shrunk(encoded: bytes, max_side: int) -> bytes:
    """Encodes an image anew, as a JPEG whose longer side has at most `max_side` pixels."""
    image = decode(encoded)
    if min(image.size) * max_side < max(image.size):  # `thumbnail` would leave no pixel.
        size = (max_side, 1) if image.width > image.height else (1, max_side)
        image = image.resize(size, Image.Resampling.LANCZOS)
    image.thumbnail((max_side, max_side), Image.Resampling.LANCZOS, reducing_gap=None)
    image.save(file := io.BytesIO(), "JPEG", quality=QUALITY)
    return file.getvalue()


def sides(encoded: bytes) -> tuple[int, int]:
    """Returns the height and width of an image, without decoding it."""
    width, height = jpeg.size(encoded) or Image.open(io.BytesIO(encoded)).size
    return height, width


def crop_and_resize(image: "Image.Image", box: Box, size: int) -> np.ndarray:
    """Crops an image to `box` and resizes it to uint8 [size, size, 3]."""
    return np.asarray(image.resize((size, size), Image.Resampling.BILINEAR, box=box))


def random_crop(encoded: bytes, size: int, rng: np.random.Generator, is_fast: bool) -> np.ndarray:
    """Returns an `inception_box` of an image file as uint8 [size, size, 3], mirrored half the time.

    The pixels are those of `crop_and_resize`. With `is_fast`, they may be rounded differently.
    """
    height, width = sides(encoded)
    box = left, upper, right, lower = inception_box(height, width, rng)
    is_fast = is_fast and has_fast_resizer()
    # Pillow resizes a tall image vertically first, so it would round a part of it differently.
    if is_fast or height <= width:
        reach = max(1, (lower - upper) / size)  # of the filter, beyond the box
        encoded = jpeg.upper_part(encoded, math.ceil(lower + reach))
    image = decode(encoded)
    if is_fast:
        options = cykooz_resizer.ResizeOptions(
            cykooz_resizer.ResizeAlg.convolution(cykooz_resizer.FilterType.bilinear),
            crop_box=cykooz_resizer.CropBox(left, upper, right - left, lower - upper),
        )
        resized = Image.new("RGB", (size, size), None)
        cykooz_resizer.Resizer().resize_pil(image, resized, options)
    else:
        resized = image.resize((size, size), Image.Resampling.BILINEAR, box=box)
    if rng.random() < 0.5:  # NumPy is slow to copy a mirrored view.
        resized = resized.transpose(Image.Transpose.FLIP_LEFT_RIGHT)
    return np.asarray(resized)


@functools.cache
def has_fast_resizer() -> bool:
    """Returns whether cykooz.resizer is installed. It has no wheel for Linux on Arm."""
    return importlib.util.find_spec("cykooz_resizer") is not None


def inception_box(height: int, width: int, rng: np.random.Generator) -> Box:
    """Samples a crop with 8% to 100% of the area and an aspect ratio between 3/4 and 4/3.

    Falls back to a centre crop if ten samples do not fit (Szegedy et al., arXiv 1409.4842).
    """
    for _ in range(10):
        area = height * width * rng.uniform(0.08, 1.0)
        aspect = np.exp(rng.uniform(np.log(3 / 4), np.log(4 / 3)))
        w, h = np.sqrt(area * aspect), np.sqrt(area / aspect)
        if w <= width and h <= height:
            left, upper = rng.uniform(0, width - w), rng.uniform(0, height - h)
            return left, upper, left + w, upper + h
    return central_box(height, width, 1.0)


def central_box(height: int, width: int, share: float) -> Box:
    """Returns a centred square whose side is the fraction `share` of the image's shorter side.

    The result is (left, top, right, bottom), in pixels.

    >>> central_box(200, 100, share=0.5)
    (25.0, 75.0, 75.0, 125.0)
    """
    side = min(height, width) * share
    left, upper = (width - side) / 2, (height - side) / 2
    return left, upper, left + side, upper + side
