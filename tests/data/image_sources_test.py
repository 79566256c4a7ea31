"""ImageNet and CIFAR-10 from the files that people have, and ImageNet in its real shape."""

import io
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tarfile
import venv
from unittest import mock

import numpy as np
import pytest
from PIL import Image
from tensorflow_datasets.core.hashing import Hasher

import jaxdec
from experiments.cost import decoding as stand_in
from jaxdec import data
from jaxdec.config import serialization
from jaxdec.data.vision import (
    cifar10,
    class_folders,
    folder_datasets,
    imagenet,
    imagenet_files,
    images,
    record_writer,
    records,
)
from jaxdec.run import reading
from jaxdec.run.tasks.builtin import make_task
from jaxdec.tools import data as command
from tests import ROOT
from tests.support import runs

SYNSETS = ["n01751748", "n09193705", "n02105855"]  # Of the first three validation images.
LABELS = [0, 2, 1]


def tar(files, mode="w"):
    with tarfile.open(fileobj=(content := io.BytesIO()), mode=mode) as archive:
        for name, x in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(x)
            archive.addfile(member, io.BytesIO(x))
    return content.getvalue()


def python(program, *arguments, limit="-Sn 1024", executable=sys.executable):
    words = ["bash", "-c", f'ulimit {limit} && exec "$@"', "-", executable, "-c", program]
    return subprocess.run(
        [*words, *arguments], capture_output=True, text=True, cwd=ROOT, timeout=runs.HANGS
    )


def stored(name, data_dir, split):
    found = records.Records(name, name, data_dir, split)
    return found.take(range(len(found)))


@pytest.fixture
def folders(tmp_path):
    """An image's grey level is 100 times its label. As in ImageNet, not all are JPEGs in RGB."""
    source = tmp_path / "folders"
    kinds = [("RGB", "JPEG"), ("L", "JPEG"), ("CMYK", "JPEG"), ("RGBA", "PNG")]
    for number, (synset, label) in enumerate(zip(SYNSETS, LABELS, strict=True), 1):
        image = Image.new("RGB", (40, 30), (100 * label,) * 3)
        for split in ("train", "val"):
            (source / split / synset).mkdir(parents=True)
        image.save(source / "val" / synset / f"ILSVRC2012_val_{number:08}.JPEG")
        for i, (mode, kind) in enumerate(kinds):
            image.convert(mode).save(source / "train" / synset / f"{synset}_{i}.JPEG", kind)
        (source / "train" / synset / "._hidden.JPEG").touch()
    return source


@pytest.fixture
def archives(folders, tmp_path):
    def packed(pattern):
        return tar({path.name: path.read_bytes() for path in folders.glob(pattern)})

    (source := tmp_path / "archives").mkdir()
    classes = {f"{synset}.tar": packed(f"train/{synset}/n*") for synset in SYNSETS}
    (source / "ILSVRC2012_img_train.tar").write_bytes(tar(classes))
    (source / "ILSVRC2012_img_val.tar").write_bytes(packed("val/*/*"))
    return source


def test_folders_and_archives_give_the_same_images_and_labels(folders, archives, tmp_path, capsys):
    imagenet.prepare(tmp_path / "a", folders)
    imagenet.prepare(tmp_path / "b", archives)
    assert "3 classes instead of 1,000" in capsys.readouterr().err
    for split in ("train", "validation"):
        assert stored(imagenet.NAME, tmp_path / "a", split) == stored(
            imagenet.NAME, tmp_path / "b", split
        )
    for name in "ab":
        found = imagenet.load(tmp_path / name)
        for examples, count in ((found.train, 12), (found.test, 3)):
            batch = examples.pixels.take(np.arange(count))
            np.testing.assert_allclose(
                batch["inputs"].mean((1, 2, 3)), 100 * batch["labels"], atol=2
            )
    for path in (tmp_path / "a").rglob("*.json"):  # A workdir recognizes its data by these.
        assert path.read_text() == (tmp_path / "b" / path.relative_to(tmp_path / "a")).read_text()
    assert "tensorflow" not in sys.modules


