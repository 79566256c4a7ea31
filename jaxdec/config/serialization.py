"""Converts configs to and from config.json.

The file holds every config field, and metadata under the key "jaxdec":

    {"mode": "train", "seed": 0, ...,
     "jaxdec": {"format": 2, "version": "...", "own_fields": ["epochs", "sizes"],
                "tuples": ["sizes"], "files": {"topology.matrices": "3f…"}}}

"version" is the version of jaxdec that began the run. "own_fields" lists the fields that the user
added, and "tuples" those of them that JSON has turned into lists. "files" has digests of the files
that the config refers to, and "task_file" is the absolute path of `task.file`. A new field needs no
new format, since a missing one gets its default.
"""

import copy
import hashlib
import json
import os
import pathlib
from collections.abc import Mapping
from typing import Any

from flax.traverse_util import unflatten_dict
from ml_collections import ConfigDict

import jaxdec
from jaxdec import storage
from jaxdec.config import factories, task
from jaxdec.config.defaults import default_config
from jaxdec.config.saved_fields import RECORD, by_dotted_name, default_fields
from jaxdec.data import NAMES, conversations, prepared, record_files
from jaxdec.data.parallel_text import trans_de_en, wmt14, wmt14_en_fr
from jaxdec.data.text import stdlib, token_files
from jaxdec.data.vision import fashion_mnist, imagenet, records
from jaxdec.migration import configs as migration
from jaxdec.storage import digest
from jaxdec.topology import file_field

FORMAT = 2
Fields = dict[str, Any]

# These follow from the machine or the command, so a run does not keep them when it is resumed,
# compared or loaded.
_UNSET: Fields = {"data.workers": None, "task.unread": None}
_NOT_SAVED: Fields = {"check_workdir": True}  # Another value applies only to its own command.

# The subfolder of each dataset in the data directory.
_FOLDERS = {
    "cifar10": "cifar10",
    "fashion_mnist": fashion_mnist.TFDS_NAME,
    "imagenet2012": imagenet.NAME,
    "stdlib": stdlib.FOLDER,
    "trans_de_en": trans_de_en.NAME,
    "wmt14_en_de": wmt14.NAME,
    "wmt14_en_fr": wmt14_en_fr.NAME,
}


def to_json(config: ConfigDict) -> Fields:
    """Returns the content of config.json for a config.

    Raises:
      OSError: A file that the config refers to cannot be read.
    """
    fields = _as_json(config)
    own = sorted(by_dotted_name(fields).keys() - default_fields().keys())
    values = by_dotted_name(config.to_dict())
    tuples = [name for name in own if isinstance(values.get(name), tuple)]
    record = {"format": FORMAT, "version": jaxdec.__version__, "own_fields": own, "tuples": tuples}
    if config.task.file not in (None, task.OBJECTS):
        record["task_file"] = task.absolute(config.task.file)
    return fields | _NOT_SAVED | {RECORD: record | {"files": digests(fields)}}


def without_source(config: ConfigDict) -> Fields:
    """Returns a config's fields for a dashboard, with only the name and the digest of its file."""
    fields = json.loads(config.to_json())
    file, source = fields["task"]["file"], fields["task"]["source"]
    digest = source and hashlib.sha256(source.encode()).hexdigest()
    return fields | {"task": {"file": file and os.path.basename(file), "sha256": digest}}


def _as_json(config: ConfigDict) -> Fields:
    """Returns a config's fields as JSON values, with the graph and the momentum that it selects."""
    fields = json.loads(factories.with_graph(config).to_json())
    if factories.leaves_momentum_open(fields["algorithm"]):
        fields["algorithm"]["rescale_momentum"] = True
    return fields


def to_config(saved: Fields, folder: storage.Path | None = None) -> ConfigDict:
    """Returns the config that a config.json holds, with the types that its fields had.

    Raises:
      ValueError: As in `read`.

    Examples:
      >>> to_config({"model": {"hidden": [8, 4]}}).model.hidden
      (8, 4)
    """
    tuples = {*default_fields(), *saved.get(RECORD, {}).get("tuples", ())}
    fields = by_dotted_name(read(saved, folder))
    fields |= {name: _as_tuples(fields[name]) for name in tuples & fields.keys()}
    if os.path.isfile(path := saved.get(RECORD, {}).get("task_file", "")):
        fields["task.file"] = path  # Otherwise the project has moved, and a relative path may work.
    config = default_config()
    with config.ignore_type():
        config.update(unflatten_dict(fields, sep="."))
    return config


def _as_tuples(value: Any) -> Any:
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value


