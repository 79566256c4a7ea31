"""Measures the speed and the memory of `jaxdec data prepare tokens`.

Run: python -m experiments.cost.corpus speed    (two minutes on two idle cores)
     python -m experiments.cost.corpus memory   (about 15 CPU minutes, and 2 GB of disk)
"""

import functools
import itertools
import json
import pathlib
import random
import resource
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator

import pyarrow.parquet
import tokenizers

from experiments import study
from experiments.cost import timing
from jaxdec.data import huggingface
from jaxdec.data.text import token_writer

TOKENIZER = "openai-community/gpt2"
# The file's name, and the mean characters of a document.
SPEED = (("a.txt", 4000), ("a.jsonl", 4000), ("a.parquet", 4000), ("a.parquet", 200))
SPEED_MEGABYTES = 12
REPEATS = 3
MEMORY_MEGABYTES = (100, 1000)
MIXED = ("a.txt", "b.jsonl", "c.parquet")


def documents(megabytes: float, length: int) -> Iterator[str]:
    """Yields random passages of Python's manual and standard library, with about `length` bytes."""
    library = pathlib.Path(sysconfig.get_path("stdlib"))
    paths = [library / "pydoc_data" / "topics.py", *sorted(library.glob("*.py"))]
    text = " ".join(" ".join(path.read_text("utf-8").split()) for path in paths)
    rng = random.Random(0)
    for _ in range(int(megabytes * 1e6 / length)):
        start = rng.randrange(len(text) - 2 * length)
        yield text[start : start + rng.randint(length // 2, 3 * length // 2)]


def write(path: pathlib.Path, texts: Iterator[str]) -> None:
    """Writes a text file of a single line, JSON Lines, or a Parquet file of a single row group."""
    if path.suffix == ".parquet":
        table = pyarrow.table({"text": list(texts)})
        pyarrow.parquet.write_table(table, path, row_group_size=len(table))
        return
    with open(path, "w", encoding="utf-8") as file:
        for text in texts:
            file.write(text if path.suffix == ".txt" else json.dumps({"text": text}) + "\n")


def prepare(source: pathlib.Path) -> float:
    """Returns the seconds that the command takes after its imports and downloads."""
    tokenizer = str(huggingface.resolve(TOKENIZER).folder)
    with tempfile.TemporaryDirectory() as folder:
        start = time.perf_counter()
        token_writer.prepare(str(source), tokenizer, pathlib.Path(folder), "text")
        return time.perf_counter() - start


def encode_batch(texts: list[str]) -> float:
    """Returns the seconds that tokenizers takes to load, and to encode texts that are in memory."""
    path = str(huggingface.resolve(TOKENIZER).file("tokenizer.json"))
    remaining = iter(texts)
    start = time.perf_counter()
    tokenizer = tokenizers.Tokenizer.from_file(path)
    while batch := list(itertools.islice(remaining, 1000)):
        tokenizer.encode_batch(batch)
    return time.perf_counter() - start


def speed() -> None:
    lines = []
    for name, length in SPEED:
        with tempfile.TemporaryDirectory() as folder:
            write(path := pathlib.Path(folder, name), documents(SPEED_MEGABYTES, length))
            # Like the command, each timing gets a new process. Repeating it in one is slower.
            timed = functools.partial(timing.measured, "corpus")
            times = [(timed("theirs", length), timed("ours", path)) for _ in range(REPEATS)]
        theirs, ours = (SPEED_MEGABYTES / min(each) for each in zip(*times, strict=True))
        lines.append({"file": name, "length": length, "encode_batch": theirs, "jaxdec": ours})
    timing.write("corpus_speed", lines)


def memory() -> None:
    lines = []
    for megabytes in MEMORY_MEGABYTES:
        with tempfile.TemporaryDirectory() as folder:
            # A child inherits its parent's peak, so this process holds no text.
            timing.measured("corpus", "write", folder, megabytes)
            peak = timing.measured("corpus", "peak", folder)
        lines.append({"text": megabytes, "peak": peak})
    timing.write("corpus_memory", lines)


def tables() -> dict[str, str]:
    header = ["file", "bytes per document", "`encode_batch`, MB/s", "jaxdec, MB/s"]
    speeds = [
        [
            f"`{pathlib.Path(x['file']).suffix}`",
            f"{x['length']:,}",
            f"{x['encode_batch']:.1f}",
            f"{x['jaxdec']:.1f} ({x['jaxdec'] / x['encode_batch']:.2f}×)",
        ]
        for x in timing.read("corpus_speed")
    ]
    peaks = [[f"{x['text']:,}", f"{x['peak']:,.0f}"] for x in timing.read("corpus_memory")]
    return {
        "corpus_speed": study.markdown(header, speeds),
        "corpus_memory": study.markdown(["text, MB", "peak resident memory, MB"], peaks),
    }


def main() -> None:
    match sys.argv[1:]:
        case ["speed" | "memory" as name]:
            (speed if name == "speed" else memory)()
            study.report(timing.FOLDER, tables())
        case ["theirs", length]:
            print(encode_batch(list(documents(SPEED_MEGABYTES, int(length)))))
        case ["ours", path]:
            print(prepare(pathlib.Path(path)))
        case ["write", folder, megabytes]:
            for name in MIXED:
                write(pathlib.Path(folder, name), documents(int(megabytes) / len(MIXED), 4000))
            print("null")
        case ["peak", folder]:
            prepare(pathlib.Path(",".join(f"{folder}/{name}" for name in MIXED)))
            print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
