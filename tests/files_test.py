"""Tests that files from editors, spreadsheets and other programs are read or clearly rejected."""

import bz2
import codecs
import gzip
import hashlib
import json
import lzma
import tracemalloc

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from jaxdec import data, limits, storage
from jaxdec import topology as topologies
from jaxdec.config import serialization
from jaxdec.data import record_readers
from jaxdec.data.parallel_text import trans_de_en, translation
from jaxdec.data.text import stdlib
from jaxdec.data.vision import fashion_mnist_files
from jaxdec.engines.simulator import clock
from jaxdec.errors import ConfigError
from jaxdec.files import json_files, text
from jaxdec.planning.runtime import profile
from jaxdec.tools import data as command
from jaxdec.tools import plan
from jaxdec.topology import array_files

GERMAN = "Größe\nFlüsse\n"
ENCODINGS = {
    "utf-8": GERMAN.encode(),
    "bom": codecs.BOM_UTF8 + GERMAN.encode(),
    "utf-16": GERMAN.encode("utf-16"),
    "utf-16-be": codecs.BOM_UTF16_BE + GERMAN.encode("utf-16-be"),
    "unmarked": GERMAN.encode("utf-16-le"),
    "utf-32": GERMAN.encode("utf-32"),
    "cr": GERMAN.replace("\n", "\r").encode(),
    "crlf": GERMAN.replace("\n", "\r\n").encode(),
}


@pytest.mark.parametrize("name", ENCODINGS)
def test_encoding_is_detected_from_the_first_bytes(name, tmp_path):
    (tmp_path / "text").write_bytes(ENCODINGS[name])
    assert text.read(tmp_path / "text").split() == GERMAN.split()
    assert list(translation.lines(tmp_path / "text")) == GERMAN.split()


PACKERS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zst": lambda content: pyarrow.compress(content, "zstd", asbytes=True),
}


@pytest.mark.parametrize("suffix", PACKERS)
def test_packed_texts_are_unpacked_or_refused(suffix, tmp_path):
    packed = PACKERS[suffix](GERMAN.encode("utf-16"))
    for path in (tmp_path / "text", tmp_path / f"text.{suffix}"):
        path.write_bytes(packed)
        assert text.read(path) == GERMAN
        for damaged in (packed[:-5], packed[:8] + bytes(30)):
            path.write_bytes(damaged)
            with pytest.raises(data.DataError, match=r"truncated or corrupt .*; copy it again"):
                text.read(path)


VALUES = [{"a": [-float("inf"), 1.5e-3, None], "b": '\U0001f600 "],\n' * i} for i in range(20)]


def values(path):
    with text.opened(path) as file:
        return list(json_files.values(file))


@pytest.mark.parametrize("block", [1, 7, 2**15])
def test_json_may_be_cut_anywhere_while_it_is_read(block, tmp_path, monkeypatch):
    monkeypatch.setattr(text, "BLOCK", block)
    for content, last in {
        "".join(f"{json.dumps(x)}\n" for x in VALUES): "line 20",
        json.dumps(VALUES): "line 1, record 20",
        json.dumps(VALUES, indent=1): "line 154",
    }.items():
        (path := tmp_path / "a.json").write_text(content)
        places, found = zip(*values(path), strict=True)
        assert (list(found), places[-1]) == (VALUES, last)
        path.write_text(content[:-2])
        with pytest.raises(data.DataError, match=r"is not valid JSON|ends inside its JSON array"):
            values(path)


def test_long_and_deep_records_are_refused(tmp_path, monkeypatch):
    path = tmp_path / "a.json"
    path.write_text('{"a":' * 100 + "0" + "}" * 100)
    assert len(values(path)) == 1
    for depth in (101, 10**5):
        path.write_text('{"a":' * depth + "0" + "}" * depth)
        with pytest.raises(data.DataError, match="line 1 exceeds the limit of 100 levels"):
            values(path)
    with pytest.raises(ConfigError, match="exceeds the limit of 100 levels"):
        profile.load(path)
    monkeypatch.setattr(limits, "RECORD", limits.RECORD._replace(most=50_000))
    path.write_text("{}\n" * 50_000 + json.dumps({"text": "a" * 50_000}))
    for read in (values, lambda x: list(text.lines(x))):
        with pytest.raises(data.DataError, match="line 50001 exceeds the limit of 50,000 char"):
            read(path)


