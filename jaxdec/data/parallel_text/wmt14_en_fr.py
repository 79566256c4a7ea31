"""WMT14 English to French: about 40 million sentence pairs. See `wmt14` for splits and sources.

Both languages share a vocabulary of 32,000, as in the code of arXiv 2410.11998.
"""

import pathlib

from jaxdec.data import prepared
from jaxdec.data.parallel_text import translation, wmt14

NAME = "wmt14_en_fr"
LANGUAGES = ("en", "fr")
NEEDS = wmt14.NEEDS.replace(".de", ".fr")


def prepare(
    data_dir: pathlib.Path, source: pathlib.Path | None = None, vocabulary: int = 32_000
) -> pathlib.Path:
    """Writes the dataset from the text files in `source`, or from TFDS if `source` is None."""
    return wmt14.write(NAME, LANGUAGES, "wmt14_translate/fr-en", data_dir, source, vocabulary)


def splits(data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Describes the prepared splits, or returns None if the dataset is not prepared."""
    return translation.splits(NAME, data_dir)


def load(data_dir: pathlib.Path) -> translation.Translation:
    """Loads all splits into memory, which takes about nine times as much as English to German."""
    return translation.load(NAME, data_dir, LANGUAGES)
