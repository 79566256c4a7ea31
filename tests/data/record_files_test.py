"""Tables and texts are read as people save them, and a folder's splits stay apart."""

import json

import pytest

from jaxdec import data
from jaxdec.contrib.finetuning.chats.record_forms import Forms
from jaxdec.data import record_files, record_readers
from tests.support.chat_rows import examples, load
from tests.support.tiny_llama import END, chat, write_records

PAIRS = [("1,5; é", 'a "b"\nc'), ("007", "NA")]
TABLE = 'prompt|completion\n"1,5; é"|"a ""b""\nc"\n007|NA\n'
COMMAS = TABLE.replace("|", ",")


def read(path):
    forms = Forms(None, has_template=False)
    return [forms.convert(x.fields, set()) for x in record_readers.read(path, forms.is_record)]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("windows.csv", COMMAS.replace("\n", "\r\n").encode("utf-8-sig")),
        ("mac.csv", COMMAS.replace("\n", "\r").encode()),
        ("semicolons.csv", ("sep=;\n" + TABLE.replace("|", ";")).encode()),
        ("unicode.txt", TABLE.replace("|", "\t").encode("utf-16")),
        ("title.csv", ("My data, v2\n,\n" + COMMAS.replace("007", ",\n\n007") + ",,\n").encode()),
        ("spaced.csv", TABLE.replace("|", ", ").replace("prompt", "Prompt ").encode()),
        ("joined.csv", COMMAS.replace("007", "\ufeffprompt,completion\n007").encode()),
        (
            "wrapped.json",
            json.dumps({"data": [{"prompt": x, "completion": y} for x, y in PAIRS]}).encode(),
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_table_as_people_save_it(name, content, tmp_path):
    (tmp_path / name).write_bytes(content)
    assert read(tmp_path / name) == PAIRS


@pytest.mark.parametrize("name", ["a.csv", "a.tsv"])
def test_a_table_of_one_column_has_no_separator(name, tmp_path):
    (tmp_path / name).write_text('text\na\tb\n\tc; d, e\t\n"f,\t""g""\nh"\n')
    assert [text for _, text in read(tmp_path / name)] == ["a\tb", "\tc; d, e\t", 'f,\t"g"\nh']


def test_tsv_need_not_be_quoted(tmp_path):
    (tmp_path / "a.tsv").write_text('prompt\tcompletion\n"Hi", I said\t"\n')
    assert read(tmp_path / "a.tsv") == [('"Hi", I said', '"')]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('"a\tb\nc\td\n\ne"\tf\n', [('"a', "b"), ("c", "d"), ('e"', "f")]),
        ('a\t"b\r\nc\td"\r\n', [("a", '"b'), ("c", 'd"')]),
        ('a\t"b\nc"\td\n', [("a", '"b'), ('c"', "d")]),
        ('"a\tb"\n', [('"a', 'b"')]),
        ('a\t"b\nc"\n"d\te"\tf\n', [("a", "b\nc"), ("d\te", "f")]),
        ('a\t"if b:\n\tc"\n', [("a", "if b:\n\tc")]),
        ('a\t"b\nc"\nd\t"e\nf\tg"\n', [("a", "b\nc"), ("d", "e\nf\tg")]),
    ],
)
def test_quotation_marks_join_lines_only_in_tsv_that_is_quoted(text, expected, tmp_path):
    (path := tmp_path / "a.tsv").write_bytes(f"prompt\tcompletion\n{text}".encode())
    assert read(path) == expected


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (COMMAS.encode("cp1252"), "is not UTF-8 text"),
        (b"prompt,completion\na,b\nHi, you,c\n", "line 3: the row has 3 cells"),
        (b'prompt,completion\n"a,b\nc,d\n', "line 2: .* stray quotation mark"),
        (b"Frage;Antwort\na;b\n", r"\['Frage', 'Antwort'\]"),
        (b"prompt,completion,prompt\na,b,c\n", "several columns named 'prompt'"),
        (b"PK\x03\x04", "save it as CSV"),
    ],
)
def test_a_table_that_cannot_be_read_names_the_cause(content, message, tmp_path):
    (tmp_path / "a.csv").write_bytes(content)
    with pytest.raises(data.DataError, match=message):
        read(tmp_path / "a.csv")