def test_only_other_images_are_refused_after_a_preparation(folders, archives, tmp_path):
    command.prepare(imagenet.NAME, tmp_path, folders)
    command.prepare(imagenet.NAME, tmp_path, archives)
    next(folders.glob("train/*/n*")).unlink()
    with pytest.raises(data.DataError, match="was prepared from other images"):
        command.prepare(imagenet.NAME, tmp_path, folders)
    shutil.rmtree(folders / "train")
    command.prepare(imagenet.NAME, tmp_path, folders)
    assert len(imagenet.load(tmp_path).train) == 12


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (
            lambda x: [
                path.rename(x / "val" / f"a{path.name}") for path in list(x.glob("val/*/*"))
            ],
            "have no classes; move each to val/CLASS/, or put ILSVRC2012_img_val.tar beside",
        ),
        (lambda x: shutil.rmtree(x / "train"), "has no train images"),
        (lambda x: shutil.rmtree(x / "train" / SYNSETS[0]), "classes without training images"),
        (lambda x: (x / "train" / SYNSETS[0] / "a.jpg").touch(), "a.jpg cannot be read"),
        (
            lambda x: (x / "ILSVRC2012_img_val.tar").write_bytes(tar({"a": bytes(9000)})[:5000]),
            "truncated or corrupt",
        ),
    ],
)
def test_a_bad_source_names_the_remedy_and_leaves_nothing(spoil, message, folders, tmp_path):
    spoil(folders)
    with pytest.raises(data.DataError, match=message):
        imagenet.prepare(tmp_path / "data", folders)
    assert not list(tmp_path.glob("data/*/*/"))


@pytest.mark.parametrize(
    ("root", "flat", "move"),
    [("ILSVRC/Data/CLS-LOC", 3, shutil.move), (".", 1, shutil.move), (".", 2, shutil.copy)],
)
def test_validation_images_need_not_be_sorted(root, flat, move, folders, tmp_path):
    imagenet.prepare(tmp_path / "sorted", folders)
    copy = shutil.copytree(folders, tmp_path / "copy" / root)
    for path in sorted(copy.glob("val/*/*"))[:flat]:
        move(path, copy / "val")
    imagenet.prepare(tmp_path / "flat", tmp_path / "copy")
    found, expected = (
        stored(imagenet.NAME, tmp_path / name, "validation") for name in ("flat", "sorted")
    )
    assert found == expected


def test_a_subset_of_the_classes_gets_its_validation_images(folders, tmp_path, capsys):
    for path in list(folders.glob("val/*/*")):
        shutil.move(path, folders / "val")
    (folders / "val" / "stray.jpg").touch()
    shutil.rmtree(folders / "train" / SYNSETS[1])
    imagenet.prepare(tmp_path, folders)
    assert sorted(imagenet.load(tmp_path).test.groups) == [0, 1]
    warnings = capsys.readouterr().err
    assert all(x in warnings for x in ("stray.jpg", "1 validation images", "--config.epochs=90"))


def test_one_pass_names_all_unreadable_images_and_the_next_checks_only_those(folders, tmp_path):
    padded, *bad = sorted(folders.glob("train/*/n*"))[:6]
    padded.write_bytes(padded.read_bytes() + b"after the end")
    contents = {path: path.read_bytes() for path in bad}
    for path, content in contents.items():
        path.write_bytes(content[:-30])
    bad[-1].unlink()
    bad[-1].symlink_to("nowhere")
    with pytest.raises(data.DataError, match=f"{bad[0].name}.* and 2 more"):
        imagenet.prepare(tmp_path, folders)
    notes = folder_datasets.notes_of(imagenet.NAME, tmp_path)
    assert (notes / "unreadable.txt").read_text().split() == list(map(str, bad))
    for path, content in contents.items():
        path.write_bytes(content)
    with mock.patch.object(Image, "open", wraps=Image.open) as opened:
        class_folders.check(imagenet_files.find(folders), notes)
    assert {call.args[0].getvalue() for call in opened.call_args_list} == set(contents.values())
    imagenet.prepare(tmp_path, folders)
    assert len(imagenet.load(tmp_path).train.take(np.arange(12))["inputs"]) == 12
    assert not notes.exists()


