"""A user's own images, in folders that are named after their classes."""

import contextlib
import io
import json
import os
import re
import shutil
import struct
import unicodedata
import zlib
from unittest import mock

import numpy as np
import optax
import pytest
import safetensors
from flax import nnx
from PIL import ExifTags, Image, ImageOps

import jaxdec
from jaxdec import data
from jaxdec.config import factories, serialization
from jaxdec.data import synthetic
from jaxdec.data.vision import appearance, folder_datasets, images, records, source_contents
from jaxdec.errors import ConfigError
from jaxdec.tools import data as command
from jaxdec.tools import sweep
from tests import ROOT
from tests.support import runs
from tests.support.photos import CLASSES, write


def prepare(source, name="photos", **options):
    command.prepare(name, source.with_name(f"{source.name} data"), source, **options)
    return source.with_name(f"{source.name} data")


def names(data_dir, split):
    stored = records.Records("photos", "photos", data_dir, split)
    return sorted((x["label"], x["file_name"]) for x in stored.take(range(len(stored))))


def assert_labelled(split):
    batch = split.pixels.take(np.arange(len(split)), np.random.default_rng(0))
    np.testing.assert_allclose(batch["inputs"].mean((1, 2, 3)), 100 * batch["labels"], atol=2)


@pytest.mark.parametrize("name", ["photos", "My fötos-2 [a]", "cats_vs_dogs"])
@pytest.mark.parametrize("splits", [("trainset", "valset"), ("Training_Set", "Test_Set")])
def test_images_of_any_size_mode_and_format_get_their_classes(name, splits, tmp_path):
    for split, count in zip(splits, (5, 2), strict=True):
        write(tmp_path / "source" / split, count)
    found = data.load(name, data_dir := prepare(tmp_path / "source", name), crop=8)
    assert (found.classes, len(found.train), len(found.test)) == (3, 15, 6)
    assert_labelled(found.train)
    assert_labelled(found.test)
    with synthetic.replace_datasets(True):
        random = data.load(name, data_dir, crop=8)
    for each in found, random, data.outline(name, data_dir, crop=8):
        shapes = {x.pixels.take(np.arange(1))["inputs"].shape for x in (each.train, each.test)}
        assert (each.is_cropped, {*shapes, (1, *each.input_shape)}) == (True, {(1, 8, 8, 3)})
    assert data.load(name, data_dir).input_shape == (224, 224, 3)
    assert name in list(command.dataset_table(data_dir).columns[0].cells)


def test_a_fixed_share_of_each_class_is_held_out(tmp_path, capsys):
    flat = prepare(write(tmp_path / "flat", 20))
    assert "a fixed random 10% of each class is held out" in capsys.readouterr().out
    write(tmp_path / "nested" / "train", 20)
    shutil.copytree(tmp_path / "flat" / "bus", tmp_path / "nested" / "test")  # It has no labels.
    held_out = names(flat, "validation")
    assert held_out == names(prepare(tmp_path / "nested"), "validation")
    assert [label for label, _ in held_out] == [0, 0, 1, 1, 2, 2]
    assert len({*held_out, *names(flat, "train")}) == len(names(flat, "train")) + 6 == 60


def test_any_name_of_a_class_or_file_works(tmp_path):
    classes = " a", " a ", "café\n"
    train = write(tmp_path / "source" / "train", classes=classes)
    write(train.with_name("val"), classes=[unicodedata.normalize("NFD", x) for x in classes])
    (train / " a" / "0.jpg").rename(train / " a" / os.fsdecode(b"\xff.jpg"))
    write(train.with_name("__MACOSX"))
    found = data.load("photos", data_dir := prepare(train.parent), crop=4)
    assert (len(found.train), len(found.test)) == (6, 6)
    assert_labelled(found.test)
    note = records.newest("photos", data_dir) / folder_datasets.CLASSES
    assert json.loads(note.read_text())["classes"] == list(classes)


