"""How commit 6236e3f chose the split of each file. Its workdirs and token folders keep that."""

import pathlib
import re
from collections.abc import Collection, Sequence

from jaxdec.data import record_readers
from jaxdec.data.split_names import SPLITS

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