def test_other_suffixes_and_subfolders_are_read_and_other_files_are_named(
    folders, tmp_path, capsys
):
    own = folders / "train" / SYNSETS[1]
    (own / "more").mkdir()
    (own / "more" / "up").symlink_to(own)
    (own / "boxes.txt").touch()
    names = {"a.webp", "b.BMP", "c.tif", "more/a.jpg"}
    for name in names:
        Image.new("RGB", (9, 9)).save(own / name)
    imagenet.prepare(tmp_path, folders)
    assert f"are left out: {SYNSETS[1]}/boxes.txt\n" in capsys.readouterr().err
    labels = {x["file_name"].decode(): x["label"] for x in stored(imagenet.NAME, tmp_path, "train")}
    assert (len(labels), {labels[name] for name in names}) == (16, {LABELS[1]})


def test_an_undecodable_image_is_named(folders, tmp_path):
    path = folders / "train" / SYNSETS[0] / f"{SYNSETS[0]}_0.JPEG"
    content = bytearray(path.read_bytes())
    content[content.index(b"\xff\xc4") + 5] = 0xF0  # The header and the end stay whole.
    path.write_bytes(content)
    with pytest.raises(data.DataError, match=f"{path.name} cannot be read"):
        imagenet.prepare(tmp_path, folders)
    # As an earlier version or TFDS prepares it.
    with mock.patch.object(images, "check", return_value=Image.new("L", (1, 1))):
        imagenet.prepare(tmp_path, folders)
    for rng in None, np.random.default_rng(0):
        with pytest.raises(data.DataError, match=f"the image {path.name} cannot be decoded"):
            imagenet.load(tmp_path).train.take(np.arange(12), rng)


@pytest.fixture
def shrunk(folders, tmp_path):
    """The same images, in the folders "plain" and "shrunk"."""
    noise = np.random.default_rng(0).integers(256, size=(90, 120, 3), dtype=np.uint8)
    for split in "train", "val":
        Image.fromarray(noise).save(folders / split / SYNSETS[0] / "large.png")
    imagenet.prepare(tmp_path / "plain", folders)
    flags = f"--source={folders}", f"--data_dir={tmp_path / 'shrunk'}", "--max_side=60"
    assert command.main(["prepare", imagenet.NAME, *flags]) == 0
    return tmp_path / "plain", tmp_path / "shrunk"


def test_max_side_encodes_only_the_training_images_anew(shrunk):
    np.testing.assert_equal(*(stored(imagenet.NAME, x, "validation") for x in shrunk))
    Image.new("RGB", (1, 1)).save(sample := io.BytesIO(), "JPEG", quality=90)
    for old, new in zip(*(stored(imagenet.NAME, x, "train") for x in shrunk), strict=True):
        before, after = (Image.open(io.BytesIO(x.pop("image"))) for x in (old, new))
        assert old == new
        assert after.size == {(40, 30): (40, 30), (120, 90): (60, 45)}[before.size]
        assert after.quantization == Image.open(sample).quantization
        assert np.mean(after) == pytest.approx(np.mean(before.convert("RGB")), abs=2)


def test_the_dataset_records_max_side(shrunk, folders, capsys):
    configs = [{"data": {"name": imagenet.NAME, "data_dir": x}} for x in shrunk]
    before = serialization.digests(configs[1])
    assert before != serialization.digests(configs[0])
    assert folder_datasets.SHRUNK in [x.name for x in serialization.files(configs[1])["data.name"]]
    command.prepare(imagenet.NAME, shrunk[1], folders, max_side=60)
    command.prepare(imagenet.NAME, shrunk[1], folders)
    assert "was prepared with --max_side=60" in capsys.readouterr().err
    assert serialization.digests(configs[1]) == before
    for folder in shrunk:
        with pytest.raises(data.DataError, match=r"--max_side=50: .* another --data_dir"):
            command.prepare(imagenet.NAME, folder, folders, max_side=50)
    slow, fast = (imagenet.load(x).with_validation(0.2).train for x in shrunk)
    assert "--max_side=500" in reading.remedy(slow)
    assert "--max_side" not in reading.remedy(fast) + reading.remedy(None)


@pytest.mark.skipif(not images.has_fast_resizer(), reason="cykooz.resizer is not installed")
def test_only_that_dataset_gets_the_fast_resizer_and_says_if_it_is_missing(shrunk, monkeypatch):
    splits = [imagenet.load(x, crop=32).train.pixels for x in shrunk]

    def crops():
        return [x.take(np.arange(13), np.random.default_rng(0))["inputs"] for x in splits]

    with_resizer = crops()
    assert "Pillow" not in splits[1].report
    monkeypatch.setattr(images, "has_fast_resizer", lambda: False)
    assert list(map(np.array_equal, with_resizer, crops())) == [True, False]
    assert ["cykooz.resizer" in imagenet.load(x).train.report for x in shrunk] == [False, True]


