"""Token ids, text corpora, matrices and graphs, as other programs write them."""

import gzip
import io
import json
import pickle
import resource
import struct

import networkx as nx
import numpy as np
import pandas as pd
import pyarrow
import pytest
import safetensors.numpy
import scipy.io
import scipy.sparse

from jaxdec import data
from jaxdec.data.text import stdlib
from jaxdec.tools import data as command
from jaxdec.topology import from_matrices, from_networkx

WIDE = np.random.default_rng(0).integers(0, 128256, 601)
NARROW = WIDE % 50257
W = np.array([[3, 2, 0, 1], [1, 3, 2, 0], [0, 1, 3, 2], [2, 0, 1, 3]]) / 6


def llmc(ids, magic=20240520, version=1, dtype="<u2"):
    header = np.zeros(256, "<i4")
    header[:3] = magic, version, len(ids)
    return header.tobytes() + ids.astype(dtype).tobytes()


def read_ids(folder, vocabulary, content=None):
    if content is not None:
        for name in ("train.bin", "val.bin"):
            (folder / name).write_bytes(content)
    train = data.load("tokens", folder, folder=".", vocabulary=vocabulary, context=6).train
    return train.take(np.arange(len(train)))["inputs"].ravel()


@pytest.mark.parametrize("form", ["<u4", "<i4", "<i8", "llm.c", "train.bin", "train.npy"])
def test_wide_ids_are_read(form, tmp_path):
    content = None
    if form.startswith("train"):
        for name in (form, "val.npy"):
            with open(tmp_path / name, "wb") as file:
                np.save(file, WIDE.astype("<u4"))
    else:
        content = llmc(WIDE, 20240801, 7, "<u4") if form == "llm.c" else WIDE.astype(form).tobytes()
    np.testing.assert_array_equal(read_ids(tmp_path, 128256, content), WIDE[:600])


def test_llmc_shards_are_read_in_order_without_their_headers(tmp_path):
    shards = {"train_000002": NARROW[240:], "train_000001": NARROW[:241], "val_000000": NARROW[:9]}
    for name, ids in shards.items():
        (tmp_path / f"web_{name}.bin").write_bytes(llmc(ids))
    np.testing.assert_array_equal(read_ids(tmp_path, 50257), NARROW[:600])


def litgpt(ids, code=8, dtype="<u2"):
    return b"LITPKDS" + struct.pack("<QBQ", 1, code, len(ids)) + ids.astype(dtype).tobytes()


def test_litgpt_chunks_are_read_without_their_headers(tmp_path):
    np.testing.assert_array_equal(read_ids(tmp_path, 50257, litgpt(NARROW)), NARROW[:600])
    np.testing.assert_array_equal(read_ids(tmp_path, 128256, litgpt(WIDE, 4, "<i4")), WIDE[:600])


def test_more_shards_open_than_the_soft_limit_allows(tmp_path):
    for i, name in enumerate([*(f"train_{i:04}" for i in range(1100)), "val_0"]):
        np.full(7, i + 1, "<u2").tofile(tmp_path / f"{name}.bin")
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, before[1]))
    try:
        assert read_ids(tmp_path, 2000)[::6].tolist() == list(range(1, 1101))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_a_linked_shard_is_read_once_and_in_one_split(tmp_path):
    for name in "train_0.bin", "val_0.bin":
        (tmp_path / name).write_bytes(llmc(NARROW))
    (tmp_path / "train_1.bin").symlink_to("train_0.bin")
    np.testing.assert_array_equal(read_ids(tmp_path, 50257), NARROW[:600])
    (tmp_path / "val_1.bin").symlink_to("train_0.bin")
    with pytest.raises(data.DataError, match=r"train_0.bin and .*val_1.bin are the same file"):
        read_ids(tmp_path, 50257)


def test_token_files_and_folders_that_are_not_read_are_named(tmp_path):
    (tmp_path / "more").mkdir()
    for name in "train.bin", "val.bin", "test.bin", "pretrain.bin", "train.txt":
        NARROW.astype("<u2").tofile(tmp_path / name)
    found = data.load("tokens", tmp_path, folder=".", vocabulary=50257, context=6)
    assert (
        found.train.report
        == "test.bin is scored, and these are not read: more, pretrain.bin, val.bin"
    )


