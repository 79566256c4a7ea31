"""Stores a user's image so that it decodes as it looks: upright, opaque, and with its contrast."""

import io

import numpy as np
from etils import epy

from jaxdec.data.vision import images

with epy.lazy_imports():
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
_PNG_DEPTH = 24  # The position of the bits per channel in a PNG file. The colour type follows.
_PNG_WIDE_COLOUR = b"\x10\x02", b"\x10\x06"  # RGB and RGBA


def used_bits(encoded: bytes, image: "Image.Image") -> int:
    """Returns the bits that the brightest pixel of a 16-bit image needs, or 0 for other images.

    `image` is the opened file `encoded`.
    """
    pixels = _wide_pixels(encoded, image)
    return 0 if pixels is None else int(pixels[..., :3].max()).bit_length()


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


def _wide_pixels(encoded: bytes, image: "Image.Image") -> np.ndarray | None:
    """Returns [height, width, channels] if the image has 16 bits per channel."""
    if images.has_wide_grey(image):
        return np.asarray(image)[..., np.newaxis]
    if image.format != "PNG" or not encoded.startswith(_PNG_WIDE_COLOUR, _PNG_DEPTH):
        return None
    # Pillow keeps only the high byte of a colour, so the other byte order gives the low one.
    low = Image.open(io.BytesIO(encoded))
    low.tile = [tile._replace(args=f"{low.mode};16L") for tile in low.tile]
    return np.asarray(image, np.uint16) << 8 | np.asarray(low)


def _narrowed(encoded: bytes, image: "Image.Image", bits: int) -> "Image.Image":
    """Converts a 16-bit image to 8 bits, unless decoding would do the same."""
    key = image.info.get("transparency")  # The one colour that is transparent.
    if (bits == 16 and key is None) or (pixels := _wide_pixels(encoded, image)) is None:
        return image
    colours, alpha = pixels[..., :3], pixels[..., 3:] >> 8
    if key is not None:
        alpha = 255 * (colours != key).any(-1, keepdims=True)
    narrow = np.dstack([colours >> (bits - 8), alpha]).astype(np.uint8)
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