def test_one_document_gives_training_and_test_rows(tmp_path):
    text = "".join(f"{i}\n" for i in range(100))
    (tmp_path / "book.md").write_bytes(text.replace("\n", "\r\n").encode())
    found = load(tmp_path, context=16)
    train, test = ([x for _, x in examples(split)] for split in (found.train, found.test))
    assert len(test) == 1
    assert "".join(sorted(train + test, key=(text + END).rindex)) == text[1:] + END


@pytest.mark.parametrize(
    ("train", "test", "skipped", "ignored"),
    [
        ("data/train-0.parquet", "data/test-0.parquet", "README.md dataset_infos.json", ""),
        ("train/a.csv", "valid/a.csv", "all.csv test/a.csv train/state.json", ".cache/a.json"),
        (
            "latest.jsonl",
            "latestTest.jsonl",
            "latest.jsonl.bak latest_old.jsonl notes.txt a.png wiki_00",
            "",
        ),
        ("a(1).csv b.csv", "", "b(1).csv backup/a.csv metadata.csv ~$b.csv", "__MACOSX/b.csv"),
        ("a.md training-tips.txt", "", "LICENSE.txt", ""),
        ("a/train-0.parquet b/0.parquet c/book.txt", "", "a/extra.parquet notes.txt", ""),
        ("stories-train.jsonl web.jsonl", "", "stories.jsonl", ""),
        ("a/train.csv b/train.csv", "a/val.csv b/test.csv", "a/test.csv", ""),
        ("train/test-drive.csv", "validation/train-0.csv", "", ""),
        ("wiki.train.raw", "wiki.valid.raw", "wiki.test.raw", ""),
        ("TinyStoriesV2-train.txt", "TinyStoriesV2-valid.txt", "LICENSE-MIT.txt", ""),
        ("a.txt test-pilots/1.txt the-turing-test.txt val_kilmer.txt", "", "", ""),
        ("Test.txt evaluation.md training.md", "", "", ""),
        ("backup-plan.txt license-to-kill.txt on-metadata.txt", "", "a_backup.txt", ""),
        ("citation_pairs.csv dev/a.csv unit-test-questions.csv", "", "", ""),
        ("train_large.txt", "valid_small.txt", "", ""),
        ("a.txt b.txt en_train_v2.txt", "de_valid_news.txt", "", ""),
        ("train_large/0.csv", "dev/train-0.csv", "", ""),
        ("training_web.md", "held-out.md test_in_domain.md", "", ""),
        ("emma.txt test-pilots.txt the-great-train-robbery.txt", "", "", ""),
        ("form-validation.md index.md training-loop.md", "", "", ""),
        ("game_dev/train.csv web/train.csv", "game_dev/test.csv", "", ""),
    ],
)
def test_the_files_of_a_folder(train, test, skipped, ignored, tmp_path):
    for name in f"{train} {test} {skipped} {ignored}".split():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    *splits, warning = record_files.find(tmp_path)
    found = [[str(x.relative_to(tmp_path)) for x in each] for each in splits]
    assert found == [train.split(), test.split(), skipped.split()]
    assert not warning


def touched(folder, names):
    paths = [folder / x for x in names.split()]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.touch()
    return paths


@pytest.mark.parametrize(
    ("others", "ambiguous", "use"),
    [
        ("a.jsonl b.jsonl", "chats_test.jsonl", "held out"),
        ("strength_training.jsonl", "game_dev.jsonl", "held out"),
        ("install.txt routing.txt", "form-validation.txt", "trained on"),
        ("part1.txt part2.txt", "test_news.txt", "trained on"),
        ("a.txt b.txt", "valid_small.txt", "trained on"),
        ("corpus/a.txt", "dev/a.txt", "trained on"),
        ("train.txt", "the-turing-test.txt", "trained on"),
        ("emma.txt night-train.txt", "test-pilots.txt", "trained on"),
    ],
)
def test_an_ambiguous_file_is_used_as_in_0_4_with_remedies_that_work(
    others, ambiguous, use, tmp_path
):
    others, ambiguous = touched(tmp_path, others), touched(tmp_path, ambiguous)
    every, find = sorted(others + ambiguous), record_files.find
    found, as_test_files = find(tmp_path), find(others, tmp_path)
    assert found[:2] == ((others, ambiguous) if use == "held out" else (every, []))
    assert f"({ambiguous[0]} is {use})" in found.warning
    assert as_test_files.test == (ambiguous if use == "held out" else every)
    assert f"({ambiguous[0]} is held out)" in as_test_files.warning
    assert find([tmp_path, *ambiguous]) == (every, [], [], "")
    assert find(tmp_path, ambiguous) == (others, ambiguous, [], "")
    (tmp_path / "validation").mkdir()
    moved = [x.rename(tmp_path / "validation" / x.name) for x in ambiguous]
    assert find(tmp_path) == (others, moved, [], "")


