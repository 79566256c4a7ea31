"""Each file below a source is read once or named as left out, also behind links."""

import json
import os

import pytest

from jaxdec import data
from jaxdec.contrib.finetuning.chats.record_forms import Forms
from jaxdec.data import record_files, record_readers
from jaxdec.data.text import stdlib
from jaxdec.data.vision import class_folders
from jaxdec.files import folders
from tests.support import photos


def make(root, files, **links):
    for name in files.split():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name * 200)
    for name, target in links.items():
        (root / name).symlink_to(root / target)


def found(root, *entries):
    splits = record_files.find([root / x for x in entries])[:3]
    return [" ".join(str(x.relative_to(root)) for x in each) for each in splits]


def test_a_walk_follows_links_and_ends_in_circles(tmp_path):
    links = {"c/b": "b", "b/back": "c", "c/up": ".", "c/broken": "none", "c/self": "c/self"}
    make(tmp_path, "c/a c/.git/x b/x beside", **links)
    assert list(folders.walk(tmp_path / "c")) == ["a", "b/x", "broken", "self", "up"]


def test_linked_parts_of_a_corpus_are_read_once_and_the_rest_is_named(tmp_path):
    links = {"c/books": "disk", "c/more": "disk", "c/validation": "held", "c/gone": "none"}
    make(tmp_path, "c/a.txt c/wiki_00 disk/b.txt held/v.txt", **links)
    os.link(tmp_path / "c/a.txt", tmp_path / "c/z.txt")
    train, test, skipped = found(tmp_path, "c")
    assert (train, test) == ("c/a.txt c/books/b.txt", "c/validation/v.txt")
    assert skipped == "c/more/b.txt c/z.txt c/gone c/wiki_00"


def test_a_pattern_reads_any_suffix_and_names_the_folders_that_it_matches(tmp_path):
    make(tmp_path, "c/wiki_00 c/a/wiki_01 c/b/wiki_02")
    assert found(tmp_path, "c/*", "c/a/*") == ["c/wiki_00 c/a/wiki_01", "", "c/b"]
    with pytest.raises(data.DataError, match=r"such as .*wiki_00, name them or give a pattern"):
        found(tmp_path, "c")


@pytest.mark.parametrize(
    "link", [{"val": "train"}, {"val/b.txt": "train/a.txt"}, {"train/b.txt": "test/t.txt"}]
)
def test_a_file_in_two_splits_is_refused(link, tmp_path):
    make(tmp_path, "train/a.txt test/t.txt validation/v.txt" + " val/v.txt" * ("val" not in link))
    make(tmp_path, "", **link)
    with pytest.raises(data.DataError, match=r"same file, .* both training data and held-out"):
        found(tmp_path, ".")


@pytest.mark.parametrize("suffix", ["py", "txt"])
def test_a_corpus_of_bytes_has_each_linked_file_once(suffix, tmp_path, capsys):
    names = [f"disk/{i:02}.{suffix}" for i in range(30)]
    make(tmp_path, " ".join([*names, "c/notes.md"]), **{"c/a": "disk", "c/b": "disk"})
    stdlib.prepare(tmp_path / "out", tmp_path / "c")
    stored = b"".join(x.read_bytes() for x in tmp_path.glob("out/*/*.bin"))
    assert sorted(stored) == sorted("".join(names).encode() * 200)
    assert f"b/09.{suffix} and 21 more" in capsys.readouterr().err


def test_linked_images_are_read_once_and_the_rest_is_named(tmp_path, capsys):
    photos.write(tmp_path / "s/train", 2, classes=("a", "b"))
    photos.write(tmp_path / "disk", 1, classes=("a", "b"))
    links = {"s/val": "disk", "s/train/a/z.jpg": "s/train/a/0.jpg", "s/train/c": "none"}
    make(tmp_path, "s/labels.csv s/stray.jpg s/train/0.jpg", **links)
    splits = class_folders.find(tmp_path / "s")
    assert [len(each) for each in splits.values()] == [4, 2]
    named = [line.partition("left out: ")[2] for line in capsys.readouterr().err.splitlines()]
    assert named == ["labels.csv, stray.jpg", "c", "0.jpg", str(tmp_path / "s/train/a/z.jpg")]


@pytest.mark.parametrize(
    ("link", "target", "other"),
    [("val", "train", "validation image"), ("train/c", "train/a", "train image of the class 'c'")],
)
def test_an_image_in_two_splits_or_classes_is_refused(link, target, other, tmp_path):
    photos.write(tmp_path / "train", 2, classes=("a", "b"))
    make(tmp_path, "", **{link: target})
    with pytest.raises(data.DataError, match=f"both a train image of the class 'a' and a {other}"):
        class_folders.find(tmp_path)


@pytest.mark.parametrize(
    ("whole", "is_wrapper"),
    [
        ({"text": "own", "links": [{"text": "a"}]}, False),
        ({"prompt": "own", "completion": "own", "sources": [{"text": "a"}]}, False),
        ({"prompt": "own", "completion": [{"text": "a"}]}, False),
        ({"version": 1, "data": [{"text": "a"}]}, True),
        ({"conversations": [{"text": "a"}]}, True),
    ],
)
def test_only_an_object_that_is_no_record_is_unwrapped(whole, is_wrapper, tmp_path):
    (path := tmp_path / "a.json").write_text(json.dumps(whole))
    records = record_readers.read(path, Forms(None, has_template=False).is_record)
    assert [x.fields for x in records] == [{"text": "a"} if is_wrapper else whole]