@pytest.mark.parametrize(
    "cell",
    [str, str.encode, lambda x: [{"content": x[:50]}, {"content": x[50:]}]],
    ids=["text", "bytes", "messages"],
)
def test_a_long_parquet_cell_is_refused(cell, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "RECORD", limits.RECORD._replace(most=100))
    cells = [cell("a" * 100), None, cell("a" * 101)]
    table = pyarrow.table({"id": [1, 2, 3], "title": ["ü" * 100] * 3, "text": cells})
    pyarrow.parquet.write_table(table, path := tmp_path / "a.parquet")
    records = record_readers.read(path, lambda names: "text" in names)
    assert [next(records).fields["text"] for _ in range(2)] == cells[:2]
    with pytest.raises(data.DataError, match="row 3 exceeds the limit of 100 characters; split"):
        next(records)


def test_a_code_page_is_named_and_not_guessed(tmp_path, capsys):
    entries = "Aal :: eel\nFlüsse | Siehst du die Flüsse? :: rivers | Do you see the rivers?\n"
    (tmp_path / "de-en").write_bytes(entries.encode("latin-1"))
    arguments = [f"--data_dir={tmp_path / 'data'}", f"--source={tmp_path / 'de-en'}"]
    assert command.main(["prepare", "trans_de_en", *arguments]) == 2
    error = capsys.readouterr().err
    assert "de-en is not UTF-8 text (line 2: 'Fl\ufffdsse | Siehst du die'); convert it" in error
    assert error.count("\n") == 1
    assert trans_de_en.sentence_pairs(entries) == [
        ("Siehst du die Flüsse?", "Do you see the rivers?")
    ]


HALVES = [[0.5, 0.5], [0.25, 0.75]]


@pytest.mark.parametrize(
    ("written", "numbers"),
    [
        ("0.5 0.5\n0.25 0.75", HALVES),
        ("0.5,0.5\r\n0.25,0.75\r\n", HALVES),
        ("0.5, 0.5\n0.25, 0.75", HALVES),
        ("0,5;0,5\n0,25;0,75\n;\n", HALVES),
        ("0,5\t0,5\n0,25\t0,75", HALVES),
        ('"0,5","0,5"\n"0,25","0,75"', HALVES),
        ("\ufeffMixing, May\nnode 0;node 1\n.5;.5 # fast\n\n0.25;0.75;", HALVES),
        ("1,0,0\n0,1,0", [[1, 0, 0], [0, 1, 0]]),
        ("seconds\n1e-1", [[0.1]]),
        ("0.5 \t0.5\n0.25  0.75", HALVES),
    ],
)
def test_tables_of_any_dialect(written, numbers, tmp_path):
    (tmp_path / "table.csv").write_text(written, encoding="utf-8", newline="")
    np.testing.assert_array_equal(array_files.load(tmp_path / "table.csv").values, numbers)


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("0,25\n0,5", "line 1: '0,25' may be one number or two; write 0.25 or 0;25"),
        ("seconds\nn/a\n0.5", "line 2: cannot parse 'n/a'"),
        ("0.5\n#REF!", "line 2: cannot parse '#REF!'"),
        ("ca. 0.5\n0.5", "line 1: cannot parse 'ca. 0.5'"),
        ("1 2\n3", "line 2 has 1 numbers, but the first row has 2"),
        ("seconds\n", "holds no numbers"),
        ("PK\3\4", "is an archive, such as .zip, .npz or .xlsx"),
        ("\x93NUMPY", "is not a complete numeric .npy"),
    ],
)
def test_invalid_tables_give_a_one_line_error(written, message, tmp_path):
    (tmp_path / "table.csv").write_bytes(written.encode("latin-1"))
    with pytest.raises(ValueError, match=r"table\.csv") as error:
        array_files.load(tmp_path / "table.csv")
    assert message in str(error.value)
    assert "\n" not in str(error.value)