def test_small_images_of_one_size_are_neither_cropped_nor_flipped(tmp_path):
    found = data.load("photos", data_dir := prepare(write(tmp_path / "small", size=(7, 9))))
    assert (found.input_shape, found.train.report) == (
        (9, 7, 3),
        "3 classes, with data.augment=False",
    )
    assert data.load("photos", data_dir, crop=4).test[:1]["inputs"].shape == (1, 4, 4, 3)
    large = data.load("photos", prepare(write(tmp_path / "large", size=(300, 9))))
    assert large.train.report == "3 classes, with data.augment=True and data.crop=224"


@pytest.mark.parametrize("options", [{}, {"max_side": 16}])
def test_a_photograph_is_turned_as_its_camera_noted(options, tmp_path):
    source = write(tmp_path / "source")
    upright = Image.linear_gradient("L").resize((32, 32))  # It is dark at the top.
    (exif := Image.Exif())[ExifTags.Base.Orientation] = 6
    for path in list((source / "bus").iterdir()):
        upright.transpose(Image.Transpose.ROTATE_90).save(path, "JPEG", exif=exif)
    found = data.load("photos", prepare(source, **options), crop=8)
    for split in found.train, found.test:
        (image,) = split.pixels[split.groups == 0]["inputs"]
        assert image[0].max() < 64 < 192 < image[-1].min()


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda x: (write(x) / "car" / "a.jpg").write_text("?"), "car/a.jpg cannot be read"),
        (lambda x: write(x / "images"), "has 1 class folders .* put the images in FOLDER/CLASS/"),
        (lambda x: write(x, classes=("train", "test")), "has 0 class folders"),
        (lambda x: write(x, count=1), "one image per class"),
        (lambda x: write(x / "val"), "has the folders val, which could be classes or splits"),
        (lambda x: [write(x / y) for y in CLASSES], "train, bus, car, which could be .*; if they"),
        (lambda x: [write(x / y) for y in ("bullet train", "test tube")], "classes or splits"),
        (lambda x: [write(x / y) for y in ("train", "val", "more")], "classes or splits"),
        (lambda x: (write(x / "train"), write(x, classes=["val"])), "val have no classes"),
        (lambda x: (write(x / "train"), write(x / "val", classes=["Bus"])), r"\('Bus'\); give"),
    ],
)
def test_a_bad_folder_names_its_cause_and_leaves_no_dataset(spoil, message, tmp_path):
    spoil(tmp_path / "source")
    with pytest.raises(data.DataError, match=message):
        prepare(tmp_path / "source")
    assert records.newest("photos", tmp_path / "source data") is None


def shown(image, format="PNG", **options):
    image.save(file := io.BytesIO(), format, **options)
    return np.asarray(images.decode(appearance.as_shown(file.getvalue())))


def test_black_and_white_drawings_show_on_a_transparent_background():
    pixels = np.uint8([[[0, 255], [255, 255], [0, 0], [255, 0], [0, 128]]])
    for mode in "LA", "RGBA":
        assert shown(Image.fromarray(pixels).convert(mode))[0, :, 1].tolist() == [
            0,
            255,
            128,
            128,
            64,
        ]
    grey = Image.fromarray(np.uint8([[0, 255, 7]]))
    for image, key in (grey, 7), (grey.convert("P"), 7), (grey.convert("RGB"), (7, 7, 7)):
        assert shown(image, transparency=key)[0, :, 0].tolist() == [0, 255, 128]
    wide = Image.fromarray(np.uint16([[0, 65535, 7]]))
    assert shown(wide, transparency=7)[0, :, 0].tolist() == [0, 255, 128]


@pytest.mark.filterwarnings("ignore:.*(EXIF|Metadata|Truncated)")
@pytest.mark.parametrize("format", ["JPEG", "PNG", "WEBP"])
def test_odd_exif_tags_do_no_harm(format):
    tags = struct.pack("<HHI4s", 274, 3, 1, b"\6") + struct.pack("<HHI4s", 282, 2, 3, b"72")
    mistyped = b"Exif\0\0II*\0\x08\0\0\0\2\0" + tags + bytes(4)
    image = Image.new("RGB", (6, 4))
    assert shown(image, format, exif=mistyped).shape == (6, 4, 3)
    for damaged in mistyped[:20], b"Exif\0\0nonsense":
        assert shown(image, format, exif=damaged).shape == (4, 6, 3)