KILLED = """
import os, pathlib, sys
from jaxdec.data.vision import imagenet

def kill(event, arguments):
    is_writing = event == "open" and any(pathlib.Path(sys.argv[1]).rglob("incomplete.*"))
    if is_writing and str(arguments[0]).endswith(sys.argv[3]):
        os.kill(os.getpid(), 9)

sys.addaudithook(kill)
imagenet.prepare(*map(pathlib.Path, sys.argv[1:3]), max_side=20)
"""


@pytest.mark.slow
@pytest.mark.weekly("validation.npy")
@pytest.mark.parametrize("at", ["val_00000002.JPEG", "validation.npy"])
def test_a_killed_preparation_does_not_pass_for_finished(at, folders, tmp_path):
    assert python(KILLED, tmp_path, folders, at).returncode == -signal.SIGKILL
    assert imagenet.splits(tmp_path) is None
    with pytest.raises(data.DataError, match="is not prepared"):
        imagenet.load(tmp_path)
    command.prepare(imagenet.NAME, tmp_path, folders)
    assert sorted(imagenet.load(tmp_path).train.groups) == sorted(4 * LABELS)
    assert os.listdir(tmp_path / records.OURS / imagenet.NAME) == ["5.1.0"]


LIMITED = """
import gc, resource, sys, jaxdec
print(len(jaxdec.data.load("imagenet2012", sys.argv[1]).train))
gc.collect()
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
jaxdec.data.load("imagenet2012", sys.argv[1])
"""


@pytest.mark.slow
def test_shards_may_exceed_the_soft_limit_and_the_hard_one_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(record_writer, "SHARD_EXAMPLES", 1)
    stand_in.write(tmp_path, 70)
    done = python(LIMITED, tmp_path, limit="-Sn 64")
    assert done.stdout == "70\n"
    assert done.stderr.endswith("raise the hard limit of open files (ulimit -Hn)\n")


@pytest.fixture(scope="module")
def real_shape(tmp_path_factory):
    folder = tmp_path_factory.mktemp("imagenet")
    with mock.patch.object(record_writer, "SHARD_EXAMPLES", 1):
        stand_in.write(folder, 1024)
    assert len(list(folder.rglob("*.array_record*"))) == 1088
    assert len(set(np.load(folder / imagenet.LABELS / "train.npy"))) == 1000
    return folder


SHALLOW = """
import sys
from jaxdec import cli
from jaxdec.models import resnet
resnet.STAGES[50] = (1,)
sys.exit(cli.main())
"""


@pytest.mark.slow
@pytest.mark.weekly(reason="CI exceeds a smaller limit of open files, and trains on synthetic data")
@pytest.mark.parametrize(
    "recipe", ["imagenet_decentlam", "imagenet_accumulated_adam", "adpsgd_imagenet"]
)
def test_a_recipe_trains_on_1088_shards_with_1024_open_files(recipe, real_shape, tmp_path):
    fields = "nodes=4 batch_size=16 steps=2 schedule.warmup_steps=0 model.width=2 data.workers=1"
    fields += " eval_every=2 eval_batch=16" + " topology.local=1" * recipe.endswith("adam")
    flags = [f"--config.{x}" for x in (*fields.split(), f"data.data_dir={real_shape}")]
    done = python(SHALLOW, "train", f"--config={recipe}", f"--workdir={tmp_path}", *flags)
    assert done.returncode == 0, done.stderr
    summary = runs.summary(tmp_path)
    assert summary["steps"] == 2
    assert summary["eval/accuracy"] <= summary["eval/top5_accuracy"]


def test_imagenet_is_evaluated_by_top5_accuracy_too():
    config = jaxdec.default_config()
    config.data.name = imagenet.NAME
    loss = make_task(config, data.outline(imagenet.NAME), lazy=True).loss
    logits = np.random.default_rng(0).normal(size=(9, 1000)).astype(np.float32)
    labels = np.argsort(-logits).diagonal().astype(np.int32)  # Row i's label has rank i.
    labels[-1] = -1
    _, metrics = loss(lambda x: x, {"inputs": logits, "labels": labels}, None, False)
    assert metrics == {"accuracy": 1 / 8, "top5_accuracy": 5 / 8, "weight": 8}