def test_measured_seconds_are_a_column_or_a_row(tmp_path):
    for name, written in (
        ("a.csv", "seconds\n0.5\n2\n"),
        ("b", "0.5 2"),
    ):
        (tmp_path / name).write_text(written)
        assert clock.read_gradient_times(str(tmp_path / name)).tolist() == [0.5, 2.0]
    for heading in ("step_time_ms", "Time (µs)", "stepTimeMs", "milliseconds"):
        (tmp_path / "a.csv").write_text(f"{heading}\n20\n30\n", encoding="utf-8")
        with pytest.raises(ValueError, match="names the unit"):
            clock.read_gradient_times(tmp_path / "a.csv")
    (tmp_path / "a.csv").write_text("Items of the bus, timing_s\n20\n30\n")
    assert clock.read_gradient_times(tmp_path / "a.csv").tolist() == [20, 30]
    np.savez(tmp_path / "c.npy", [1.0])
    with pytest.raises(ValueError, match=r"cannot read gradient times .* is an archive"):
        clock.read_gradient_times(tmp_path / "c.npy.npz")


@pytest.mark.parametrize(
    ("heading", "labels"), [("Oslo,Rome", ("Oslo", "Rome")), ("My mixing matrix", ())]
)
def test_a_title_is_no_row_of_labels(heading, labels, tmp_path):
    (tmp_path / "w.csv").write_text(f"{heading}\n0.5,0.5\n0.5,0.5\n")
    assert topologies.from_matrices(tmp_path / "w.csv").row_labels == labels


@pytest.mark.parametrize("digits", [2, 3, 6])
def test_rounded_weights_leave_the_rest_to_the_diagonal(digits, tmp_path):
    exact = topologies.grid(12).matrix(0)
    np.savetxt(tmp_path / "w.csv", exact, f"%.{digits}f", delimiter=";")
    topology = topologies.from_matrices(tmp_path / "w.csv")
    np.testing.assert_allclose(topology.matrix(0), exact, atol=3 * 10.0**-digits)
    for axis in (0, 1):
        np.testing.assert_allclose(topology.matrix(0).sum(axis=axis), 1, atol=1e-15)
    exact[0, 0] += 0.05
    with pytest.raises(ValueError, match="row 0 sums to"):
        topologies.from_matrices(exact.round(digits))


def test_profiles_and_audits_may_have_a_byte_order_mark(tmp_path):
    written = {
        "version": 1,
        "machine": "zwölf",
        "engine": "host",
        "model": {"name": "mlp", "bytes": 340008},
        "compute": {"mean": 0.02},
        "between": {"bandwidth": "100Mbit/s"},
    }
    path = tmp_path / "profile.json"
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_text(json.dumps(written, ensure_ascii=False), encoding=encoding)
        assert profile.load(path).machine == "zwölf"
        phase = {"gossip_bytes": 1, "flops_in_flight_share": 0.5, "compute_in_flight_share": 0.5}
        path.write_text(json.dumps({"gossips": True, "phases": [phase]}), encoding=encoding)
        assert plan.overlap_share(path) == 0.5
    path.write_text(json.dumps(written, ensure_ascii=False), encoding="latin-1")
    with pytest.raises(ConfigError, match="is not UTF-8 text"):
        profile.load(path)


IDS = np.random.default_rng(0).integers(1, 500, 200)


def tokens(folder, **fields):
    return data.load("tokens", folder, folder=".", **{"vocabulary": 500, "context": 9} | fields)


@pytest.mark.parametrize("dtype", ["<u4", "<i4", "<i8", ">u4", ">i8"])
def test_wide_token_ids_are_refused_or_noted(dtype, tmp_path):
    for split in ("train", "test"):
        IDS.astype(dtype).tofile(tmp_path / f"{split}.bin")
    for vocabulary in (500, 2**16):
        with pytest.raises(data.DataError, match=r"train.bin appears to hold ids of 4 or 8 bytes"):
            tokens(tmp_path, vocabulary=vocabulary)
    for split in ("train", "val"):
        with open(tmp_path / f"{split}.bin", "wb") as file:
            np.save(file, IDS.astype(dtype))
    (tmp_path / "test.bin").unlink()  # nanoGPT's val.bin takes its place
    found = tokens(tmp_path)
    for examples in (found.train, found.test):
        np.testing.assert_array_equal(examples.take(np.array([1]))["inputs"][0], IDS[9:18])


