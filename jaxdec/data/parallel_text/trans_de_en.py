"""German sentences and their English translations, from the dictionary of dict.tu-chemnitz.de.

Debian's package trans-de-en installs the dictionary, which is licensed under GPL-2.0-or-later.
Each line has the form "German | German | … :: English | English | …", and lists a headword and
phrases that use it. The n-th English item translates the n-th German item. Most items are single
words. Sentence pairs are extracted as follows:

1. Notes in [], {}, <> and () are removed, and typographic quotes become ASCII quotes.
2. If an item lists alternatives, as in "A; B", only the first is kept.
3. Both sentences must have at least two words, and end in ".", "!" or "?".
4. Neither sentence may contain a slash, which marks alternative words, or an abbreviation of
   "something" or "somebody" (etw., jdm., sth., sb., …).
5. A pair is dropped if either sentence occurred before, ignoring case and punctuation. The
   training, validation and test sets therefore share no sentence.
"""

import hashlib
import pathlib
import re
from collections.abc import Sequence

import numpy as np

from jaxdec.data import prepared
from jaxdec.data.parallel_text import translation
from jaxdec.errors import DataError
from jaxdec.files.text import read

NAME = "trans_de_en"
NEEDS = "Debian's package trans-de-en, or --source=FILE of its dictionary; jaxdec[text]"
LANGUAGES = ("de", "en")
FILE = pathlib.Path("/usr/share/trans/de-en")

_NOTES = re.compile(r"\s*(\[[^\]]*\]|\{[^}]*\}|<[^>]*>|\([^)]*\))")
_QUOTES = str.maketrans({"’": "'", "‘": "'", "„": '"', "“": '"', "”": '"'})
_SENTENCE = re.compile(r"\S+\s[^/]*[.!?]")
_PLACEHOLDER = re.compile(r"\b(etw|jd[mns]?|sb|sth)\.")


def sentence_pairs(dictionary: str) -> list[tuple[str, str]]:
    """Extracts (German, English) sentence pairs from the dictionary's text, in file order.

    Single words, incomplete sentences and duplicates are skipped. In the text, "::" separates
    German from English, and "|" separates phrases. Notes such as "{adv}" are removed. The module
    docstring has the full rules.

    >>> sentence_pairs("je {adv} | Siehst du ihn {adv} je? :: ever | Do you ever see him?")
    [('Siehst du ihn je?', 'Do you ever see him?')]
    """
    pairs = []
    seen: tuple[set[str], set[str]] = (set(), set())
    for line in dictionary.splitlines():
        if line.startswith("#"):
            continue
        german, _, english = line.partition(" :: ")
        for items in zip(german.split(" | "), english.split(" | "), strict=False):
            pair = (_cleaned(items[0]), _cleaned(items[1]))
            keys = [_key(sentence) for sentence in pair]
            if not all(map(_is_sentence, pair)) or keys[0] in seen[0] or keys[1] in seen[1]:
                continue
            for known, key in zip(seen, keys, strict=True):
                known.add(key)
            pairs.append(pair)
    return pairs


def _cleaned(item: str) -> str:
    return _NOTES.sub("", item).translate(_QUOTES).split("; ")[0].strip()


def _is_sentence(text: str) -> bool:
    return bool(_SENTENCE.fullmatch(text)) and not _PLACEHOLDER.search(text)


def _key(sentence: str) -> str:
    return "".join(filter(str.isalnum, sentence.casefold()))


def divided(pairs: Sequence[tuple[str, str]]) -> dict[str, list[tuple[str, str]]]:
    """Splits sentence pairs deterministically into training, validation and test sets.

    The validation and test sets each get 10% of the pairs, but at most 1000.
    """
    order = np.random.default_rng(0).permutation(len(pairs))
    held_out = min(1000, len(pairs) // 10)
    ends = [len(pairs) - 2 * held_out, len(pairs) - held_out]
    parts = zip(translation.SPLITS, np.split(order, ends), strict=True)
    return {split: [pairs[index] for index in part.tolist()] for split, part in parts}


def prepare(
    data_dir: pathlib.Path, source: pathlib.Path | None = None, vocabulary: int = 1000
) -> pathlib.Path:
    """Writes the dataset from the dictionary file `source`.

    The default is the file that the Debian package trans-de-en installs.

    Raises:
      DataError: the dictionary is missing or has too few sentences, or `translation.write` fails.
    """
    path = (source or FILE).expanduser()
    if not path.is_file():
        raise DataError(
            f"{path} does not exist; run apt-get install trans-de-en, or pass the dictionary as "
            "--source=FILE"
        )
    pairs = sentence_pairs(read(path))
    if len(pairs) < 10:
        raise DataError(
            f"{path} holds {len(pairs)} sentence pairs; at least 10 are needed, so pass the "
            "complete dictionary as --source=FILE"
        )
    about = {"source_sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
    return translation.write(NAME, data_dir, LANGUAGES, divided(pairs), vocabulary, about)


def splits(data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Describes the prepared splits, or returns None if the dataset is not prepared."""
    return translation.splits(NAME, data_dir)


def load(data_dir: pathlib.Path) -> translation.Translation:
    """Loads all splits into memory."""
    return translation.load(NAME, data_dir, LANGUAGES)