@pytest.mark.parametrize("format", ["PNG", "TIFF"])
def test_each_orientation_is_pillows(format):
    image = Image.fromarray(np.uint8(40 * np.arange(6).reshape(2, 3)).repeat(8, 0).repeat(8, 1))
    for (exif := Image.Exif())[ExifTags.Base.Orientation] in range(10):
        image.save(file := io.BytesIO(), format, exif=exif)
        expected = ImageOps.exif_transpose(Image.open(file)).convert("RGB")
        np.testing.assert_allclose(shown(image, format, exif=exif), expected, atol=2)


def wide_png(pixels):
    """Encodes uint16 [height, width, 3], which Pillow cannot."""
    header = struct.pack(">2I5B", pixels.shape[1], pixels.shape[0], 16, 2, 0, 0, 0)
    lines = zlib.compress(b"".join(b"\0" + row.astype(">u2").tobytes() for row in pixels))
    chunks = b"IHDR" + header, b"IDAT" + lines, b"IEND"
    framed = (struct.pack(">I", len(x) - 4) + x + struct.pack(">I", zlib.crc32(x)) for x in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


def test_12_bits_in_16_keep_their_levels_and_relative_brightness(tmp_path):
    ramp = 16 * np.arange(256, dtype=np.uint16).reshape(16, 16)
    for name in "bright", "dim":
        (tmp_path / "source" / name).mkdir(parents=True)
    for i in range(2):
        Image.fromarray(ramp).save(tmp_path / f"source/bright/{i}.png")
        (tmp_path / f"source/dim/{i}.png").write_bytes(wide_png(np.dstack([ramp // 2] * 3)))
    found = data.load("photos", prepare(tmp_path / "source")).train
    for image, label in zip(found.images, found.groups, strict=True):
        np.testing.assert_array_equal(image, np.dstack([ramp // (16, 32)[label]] * 3))


def wide_tiff(pixels, order="<", photometric=2, *, is_planar=False, is_compressed=False):
    """Encodes uint16 [height, width, channels], with one strip for each plane."""
    height, width, channels = pixels.shape
    planes = np.moveaxis(pixels, -1, 0) if is_planar else [pixels]
    strips = [x.astype(f"{order}u2").tobytes() for x in planes]
    strips = list(map(zlib.compress, strips)) if is_compressed else strips
    sizes = list(map(len, strips))
    tags = {256: [width], 257: [height], 258: [16] * channels, 259: [8 if is_compressed else 1]}
    tags |= {262: [photometric], 273: 8 + np.cumsum([0, *sizes[:-1]]), 277: [channels]}
    tags |= {278: [height], 279: sizes, 284: [1 + is_planar]}
    body, entries = b"".join(strips), b""
    for tag, values in tags.items():
        packed = struct.pack(f"{order}{len(values)}I", *values)
        if len(values) > 1:
            body, packed = body + packed, struct.pack(f"{order}I", 8 + len(body))
        entries += struct.pack(f"{order}HHI", tag, 4, len(values)) + packed
    head = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HI", 42, 8 + len(body))
    return head + body + struct.pack(f"{order}H", len(tags)) + entries + bytes(4)


def with_its_bits(encoded):
    bits = appearance.used_bits(encoded, images.check(encoded))
    return np.asarray(images.decode(appearance.as_shown(encoded, bits)))


@pytest.mark.parametrize("bits", [12, 16])
@pytest.mark.parametrize("order", "<>")
@pytest.mark.parametrize("is_compressed", [False, True])
def test_wide_tiffs_keep_their_levels(bits, order, is_compressed):
    pixels = np.random.default_rng(0).integers(2**bits, size=(4, 5, 3))
    expected = pixels // 2 ** (bits - 8)

    def levels(*args, **options):
        return with_its_bits(wide_tiff(*args, is_compressed=is_compressed, **options))

    np.testing.assert_array_equal(levels(pixels, order), expected)
    np.testing.assert_array_equal(levels(pixels[..., :1], order, 1)[..., 0], expected[..., 0])
    np.testing.assert_array_equal(levels(pixels[..., :1], order, 0)[..., 0], 255 - expected[..., 0])
    if is_compressed and bits < 16:
        with pytest.raises(ValueError, match="Pillow reads only the highest 8"):
            levels(pixels, order, is_planar=True)
    else:
        np.testing.assert_array_equal(levels(pixels, order, is_planar=True), expected)


def test_a_ppm_file_with_12_bits_in_16_keeps_its_levels():
    pixels = np.random.default_rng(0).integers(2**12, size=(4, 5, 3))
    encoded = b"P6 5 4 65535\n" + pixels.astype(">u2").tobytes()
    np.testing.assert_array_equal(with_its_bits(encoded), pixels // 16)


@pytest.mark.parametrize("size", [(2000, 2), (2, 2000)])
def test_a_thin_image_can_be_shrunk(size, tmp_path):
    found = data.load("photos", prepare(write(tmp_path / "a", size=size), max_side=64), crop=4)
    assert_labelled(found.train)


def test_validation_images_choose_and_test_images_are_reported(tmp_path):
    for split, count in ("train", 4), ("val", 1), ("test", 2):
        write(tmp_path / "source" / split, count)
    config = jaxdec.default_config()
    config.update(nodes=2, batch_size=4, steps=2, lift="simulate", eval_nodes=False)
    config.data.update(name="photos", data_dir=str(prepare(tmp_path / "source")), crop=4)
    config.model.hidden, config.model.name = (), "mlp"
    [row] = sweep.sweep([({"tune_on": "eval/accuracy"}, config)], tmp_path / "sweep")
    model = jaxdec.load(tmp_path / "sweep" / row["workdir"]).model
    found = data.load("photos", config.data.data_dir, crop=4)
    for name, split, count in ("eval", found.test, 6), ("eval/validation", found.validation, 3):
        batch = split.take(np.arange(count))
        losses = optax.softmax_cross_entropy_with_integer_labels(
            model(batch["inputs"]), batch["labels"]
        )
        assert (len(split), row[f"{name}/loss"]) == (
            count,
            pytest.approx(float(losses.mean()), 1e-4),
        )
    assert found.with_validation(0.5).test_sets.keys() == {""}


def test_test_images_of_other_classes_are_kept_but_not_scored(tmp_path):
    for split, count in ("train", 3), ("val", 1):
        write(tmp_path / "source" / split, count)
    write(tmp_path / "source" / "test", classes=("car", "unknown"))
    (tmp_path / "source" / "annotations").mkdir()
    data_dir = prepare(tmp_path / "source")
    assert [label for label, _ in names(data_dir, "test")] == [-1, -1, 1, 1]
    assert len(data.load("photos", data_dir, crop=4).test) == 3


@pytest.mark.parametrize("has_checksums", [True, False])
def test_other_content_of_the_same_size_is_noticed(has_checksums, tmp_path):
    source = write(tmp_path / "source")
    Image.new("RGB", (9, 9), "black").save(path := source / "bus" / "a.bmp")
    config = {"data": {"name": "photos", "data_dir": prepare(source)}}
    before, status = serialization.digests(config), path.stat()
    note = records.newest("photos", config["data"]["data_dir"]) / source_contents.FILE
    for colour, outcome in (
        ("black", contextlib.nullcontext()),
        ("white", pytest.raises(data.DataError, match="from other images")),
    ):
        if not has_checksums:
            note.unlink()
        Image.new("RGB", (9, 9), colour).save(path)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
        with outcome:
            prepare(source)
    shutil.rmtree(config["data"]["data_dir"])
    prepare(source)
    assert serialization.digests(config) != before


def test_only_the_recorded_source_may_be_unreadable(tmp_path, capsys):
    data_dir = prepare(source := write(tmp_path / "source"))
    shutil.rmtree(source)
    command.prepare("photos", data_dir, data_dir / ".." / "source")
    assert "prepared earlier is kept" in capsys.readouterr().err
    for other in tmp_path / "suorce", data_dir:
        with pytest.raises(data.DataError, match=f"was prepared from --source={source}$"):
            command.prepare("photos", data_dir, other)


@pytest.mark.parametrize("count", [2, 3])
def test_the_slower_of_two_preparations_compares_the_result(count, tmp_path, monkeypatch):
    source, rival = write(tmp_path / "source"), write(tmp_path / "rival", count)
    write_records = folder_datasets.write

    def overtaken(*args):
        monkeypatch.undo()
        command.prepare("photos", tmp_path / "source data", rival)
        write_records(*args)

    monkeypatch.setattr(folder_datasets, "write", overtaken)
    refusal = pytest.raises(data.DataError, match="from other images")
    with contextlib.nullcontext() if count == 2 else refusal:
        prepare(source)
    assert len(names(tmp_path / "source data", "train")) == 3 * (count - 1)


def test_a_full_disk_leaves_no_dataset(tmp_path):
    from array_record.python import array_record_module

    full = RuntimeError("write() failed: No space left on device")
    with (
        mock.patch.object(array_record_module, "ArrayRecordWriter", side_effect=full),
        pytest.raises(data.DataError, match="more free space"),
    ):
        prepare(write(tmp_path / "source"))
    assert not [x for x in (tmp_path / "source data" / records.OURS).rglob("*") if x.is_file()]


def test_a_renamed_class_is_noticed(tmp_path):
    config = {"data": {"name": "photos", "data_dir": prepare(source := write(tmp_path / "a", 5))}}
    before = serialization.digests(config)
    (source / "bus").rename(source / "van")
    with pytest.raises(data.DataError, match="prepared from other images"):
        prepare(source)
    shutil.rmtree(config["data"]["data_dir"])
    prepare(source)
    assert serialization.digests(config) != before


@pytest.mark.parametrize(
    ("model", "message"),
    [("mlp", "crop=16, but imagenet2012 is evaluated at 224"), ("vgg16", "too small for vgg16")],
)
def test_a_model_that_does_not_fit_the_crops_gets_one_line(model, message):
    config = jaxdec.default_config()
    config.update(data={"name": "imagenet2012", "crop": 16}, model={"name": model})
    with pytest.raises(ConfigError, match=message):
        factories.make_model(config, data.outline("imagenet2012", crop=16), abstract=True)


@pytest.mark.slow
def test_cifar10s_recipe_trains_resumes_and_exports_what_flax_scores_alike(tmp_path):
    data_dir = prepare(write(tmp_path / "source", 20))
    fields = "data.name=photos data.crop=8 nodes=2 batch_size=8 model.width=2 eval_every=2"
    flags = [f"--config.{x}" for x in (*fields.split(), f"data.data_dir={data_dir}")]
    words = "train", "--config=cifar10", f"--workdir={tmp_path / 'run'}", "--config.steps=4", *flags
    assert runs.call(*words).returncode == 0
    uninterrupted = runs.summary(tmp_path / "run")
    (tmp_path / "run" / "summary.json").unlink()
    shutil.rmtree(tmp_path / "run" / "checkpoints" / "4")
    assert "step 2" in runs.call(*words).stdout
    assert runs.call("export", str(tmp_path / "run"), str(tmp_path / "model")).returncode == 0

    manual = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/configs.md").read_text())[-1]
    exec(manual, loaders := {})
    model = loaders["load_built_in"](tmp_path / "model")
    about = json.loads((tmp_path / "model" / "jaxdec.json").read_text())
    assert (about["model"], about["class_names"]) == ("resnet20", list(CLASSES))
    jaxdec.load(tmp_path / "run").export(tmp_path / "model.safetensors")
    with safetensors.safe_open(tmp_path / "model.safetensors", "numpy") as file:
        assert json.loads(file.metadata()["jaxdec.json"]) == about
    batch, steps = data.load("photos", data_dir, crop=8).test[:], about["preprocessing"]
    greys = np.ones((6, *about["input_shape"])) * 100 * batch["labels"][:, None, None, None]
    inputs = (greys / steps["white"] - steps["mean"]) / steps["deviation"]
    np.testing.assert_allclose(inputs, batch["inputs"], atol=0.05)
    logs = np.asarray(nnx.jit(lambda model, x: nnx.log_softmax(model(x)))(model, batch["inputs"]))
    summary = runs.summary(tmp_path / "run")
    assert summary["eval/loss"] == uninterrupted["eval/loss"]
    assert summary["eval/loss"] == pytest.approx(-logs[np.arange(6), batch["labels"]].mean(), 1e-4)