@pytest.mark.parametrize(
    ("read", "other"),
    [
        ("train.bin", "train_1.bin"),
        ("train_0.bin", "train_1.npy"),
        ("train_0.bin", "train_1_code.bin"),
        ("train_0.bin", "Train_part2.BIN.gz"),
        ("val.bin", "web_val_2.bin"),
        ("val.bin", "valid_2.bin"),
    ],
)
def test_no_token_file_is_left_out(read, other, tmp_path):
    for name in (read, other, "val.bin"):
        NARROW.tofile(tmp_path / name)
    (tmp_path / ("train_0.bin" if read == "val.bin" else read)).write_bytes(NARROW.tobytes())
    with pytest.raises(data.DataError, match=f"{other} would be left out, because {read}"):
        read_ids(tmp_path, 50257)


def npy(ids):
    np.save(file := io.BytesIO(), ids)
    return file.getvalue()


def arrow_stream(ids):
    table, file = pyarrow.table({"ids": ids}), io.BytesIO()
    with pyarrow.ipc.new_stream(file, table.schema) as writer:
        writer.write(table)
    return file.getvalue()


NOT_IDS = {
    "arrow": (arrow_stream(NARROW), 65536, "is an Arrow file"),
    "litdata": (struct.pack("<3I", 1, 12, 1214) + NARROW.astype("<u2").tobytes(), 65536, "LitData"),
    "pickle": (pickle.dumps(NARROW), 65536, "is a pickle"),
    "large pickle": (pickle.dumps(np.tile(NARROW, 200)), 65536, "is a pickle"),
    "safetensors": (safetensors.numpy.save({"ids": NARROW}), 65536, "is a safetensors file"),
    "truncated litgpt": (litgpt(NARROW)[:-2], 50257, "LitGPT header for 601 tokens, followed by"),
    "floats of litgpt": (litgpt(NARROW, 6, "<f4"), 50257, "LitGPT header .* the type 6"),
    "jsonl": (b'{"text": "a short story"}\n' * 100, 50257, "holds text"),
    "decimal": (b"17 4 256 1\r\n" * 100, 128256, "holds text"),
    "chinese": ("很久以前".encode() * 100, 65536, "holds text"),
    "utf-16": (("story" * 100).encode("utf-16"), 65536, "holds text"),
    "gzip": (gzip.compress(NARROW.tobytes()), 65536, "is an archive"),
    "truncated": (llmc(NARROW)[:-2], 50257, "header for 601 tokens, followed by 1,200 bytes"),
    "wide": (WIDE.astype("<u4").tobytes(), 65536, "wider than 16 bits"),
    "wrapped": (WIDE[:600].astype("<u2").tobytes(), 128256, "2-byte ids are too small"),
    "wrapped in llm.c": (llmc(NARROW), 128256, "uint16 ids, which wrap around"),
    "wrapped in npy": (npy(WIDE.astype("<u2")), 128256, "uint16 ids, which wrap around"),
}


@pytest.mark.parametrize("name", NOT_IDS)
def test_other_content_is_never_read_as_ids(name, tmp_path):
    content, vocabulary, message = NOT_IDS[name]
    with pytest.raises(data.DataError, match=message):
        read_ids(tmp_path, vocabulary, content)


@pytest.mark.parametrize("form", ["many", "one", "jsonl"])
def test_a_text_folder_becomes_a_corpus(form, tmp_path):
    stories = [f"Größe {i} " * 100 + "\n" for i in range(30)]
    lines = "\n".join(json.dumps({"id": 1, "text": story[:-1]}) for story in stories)
    files = {
        "many": {f"{i}.txt": story.encode("utf-16") for i, story in enumerate(stories)},
        "one": {"input.TXT": "".join(stories).encode()},
        "jsonl": {"all.jsonl.gz": gzip.compress(lines.encode())},
    }[form]
    for name, content in (files | {"download.py": b"pass", "._0.txt": b"\xff"}).items():
        (tmp_path / name).write_bytes(content)
    stdlib.prepare(tmp_path / "out", tmp_path)
    test, train = (path.read_bytes() for path in sorted(tmp_path.rglob("*.bin")))
    assert sorted(train + test) == sorted("".join(stories).encode())
    assert 0.02 < len(test) / len(train + test) <= 0.08


