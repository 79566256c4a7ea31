"""Real text that needs no download: the host's Python files, and a tokenizer for them."""

import json
import pathlib
import random
import sysconfig
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import tokenizers

FILE_BYTES = range(500, 100_000)  # Larger files are often tables.
TOKENIZER_FILES = 1500


def python_files(megabytes: float) -> list[str]:
    """Returns distinct files of the standard library and the packages, up to that size in all."""
    roots = map(pathlib.Path, map(sysconfig.get_path, ("stdlib", "purelib")))
    paths = sorted({path for root in roots for path in root.rglob("*.py")})
    random.Random(0).shuffle(paths)
    chosen, room = [], 1e6 * megabytes
    for path in filter(pathlib.Path.is_file, paths):
        if (size := path.stat().st_size) in FILE_BYTES:
            if (room := room - size) < 0:
                break
            chosen.append(path)
    with ThreadPoolExecutor() as threads:
        return list(dict.fromkeys(threads.map(lambda x: x.read_text("utf-8", "replace"), chosen)))


def write(texts: Sequence[str], vocabulary: int, folder: pathlib.Path) -> list[str]:
    """Writes the texts, and a tokenizer with `vocabulary` ids that is trained on some of them.

    Returns:
      The flags that name both for `jaxdec data prepare tokens`.
    """
    source, definition = folder / "python.jsonl", folder / "tokenizer.json"
    with source.open("w") as file:
        file.writelines(json.dumps({"text": text}) + "\n" for text in texts)
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        texts[:TOKENIZER_FILES],
        vocab_size=vocabulary,
        special_tokens=["<|endoftext|>"],
        show_progress=False,
    )
    # Little text has too few distinct pairs, and the model must keep its size.
    tokenizer.add_tokens([f"<|unused {i}|>" for i in range(tokenizer.get_vocab_size(), vocabulary)])
    tokenizer.save(str(definition))
    return [f"--source={source}", f"--tokenizer={definition}"]