def cifar_archive(path, seed=0):
    """Writes the version that `path` names, and returns images [24, 32, 32, 3] and labels."""
    rng = np.random.default_rng(seed)
    images = rng.integers(256, size=(6, 4, 32, 32, 3), dtype=np.uint8)
    labels = rng.integers(10, size=(6, 4), dtype=np.uint8)
    names = [*(f"data_batch_{i}" for i in range(1, 6)), "test_batch"]
    files = {"cifar-10-batches-bin/batches.meta.txt": "\n".join("abcdefghij").encode()}
    for name, x, y in zip(names, images, labels, strict=True):
        planes = np.hstack([x[..., colour].reshape(4, -1) for colour in range(3)])
        if "binary" in path.name:
            files[f"cifar-10-batches-bin/{name}.bin"] = np.c_[y, planes].tobytes()
        else:
            batch = {b"data": planes, b"labels": y.tolist()}
            files[f"cifar-10-batches-py/{name}"] = pickle.dumps(batch, protocol=3)
    path.write_bytes(tar(files, "w:gz"))
    return images.reshape(24, 32, 32, 3), labels.ravel()


@pytest.mark.parametrize("version", ["python", "binary"])
def test_cifar10_is_what_its_archive_holds(version, tmp_path):
    images, labels = cifar_archive(path := tmp_path / f"cifar-10-{version}.tar.gz")
    for _ in range(2):
        command.prepare("cifar10", tmp_path, path)
    found = cifar10.load(tmp_path)
    for split, first, count in (("train", 0, 20), ("test", 20, 4)):
        order = first + np.array(sorted(range(count), key=Hasher(split).hash_key))
        batch = getattr(found, split).take(np.arange(count))
        pixels = (batch["inputs"] * cifar10.DEVIATION + cifar10.MEAN) * 255
        np.testing.assert_array_equal(pixels.round(), images[order])
        np.testing.assert_array_equal(batch["labels"], labels[order])
    cifar_archive(path, seed=1)
    with pytest.raises(data.DataError, match="was prepared from other images"):
        command.prepare("cifar10", tmp_path, path)
    path.write_bytes(path.read_bytes()[:-4])
    with pytest.raises(data.DataError, match="not a complete archive"):
        command.prepare("cifar10", tmp_path / "other", path)


def test_tfds_does_not_take_our_datasets_for_its_own(folders, tmp_path):
    import tensorflow_datasets as tfds

    cifar_archive(archive := tmp_path / "cifar-10-binary.tar.gz")
    for name, source in (("cifar10", archive), (imagenet.NAME, folders)):
        command.prepare(name, tmp_path / "data", source)
        assert not tfds.builder(name, data_dir=tmp_path / "data").is_prepared()
        found = serialization.files({"data": {"name": name, "data_dir": tmp_path / "data"}})
        assert "dataset_info.json" in {path.name for path in found["data.name"]}


WITH_TENSORFLOW = """
import pathlib, sys, tensorflow
from tensorflow_datasets.core.utils import gcs_utils
from jaxdec.data.vision import records
assert gcs_utils._is_gcs_disabled, "TFDS would contact Cloud Storage"
records.prepare("imagenet2012", *map(pathlib.Path, sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.weekly(reason="it installs TensorFlow from pip's index")
def test_a_new_installation_of_the_extra_tf_prepares_the_same_records(archives, tmp_path):
    venv.create(tmp_path / "venv", symlinks=True)
    executable = tmp_path / "venv" / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", executable, "install", "--no-compile"]
    subprocess.run([*pip, f"{ROOT}[tf]"], check=True)
    done = python(WITH_TENSORFLOW, tmp_path / "theirs", archives, executable=executable)
    shutil.rmtree(tmp_path / "venv")
    assert done.returncode == 0, done.stderr
    imagenet.prepare(tmp_path / "ours", archives)
    for split in ("train", "validation"):
        ours, theirs = (stored(imagenet.NAME, tmp_path / x, split) for x in ("ours", "theirs"))
        present = sorted({x["label"] for x in theirs})
        assert ours == [x | {"label": present.index(x["label"])} for x in theirs]
