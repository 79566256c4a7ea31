"""How earlier versions chose the split of each file. Their workdirs and token folders keep that.

`of_files` and `of_name` are from version 0.3, and `read_folder` is from version 0.4.
"""

import collections
import pathlib
import re
from collections.abc import Collection, Mapping, Sequence

from jaxdec.data import record_readers
from jaxdec.data.split_names import HEADING, PROSE, SPLITS, WHOLE, Label, Name, Reading, parsed

_METADATA = re.compile(
    r"(readme|licen[cs]e|copying|notice|changelog|citation)([-_.].*)?|requirements\.txt"
    r"|(.*[-_.])?(metadata|dataset[-_]infos?|dataset[-_]card)\.\w+"
    r"|(dataset_dict|state|config|croissant|manifest|meta|info|schema|stats|statistics)\.json"
)
_BACKUP = re.compile(r"(^|[-_. /])(bak|backups?|orig)([-_. /\d]|$)|(^|/)(old/|~\$|#)|~$")


def of_files(
    root: pathlib.Path, paths: Sequence[pathlib.Path], copies: Collection[pathlib.Path]
) -> dict[pathlib.Path, str]:
    """Returns the splits of the files that a folder or pattern matched, except metadata."""
    splits = {}
    for path in paths:
        name = path.relative_to(root).as_posix()
        if not _METADATA.fullmatch(path.name.lower()):
            is_backup = path in copies or _BACKUP.search(name.lower())
            splits[path] = "skipped" if is_backup else of_name(name)
    texts = {x for x in splits if record_readers.usual_kind(x) == "text"}
    of_records = {split for x, split in splits.items() if x not in texts}
    if of_records - {"skipped"}:
        splits |= dict.fromkeys(texts, "skipped")
    if "train" in of_records:
        splits |= {x: "skipped" for x, split in splits.items() if split == "other"}
    return splits


def of_name(name: str) -> str:
    """Returns the split of a relative path."""
    for part in reversed(name.split("/")):
        words = {word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", part)}
        for split, names in SPLITS.items():
            if words & names:
                return split
    return "other"


def read_folder(is_file: Mapping[str, bool]) -> Reading:
    """A `split_names.Rule` that finds no name doubtful."""
    names, splits = {}, collections.defaultdict(set)
    for text in is_file:
        name = parsed(text)
        if HEADING.fullmatch(text) and not text.endswith(".txt"):
            name = Name(name.words, None, tuple(name.words))
        names[text] = name
        splits[name.subject].add(name.split)
    has_train = any(name.split == "train" and name.is_plain for name in names.values())
    excluded = {name.subject for x, name in names.items() if name.split == "train" and is_file[x]}

    def label(text: str, has_records: bool) -> Label | None:
        words, split, subject, is_plain, is_affix = names[text]
        has_records &= is_file[text]
        if split is None:
            is_whole = (has_train or excluded) and WHOLE.intersection(subject)
            return Label("rest") if has_records and (is_whole or excluded & {(), subject}) else None
        if text == "dev" and not (is_file[text] or has_train):
            return None
        if len(splits[subject]) > 1:
            return Label(split, subject)
        is_affix &= PROSE.isdisjoint(words) and not HEADING.fullmatch(text)
        return Label(split, ()) if is_plain or (is_affix and (has_records or has_train)) else None

    return has_train, label