def test_prepare_refuses_a_second_corpus_and_a_url(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name, status in (("a.txt", 0), ("a.txt", 0), ("b.txt", 2)):
        (tmp_path / name).write_text(name * 9000)
        assert command.main(["prepare", "stdlib", f"--source={name}", "--data_dir=out"]) == status
    assert "already holds the corpus of" in capsys.readouterr().err
    assert command.main(["prepare", "stdlib", "--data_dir=scheme://folder"]) == 2
    assert "is a URL" in capsys.readouterr().err


def test_a_json_line_without_text_is_named(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": "a"}\n{"body": "b"}\n')
    with pytest.raises(data.DataError, match=r'a.jsonl, line 2: .* has no "text"'):
        stdlib.prepare(tmp_path / "out", tmp_path)


@pytest.mark.parametrize("labels", [[0, 1, 2, 3], [1, 2, 3, 4], list("abcd")], ids=str)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"index": False},
        {"header": False},
        {"index_label": "node"},
        {"sep": "\t"},
        {"sep": ";", "decimal": ","},
    ],
    ids=str,
)
def test_matrices_from_pandas(labels, options, tmp_path):
    for matrix in (W, np.array([[0.75, 0.25], [0.25, 0.75]])):
        names = labels[: len(matrix)]
        pd.DataFrame(matrix, names, names).to_csv(tmp_path / "w.csv", **options)
        np.testing.assert_allclose(from_matrices(tmp_path / "w.csv").matrix(0), matrix)


def test_rows_and_columns_must_have_one_order(tmp_path):
    frame = pd.DataFrame(W, list("abcd"), list("bacd"))
    frame.to_csv(tmp_path / "w.csv", index_label="node")
    for source in (frame, tmp_path / "w.csv"):
        with pytest.raises(ValueError, match="put both in the same order"):
            from_matrices(source)


def test_matrices_from_matlab(tmp_path):
    path = tmp_path / "w.mat"
    for saved in (W, scipy.sparse.csc_array(W), np.dstack([W.T, W, W.T, W.T])):
        scipy.io.savemat(path, {"W": saved, "n": 4, "title": "ring"})
        np.testing.assert_allclose(from_matrices(path).matrix(1), W)
    scipy.io.savemat(path, {"W": W, "A": W.T})
    with pytest.raises(ValueError, match=r"one real array, but has \['W', 'A'\]"):
        from_matrices(path)
    path.write_bytes(b"MATLAB 7.3".ljust(124) + b"\0\2IM")
    with pytest.raises(ValueError, match="'-v7'"):
        from_matrices(path)


@pytest.mark.parametrize("kind", [str, float])
def test_numbers_from_an_edge_list_are_not_silently_renumbered(kind):
    ring = nx.parse_edgelist(nx.generate_edgelist(nx.cycle_graph(12)), nodetype=kind)
    with pytest.warns(UserWarning, match=r"labelled 11\S* becomes node 2.*key=float"):
        from_networkx(ring)
    ordered = from_networkx(ring, nodelist=sorted(ring, key=float))
    assert np.flatnonzero(ordered.matrix(0)[0]).tolist() == [0, 1, 11]
    from_networkx(nx.path_graph(map(kind, range(12))))
    from_networkx(nx.path_graph("cab"))


def test_nodelist_orders_the_nodes_of_a_graph():
    star = nx.Graph([(2, 0), (2, 1)])
    assert from_networkx(star, nodelist=sorted(star)).matrix(0)[2].all()
    with pytest.warns(UserWarning, match="labelled 2 becomes node 0"):
        assert from_networkx(star).matrix(0)[0].all()
    for nodelist in ([0, 1], [0, 1, 2, 2], [0, 1, 3]):
        with pytest.raises(ValueError, match="must list each"):
            from_networkx(star, nodelist)
