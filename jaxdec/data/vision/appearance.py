"""Stores a user's image so that it decodes as it looks: upright, opaque, and with its contrast."""

import io
import re
import sys
from typing import Any

import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec.data.vision import images

with lazy_imports():
    from PIL import ExifTags, Image

BACKGROUND = 128  # The grey behind transparent pixels. Black and white both show on it.
# Pillow's transposition for each EXIF orientation. Its own function fails on other, odd tags.
_TURNS = {
    2: "FLIP_LEFT_RIGHT",
    3: "ROTATE_180",
    4: "FLIP_TOP_BOTTOM",
    5: "TRANSPOSE",
    6: "ROTATE_270",
    7: "TRANSVERSE",
    8: "ROTATE_90",
}
_WIDE_COLOUR = re.compile(r"(RGB[AXa]?|LA|[RGBA]);16[BLN]")  # Pillow's names of such pixel layouts.
_OTHER_ORDER = {"B": "L", "L": "B", "N": "B" if sys.byteorder == "little" else "L"}
_WHITE_IS_ZERO = 0  # A value of TIFF's PhotometricInterpretation.


def used_bits(encoded: bytes, image: "Image.Image") -> int:
    """Returns the bits that the brightest pixel of a 16-bit image needs, or 0 for other images.

    `image` is the opened file `encoded`.
    """
    if (pixels := _wide_pixels(encoded, image)) is None:
        return 0
    return max(1, int(pixels[..., :3].max()).bit_length())


def as_shown(encoded: bytes, bits: int = 16) -> bytes:
    """Returns an image as it is, or a new file if `images.decode` would change its appearance.

    Of 16-bit pixels, the highest 8 of the lowest `bits` are kept.
    """
    original = Image.open(io.BytesIO(encoded))
    image = _flattened(_narrowed(encoded, original, bits))
    is_photograph = image is original
    # Pillow turns a TIFF while decoding it.
    if original.format != "TIFF" and (turn := _TURNS.get(orientation(original))):
        image = images.converted(image, "RGB").transpose(Image.Transpose[turn])
    if image is original:
        return encoded
    image.info.clear()
    image.save(file := io.BytesIO(), "JPEG" if is_photograph else "PNG", quality=95)
    return file.getvalue()


def orientation(image: "Image.Image") -> int:
    """Returns the EXIF orientation that a camera has noted, which is 1 for an upright image."""
    try:
        return int(image.getexif().get(ExifTags.Base.Orientation, 1))
    except Exception:  # Pillow raises many types for damaged EXIF, which viewers ignore.
        return 1


def _wide_pixels(encoded: bytes, image: "Image.Image", bits: int = 16) -> np.ndarray | None:
    """Returns [height, width, channels] if the image has 16 bits per channel.

    Raises:
      ValueError: Fewer than 16 `bits` are used, and Pillow cannot read the low byte of a colour.
    """
    if images.has_wide_grey(image):
        return np.asarray(image)[..., np.newaxis]
    if image.format not in ("PNG", "PPM", "TIFF"):
        return None
    again: Any = Image.open(io.BytesIO(encoded))  # Decoding has removed the tiles of `image`.
    codec, _, offset, _ = again.tile[0]
    if codec == "ppm" and again.tile[0].args == ("RGB", 2**16 - 1):
        values = np.frombuffer(encoded, ">u2", 3 * image.width * image.height, offset)
        return values.reshape(image.height, image.width, 3)
    if not _WIDE_COLOUR.fullmatch(layout := _arguments(again.tile[0])[0]):
        return None
    # Pillow keeps only the high byte of a colour, so the other byte order gives the low one. That
    # fails if it chooses the order itself, as for compressed planes, or divides by the opacity.
    high = np.asarray(image, np.uint16) << 8
    has_planes = codec == "libtiff" and again.tag_v2.get(ExifTags.Base.PlanarConfiguration) == 2
    if has_planes or layout.startswith(("LA", "RGBa")):
        if bits < 16:
            raise ValueError(
                f"the images use {bits} of 16 bits, but Pillow reads only the highest 8 of this "
                "one, so it must be saved as plain RGB or grey"
            )
        return high
    again.tile = list(map(_in_other_order, again.tile))
    return high | np.asarray(again)


def _arguments(tile: Any) -> tuple[Any, ...]:
    """Returns the layout of a tile's pixels, followed by any other arguments of its decoder."""
    return tile.args if isinstance(tile.args, tuple) else (tile.args,)


def _in_other_order(tile: Any) -> Any:
    layout, *others = _arguments(tile)
    swapped = layout[:-1] + _OTHER_ORDER[layout[-1]]
    return tile._replace(args=(swapped, *others) if others else swapped)


def _narrowed(encoded: bytes, image: "Image.Image", bits: int) -> "Image.Image":
    """Converts a 16-bit image to 8 bits, unless decoding would do the same."""
    key = image.info.get("transparency")  # The one colour that is transparent.
    # Pillow inverts such a TIFF only if it has at most 8 bits.
    meaning = getattr(image, "tag_v2", {}).get(ExifTags.Base.PhotometricInterpretation)
    is_negative = meaning == _WHITE_IS_ZERO
    is_usual = bits == 16 and key is None and not is_negative
    if is_usual or (pixels := _wide_pixels(encoded, image, bits)) is None:
        return image
    colours, alpha = pixels[..., :3], pixels[..., 3:] >> 8
    if key is not None:
        alpha = 255 * (colours != key).any(-1, keepdims=True)
    levels = colours >> (bits - 8)
    narrow = np.dstack([255 - levels if is_negative else levels, alpha]).astype(np.uint8)
    return Image.fromarray(narrow[..., 0] if narrow.shape[-1] == 1 else narrow)


def _flattened(image: "Image.Image") -> "Image.Image":
    """Lays an image on `BACKGROUND`, unless it is opaque."""
    if not image.has_transparency_data:
        return image
    layer = image.convert("RGBA")
    if np.asarray(layer.getchannel("A")).min() == 255:
        return image
    flat = Image.new("RGB", layer.size, (BACKGROUND,) * 3)
    flat.paste(layer, mask=layer)
    return flat
