"""Augmentation and standardisation against plain loops, and the geometry of crops."""

import io

import numpy as np
import pytest
from PIL import Image

from jaxdec.data.vision import images, jpeg


def test_crop_and_flip_gives_windows_of_the_padded_image():
    originals = np.random.default_rng(0).integers(1, 256, (500, 6, 5, 3), np.uint8)
    before = originals.copy()
    augmented = images.crop_and_flip(originals, np.random.default_rng(1), pad=2)
    np.testing.assert_array_equal(originals, before)
    found = []
    for original, image in zip(originals, augmented, strict=True):
        padded = np.pad(original, ((2, 2), (2, 2), (0, 0)))
        found += [
            (top, left, flip)
            for top in range(5)
            for left in range(5)
            for flip in (1, -1)
            if np.array_equal(image[:, ::flip], padded[top : top + 6, left : left + 5])
        ]
    assert len(found) == 500
    assert len(set(found)) == 50


def test_images_are_augmented_in_training_only():
    raw = np.random.default_rng(0).integers(0, 256, (8, 4, 4, 3), np.uint8)
    mean, deviation = (0.1, 0.2, 0.3), (0.5, 0.6, 0.7)
    examples = images.ImageExamples(
        raw, np.arange(8), mean, deviation, lambda x, rng: 255 - x if rng.random() < 2 else x
    )
    chosen = np.array([5, 2])
    plain, augmented = examples.take(chosen), examples.take(chosen, np.random.default_rng(0))
    for batch, pixels in ((plain, raw[chosen]), (augmented, 255 - raw[chosen])):
        expected = (pixels.astype(np.float64) / 255 - mean) / deviation
        assert batch["inputs"].dtype == np.float32
        np.testing.assert_allclose(batch["inputs"], expected, atol=1e-6)
        np.testing.assert_array_equal(batch["labels"], [5, 2])


@pytest.mark.parametrize(("height", "width"), [(300, 400), (400, 300), (224, 224)])
def test_inception_boxes_keep_to_their_area_and_aspect(height, width):
    rng = np.random.default_rng(0)
    boxes = np.array([images.inception_box(height, width, rng) for _ in range(2000)])
    left, upper, right, lower = boxes.T
    assert left.min() >= 0
    assert upper.min() >= 0
    assert right.max() <= width
    assert lower.max() <= height
    share = (right - left) * (lower - upper) / (height * width)
    aspect = (right - left) / (lower - upper)
    assert 0.08 <= share.min() < 0.1
    assert 0.8 < share.max() <= 1
    assert 3 / 4 - 1e-9 <= aspect.min() < 0.76
    assert 1.32 < aspect.max() <= 4 / 3 + 1e-9


def test_no_box_fits_a_thin_image_but_its_centre():
    assert images.inception_box(10, 1000, np.random.default_rng(0)) == (495, 0, 505, 10)


def test_evaluation_sees_the_centre_of_a_resize_to_256():
    y, x = np.mgrid[:300, :400]
    smooth = np.stack([y / 2, x / 2, (x + y) / 4], axis=-1).astype(np.uint8)
    image = Image.fromarray(smooth)
    found = images.crop_and_resize(image, images.central_box(300, 400, 224 / 256), 224)
    resized = image.resize((round(400 * 256 / 300), 256), Image.Resampling.BILINEAR)
    left = (resized.width - 224) // 2
    expected = np.asarray(resized)[16:240, left : left + 224]
    assert found.shape == (224, 224, 3)
    assert np.abs(found.astype(int) - expected).max() <= 1


@pytest.mark.parametrize("mode", ["L", "RGB", "CMYK"])
def test_all_photographs_become_rgb(mode):
    buffer = io.BytesIO()
    Image.new(mode, (20, 10)).save(buffer, "JPEG")
    assert np.asarray(images.decode(buffer.getvalue())).shape == (10, 20, 3)


def photograph(width, height, mode="RGB", **options):
    """Returns a file with noise at two scales."""
    rng = np.random.default_rng(width)
    coarse, fine = (
        Image.fromarray(rng.integers(256, size=(*shape, 3), dtype=np.uint8)).resize((width, height))
        for shape in ((6, 6), (height // 2 + 1, width // 2 + 1))
    )
    image = Image.blend(coarse, fine, 0.3).convert(mode)
    image.save(file := io.BytesIO(), **{"format": "JPEG"} | options)
    return file.getvalue()


def plain_crop(encoded, size, rng):
    image = Image.open(io.BytesIO(encoded)).convert("RGB")
    box = images.inception_box(image.height, image.width, rng)
    pixels = np.asarray(image.resize((size, size), Image.Resampling.BILINEAR, box))
    return pixels[:, ::-1] if rng.random() < 0.5 else pixels


KINDS = {
    "colour": {},
    "unsubsampled": {"subsampling": 0, "optimize": True},
    "restarts": {"restart_marker_blocks": 3, "comment": b"\xff\xc0 is no frame"},
    "grey": {"mode": "L"},
    "CMYK": {"mode": "CMYK"},
    "progressive": {"progressive": True},
    "PNG": {"format": "PNG", "mode": "RGBA"},
}


@pytest.mark.parametrize("kind", KINDS)
def test_exact_crops_keep_every_pixel_and_fast_ones_round_differently(kind):
    decibels = []
    for width, height in (200, 150), (150, 200), (130, 130), (60, 300), (300, 20), (3, 2):
        encoded = photograph(width, height, **KINDS[kind])
        for seed, size in enumerate((8, 32, 88, 112, 224) * 2):
            expected = plain_crop(encoded, size, np.random.default_rng(seed))
            exact, fast = (
                images.random_crop(encoded, size, np.random.default_rng(seed), is_fast)
                for is_fast in (False, True)
            )
            np.testing.assert_array_equal(exact, expected, strict=True)
            error = np.mean((fast - expected.astype(float)) ** 2)
            decibels.append(10 * np.log10(255**2 / max(error, 1e-9)))
    assert np.median(decibels) >= 50
    assert min(decibels) >= 45


def test_a_jpeg_is_decoded_only_down_to_the_rows_that_are_needed():
    encoded = photograph(64, 200)
    whole = np.asarray(images.decode(encoded))
    for rows in range(1, 40):
        upper = np.asarray(images.decode(jpeg.upper_part(encoded, rows)))
        assert len(upper) < 50
        np.testing.assert_array_equal(upper[:rows], whole[:rows])


@pytest.mark.parametrize("kind", ["PNG", "TIFF", "PPM"])
def test_sixteen_bits_are_scaled_to_eight(kind):
    levels = np.arange(256).reshape(16, 16)
    Image.fromarray((levels * 256 + 99).astype(np.uint16)).save(file := io.BytesIO(), kind)
    np.testing.assert_array_equal(np.asarray(images.decode(file.getvalue()))[..., 0], levels)


@pytest.mark.parametrize("dtype", [np.int32, np.float32])
def test_pixels_of_an_unknown_range_are_refused(dtype):
    Image.fromarray(np.ones((2, 2), dtype)).save(file := io.BytesIO(), "TIFF")
    with pytest.raises(ValueError, match="their range is unknown"):
        images.check(file.getvalue())