def with_changes(saved: Fields, changes: Fields) -> Fields:
    """Returns a config.json with new values for some of jaxdec's fields, given by dotted name."""
    saved = copy.deepcopy(saved)
    for name in changes.keys() - migration.taken(saved):  # The user's own fields stay.
        group, _, field = name.rpartition(".")
        (saved[group] if group else saved)[field] = changes[name]
    return saved


def changed_files(saved: Fields, config: ConfigDict) -> list[str]:
    """Returns the fields whose files have changed since the config was saved.

    Raises:
      OSError: A file cannot be read.
    """
    before = saved.get(RECORD, {}).get("files", {})
    now = digests(json.loads(config.to_json())) if before else {}
    return [field for field, digest in before.items() if now.get(field, digest) != digest]


def read(saved: Fields, folder: storage.Path | None = None) -> Fields:
    """Returns the fields of a saved config. Those that it lacks get their defaults.

    `folder` is its workdir, if it has one.

    Raises:
      ValueError: The config has a format or a field from a newer version of jaxdec, or is
        incomplete.

    Examples:
      >>> read({"nodes": 4, "topology": {"name": "ring"}})["topology"]["lazy"]
      False
    """
    if (number := saved.get(RECORD, {}).get("format", FORMAT)) > FORMAT:
        raise ValueError(f"its config has format {number}, from a newer jaxdec; upgrade jaxdec")
    fields = migration.upgraded(saved, folder)
    known = {*default_fields(), *migration.own_fields(saved)}
    if unknown := sorted(x for x in fields.keys() - known if not x.startswith(task.SHADOWED)):
        raise ValueError(
            f"its config has {unknown[0]}={fields[unknown[0]]!r}, a field of a newer jaxdec; "
            "upgrade jaxdec"
        )
    if fields["task.file"] not in (None, task.OBJECTS) and fields["task.source"] is None:
        # A run would execute that file without asking for trust.
        raise ValueError(f"its config has task.file={fields['task.file']!r} but lacks task.source")
    return unflatten_dict(fields | _UNSET | _NOT_SAVED, sep=".")


def fields_of(config: ConfigDict) -> Fields:
    """Returns a config as a nested dict of JSON values, for comparison with a saved config."""
    fields = by_dotted_name(_as_json(config))
    return unflatten_dict(default_fields() | fields | _UNSET, sep=".")


def identity(config: ConfigDict) -> Fields:
    """Returns the config fields that identify a run, in a form that an upgrade does not change."""
    fields = by_dotted_name(json.loads(factories.with_graph(config).to_json())) | _UNSET
    own = {name: fields.pop(f"task.{name}") for name in ("file", "source")}
    fields["task.file"] = task.label(own)
    return unflatten_dict(migration.without_later_fields(fields, config), sep=".")


def files(config: Mapping[str, Any]) -> dict[str, list[pathlib.Path]]:
    """Returns the files that a config refers to, keyed by field name.

    A prepared dataset may have thousands of files, so only its JSON metadata is listed.

    Args:
      config: A nested dict, as in config.json. Fields may be missing.

    Examples:
      >>> files({"topology": {"matrices": "w.npy"}, "data": {"name": "digits"}})
      {'topology.matrices': [PosixPath('w.npy')]}
    """
    found = {}
    graph = file_field(config.get("topology", {}).get("name")) or "matrices"
    for group, field in (("topology", graph), ("clock", "measured")):
        path = config.get(group, {}).get(field)
        if isinstance(path, str | os.PathLike):
            found[f"{group}.{field}"] = [pathlib.Path(path).expanduser()]
    data = config.get("data", {})
    if data.get("synthetic"):
        return found
    if data.get("name") == conversations.NAME and data.get("files"):
        splits = record_files.find(data["files"], data.get("test_files"))
        found["data.files"] = splits.train
        if splits.test:
            found["data.test_files"] = splits.test
    name, given = data.get("name"), data.get("data_dir")
    if name == token_files.NAME and data.get("folder"):
        found["data.folder"] = list(token_files.files(prepared.root(given), data["folder"]))
    elif name in _FOLDERS:
        folder = records.location(_FOLDERS[name], prepared.root(given))
        found["data.name"] = sorted(folder.rglob("*.json"))
    elif name and name not in NAMES and not config.get("task", {}).get("file"):  # One of TFDS.
        found["data.name"] = sorted(records.location(name, prepared.root(given)).rglob("*.json"))
    return found


def digests(config: Mapping[str, Any]) -> dict[str, str]:
    """Returns a hash of the file contents for each config field that refers to files.

    The hashes do not depend on where the files are.

    Raises:
      OSError: A file cannot be read.
    """
    return {field: _digest_of(paths) for field, paths in files(config).items()}


def _digest_of(paths: list[pathlib.Path]) -> str:
    return hashlib.sha256("".join(map(digest, paths)).encode()).hexdigest()
