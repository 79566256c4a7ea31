"""The folder of a run: one run each, files written whole or not at all."""

import contextlib
import fcntl
import json
import os
import platform
import sys
from collections.abc import Iterator
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.errors import ConfigError
from jaxdec.training.checkpointing.checkpoint import retried
from jaxdec.training.configuration import serialization
from jaxdec.training.configuration.factories import differences
from jaxdec.training.tasks import task

OUTPUTS = ("summary.json", "metrics.jsonl", "checkpoints", "plots")


def create_or_resume(workdir: storage.Path, config: ConfigDict) -> dict[str, Any] | None:
    """Make the folder this run's, by its config.json.

    Returns:
      The summary of this very run where it has finished; otherwise None.

    Raises:
      ConfigError: the folder holds another run, or cannot be written.
    """
    try:
        with storage.as_os_error():
            return _create_or_resume(workdir, config)
    except (OSError, json.JSONDecodeError) as error:
        raise ConfigError(f"--workdir={workdir} cannot be used: {error}; write another") from error


def _create_or_resume(workdir: storage.Path, config: ConfigDict) -> dict[str, Any] | None:
    path = workdir / "config.json"
    workdir.mkdir(parents=True, exist_ok=True)
    if retried(f"reading {path}", path.exists):
        _check_same_run(workdir, config)
    elif found := [name for name in OUTPUTS if (workdir / name).exists()]:
        raise ConfigError(
            f"--workdir={workdir} holds {', '.join(found)} of an unknown run, without its "
            "config.json; write another --workdir"
        )
    else:
        write_json(path, serialization.to_json(config))
    return read_summary(workdir)


def _check_same_run(workdir: storage.Path, config: ConfigDict) -> None:
    theirs, ours = read_config(workdir, f"--workdir={workdir}"), serialization.fields_of(config)
    if ours["elastic"] and ours["nodes"] != theirs["nodes"]:
        theirs |= _size_fields(theirs, config)
    if found := differences(_compared(theirs), _compared(ours)):
        remedy = "write another --workdir, or remove that one"
        if all(each.startswith("steps: ") for each in found):
            remedy = f"write another --workdir, and config.restore={workdir} to go on"
        elif all(each.startswith("nodes: ") for each in found):
            remedy = "set config.elastic=True to resume it, or use another --workdir"
        raise ConfigError(
            f"--workdir={workdir} holds another run, with {'; '.join(found)}; {remedy}"
        )
    if changed := serialization.changed_files(_json(workdir / "config.json"), config):
        raise ConfigError(
            f"--workdir={workdir} holds a run whose files have changed since it began, of "
            f"config.{', config.'.join(changed)}; put them back, or write another --workdir"
        )


def _size_fields(stored: dict[str, Any], config: ConfigDict) -> dict[str, Any]:
    """Returns the fields of a stored config that change when an elastic run is resized."""
    mesh = stored["mesh"] | {"node": config.mesh.node}
    return {"nodes": config.nodes, "batch_size": config.batch_size, "mesh": mesh, "elastic": True}


def record_size(workdir: storage.Path, config: ConfigDict) -> None:
    """Updates config.json when an elastic run resumes with another number of nodes."""
    stored = _json(workdir / "config.json")
    if stored["nodes"] != config.nodes:
        write_json(workdir / "config.json", stored | _size_fields(stored, config))


def read_summary(workdir: storage.Path) -> dict[str, Any] | None:
    """Returns the summary of a finished run, or None if the run has not finished."""
    content = read_if_exists(workdir / "summary.json")
    return None if content is None else json.loads(content)


def read_if_exists(path: storage.Path) -> bytes | None:
    """Returns the content of a file, or None if it does not exist. Failed reads are retried.

    Raises:
      CheckpointError: The file exists and cannot be read.
    """

    def read() -> bytes | None:
        return path.read_bytes() if path.exists() else None

    return retried(f"reading {path}", read)


def check_shared(workdir: storage.Path) -> None:
    """Check that this process sees what process 0 claimed.

    Raises:
      ConfigError: it does not.
    """
    if not (workdir / "config.json").exists():
        raise ConfigError(
            f"--workdir={workdir} is not here what it is to process 0; write one on a file system "
            "that all hosts share, or in a bucket (gs://...)"
        )


def num_nodes_of(folder: storage.Path, config: ConfigDict, field: str = "config.restore") -> int:
    """The number of nodes of the run in `folder`, whose checkpoint a run of `config` starts from.

    Args:
      folder: of the other run.
      config: of this run.
      field: that named the folder, for errors.

    Raises:
      ConfigError: no run is there, or one of another model or algorithm.
    """
    theirs = read_config(folder, f"{field}={folder}")
    found = differences(_shape_of(theirs), _shape_of(serialization.fields_of(config)))
    if found:
        raise ConfigError(
            f"{field}={folder} is of another run, with {'; '.join(found)}; make them equal"
        )
    return theirs["nodes"]


def read_config(folder: storage.Path, named: str) -> dict[str, Any]:
    """The config of the run in a folder, which errors call `named`: every field of this version.

    Raises:
      ConfigError: no run is there, or one of a newer version.
    """
    try:
        content = _json(folder / "config.json")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{named} holds no run ({error}); write another") from error
    try:
        return serialization.read(content)
    except ValueError as error:
        raise ConfigError(f"{named} cannot be read: {error}") from error


def _json(path: storage.Path) -> dict[str, Any]:
    if (stored := read_if_exists(path)) is None:
        raise FileNotFoundError(f"{path} does not exist")
    content = json.loads(stored)
    if not isinstance(content, dict):
        raise OSError(f"{path.name} is not a config")
    return content


@contextlib.contextmanager
def locked(workdir: storage.Path) -> Iterator[None]:
    """Inside, no other process writes to a folder; one that is killed leaves it free.

    Buckets and some network file systems have no locks, so they get no such protection.

    Raises:
      ConfigError: another process is inside.
    """
    if storage.is_remote(workdir):
        yield
        return
    workdir.mkdir(parents=True, exist_ok=True)
    with open(workdir / "lock", "a+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            file.seek(0)
            who = file.read().strip() or "another run"
            raise ConfigError(
                f"--workdir={workdir} is in use by {who}; wait for it, or write another --workdir"
            ) from error
        except OSError as error:
            print(
                f"warning: the file system of {workdir} has no locks ({error.strerror}); make sure "
                "that no second job uses this workdir",
                file=sys.stderr,
            )
        file.truncate(0)
        file.write(f"process {os.getpid()} on {platform.node()}\n")
        file.flush()
        yield


def _compared(config: dict[str, Any]) -> dict[str, Any]:
    return config | {"task": task.label(config["task"]), "elastic": None, "check_workdir": None}


def _shape_of(config: dict[str, Any]) -> dict[str, Any]:
    """What decides the shapes of a run's state, beside the number of nodes."""
    algorithm = {"name": config["algorithm"]["name"]}
    if config["task"]["file"] is not None:
        return {"algorithm": algorithm}  # what a task makes of config.model is its own affair
    return {"model": config["model"], "algorithm": algorithm}


def write_whole(path: storage.Path, text: str) -> None:
    """Write a file whole or not at all."""
    storage.write_atomically(path, text.encode())


def write_json(path: storage.Path, content: dict[str, Any]) -> None:
    """Write a JSON file whole or not at all."""
    write_whole(path, json.dumps(content, indent=2) + "\n")