@pytest.mark.parametrize(
    ("ids", "message"),
    [
        (IDS.astype(">u2"), "if the ids are not little-endian uint16, write them with numpy.save"),
        (IDS.astype(np.uint8), "if the ids are not little-endian uint16, write them with"),
        (IDS.astype(np.float32), "if the ids are not little-endian uint16, write them with"),
    ],
)
def test_other_token_ids_are_out_of_the_vocabulary(ids, message, tmp_path):
    ids.tofile(tmp_path / "train.bin")
    with pytest.raises(data.DataError, match=message):
        tokens(tmp_path)


@pytest.mark.parametrize(
    ("ids", "message"),
    [
        (-IDS, "has the token id -498; token ids must not be negative"),
        (IDS / 2, r"holds float64 of shape \(200,\); write integers"),
        (IDS.reshape(2, -1), r"holds int64 of shape \(2, 100\)"),
        (IDS + 500, r"has the token id 998, but data.vocabulary=500; .* smaller vocabulary$"),
    ],
)
def test_saved_arrays_of_no_token_ids_are_refused(ids, message, tmp_path):
    with open(tmp_path / "train.bin", "wb") as file:
        np.save(file, ids)
    with pytest.raises(data.DataError, match=message):
        tokens(tmp_path)


def test_a_tilde_is_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    np.save("w.npy", topologies.ring(4).matrix(0))
    np.save("seconds.npy", [1.0])
    for split in ("train", "test"):
        IDS.astype("<u2").tofile(f"{split}.bin")
    assert topologies.from_matrices("~/w.npy").n == 4
    assert clock.read_gradient_times("~/seconds.npy").tolist() == [1.0]
    assert len(data.load("tokens", folder="~", vocabulary=500, context=9).train) == 22
    (tmp_path / "sources").mkdir()
    for number in range(30):
        (tmp_path / "sources" / f"{number}.py").write_bytes(bytes(10))
    assert command.main(["prepare", "stdlib", "--data_dir=~/data", "--source=~/sources"]) == 0
    assert len(data.load("stdlib", "~/data", context=9).train) == 28
    assert not (tmp_path / "~").exists()


def test_digests_tell_whether_what_a_config_names_has_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "_WHOLE", 100)
    monkeypatch.setattr(storage, "_PART", 2)
    (tmp_path / "w.npy").write_bytes(b"matrices")
    for split in ("train", "test"):
        (tmp_path / f"{split}.bin").write_bytes(bytes(1000))
    config = {
        "topology": {"name": "from_matrices", "matrices": str(tmp_path / "w.npy")},
        "clock": {"measured": None},
        "data": {"name": "tokens", "data_dir": str(tmp_path), "folder": "."},
    }
    before = serialization.digests(config)
    assert list(before) == ["topology.matrices", "data.folder"]
    assert serialization.digests(config) == before
    (tmp_path / "w.npy").write_bytes(b"Matrices")
    for place in (0, 500, 998):
        changed = bytearray(1000)
        changed[place : place + 30] = b"?" * 30
        (tmp_path / "test.bin").write_bytes(changed[:1000])
        after = serialization.digests(config)
        assert all(before[field] != after[field] for field in before)
    (tmp_path / "jaxdec_stdlib").mkdir()
    (tmp_path / "jaxdec_stdlib" / "metadata.json").write_text("{}")
    prepared = {"data": {"name": "stdlib", "data_dir": str(tmp_path)}}
    assert [path.name for path in serialization.files(prepared)["data.name"]] == ["metadata.json"]
    assert serialization.files({}) == {}


def test_a_corpus_is_prepared_file_by_file(tmp_path):
    (tmp_path / "sources").mkdir()
    for number in range(40):
        (tmp_path / "sources" / f"{number}.py").write_bytes(bytes(2**18))
    stdlib.prepare(tmp_path / "first", tmp_path / "sources")  # The first call imports modules.
    tracemalloc.start()
    stdlib.prepare(tmp_path, tmp_path / "sources")
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert most < 5 * 2**18


def test_an_idx_file_may_be_unpacked(tmp_path, monkeypatch):
    name, content = "t10k-labels-idx1-ubyte", bytes([0, 0, 8, 1, 0, 0, 0, 3, 7, 8, 9])
    monkeypatch.setitem(fashion_mnist_files.SHA256, name, hashlib.sha256(content).hexdigest())
    for written in (name, f"{name}.gz"):
        (tmp_path / written).write_bytes(content)
        assert fashion_mnist_files.read_idx(tmp_path / f"{name}.gz").tolist() == [7, 8, 9]