def test_an_ambiguous_file_does_not_change_the_split_of_others(tmp_path):
    """Version 0.4 trained on valid_small.txt."""
    train = touched(tmp_path, "a/train_large.txt b/game_dev.jsonl b/web.jsonl")
    test = touched(tmp_path, "a/valid_small.txt b/chats_test.jsonl")
    assert record_files.find([tmp_path, train[1]])[:2] == (train, test)


def test_the_only_training_files_of_version_0_4_are_not_held_out(tmp_path):
    train, test = touched(tmp_path, "dev/a.jsonl test.jsonl")
    found = record_files.find(tmp_path)
    assert found[:2] == ([train], [test])
    assert f"{train} is trained on" in found.warning


def test_a_pattern_may_be_in_a_folder_with_brackets(tmp_path):
    own, other = touched(tmp_path, "[12]/a.jsonl 1/a.jsonl")
    assert record_files.find(f"{tmp_path}/[12]/*.jsonl")[0] == [own]
    assert record_files.find(f"{tmp_path}/[13]/*.jsonl")[0] == [other]


def test_only_ambiguous_records_are_trained_on_if_they_are_named(tmp_path):
    paths = touched(tmp_path, "game_dev.jsonl software_testing.jsonl")
    with pytest.raises(data.DataError, match="name it itself"):
        record_files.find(tmp_path)
    assert record_files.find(paths) == (paths, [], [], "")


@pytest.mark.parametrize("ending", ["", "/*.csv", "/0.csv"])
@pytest.mark.parametrize(
    ("first", "second", "is_held_out"),
    [
        ("test/train", "test/validation", True),
        ("train/en", "dev/en", True),
        ("books", "web/val", True),
        ("books", "test/project/web", False),
    ],
)
def test_folders_count_from_their_common_parent(first, second, is_held_out, ending, tmp_path):
    paths = [tmp_path / name / "0.csv" for name in (first, second)]
    for path in paths:
        path.parent.mkdir(parents=True)
        path.touch()
    found = record_files.find([f"{path.parent}{ending}" for path in paths])
    assert found[:2] == ((paths[:1], paths[1:]) if is_held_out else (paths, []))


def test_a_book_beside_records_is_not_a_note(tmp_path):
    (tmp_path / "book.txt").write_text("word " * 20_000)
    (tmp_path / "web.jsonl").touch()
    assert len(record_files.find(tmp_path).train) == 2


def test_a_test_file_is_trained_on_only_if_it_is_named_alone(tmp_path):
    a, test, own = (
        write_records(tmp_path / f"{name}.jsonl", [chat(name, str(i)) for i in range(3)])
        for name in ("a", "test", "own")
    )
    for files in (tmp_path, tmp_path / "*", [a, test]):
        assert "test" not in str(examples(load(files).train))
        assert f"the test records are from {test}" in load(files).train.report
    found = load(tmp_path, test_files=own).train
    assert (len(examples(found)), f"not read: {test}" in found.report) == (3, True)
    assert "test" in str(examples(load(test).train))
    with pytest.raises(data.DataError, match="has no training split"):
        load(tmp_path / "te*")
    copy = write_records(tmp_path / "copy.jsonl", [chat("a", "0")])
    assert "1 test records that are also training" in load(a, test_files=copy).train.report


def test_files_without_records_are_named(tmp_path):
    write_records(tmp_path / "a.jsonl", [chat("a", str(i)) for i in range(3)])
    (empty := tmp_path / "b.jsonl").touch()
    (scores := tmp_path / "scores.csv").write_text("file,score\na.jsonl,1\n")
    assert load(tmp_path).train.report.endswith(f"not read: {empty}, {scores}")
    with pytest.raises(data.DataError, match=r"b.jsonl has no records"):
        load(empty)
