"""Creates and checks the workdir, the folder that holds the files of one run."""

import contextlib
import json
import os
import platform
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from flax.traverse_util import unflatten_dict
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import elastic, permissions, serialization, task, used_code
from jaxdec.config.factories import ALL_REDUCING, differences
from jaxdec.config.saved_fields import by_dotted_name
from jaxdec.errors import ConfigError, flag, print_warning, setting
from jaxdec.storage import read_if_exists, retried, write_whole
from jaxdec.workdir import per_node, remedies

OUTPUTS = ("summary.json", "metrics.jsonl", "checkpoints", "plots")
DIVERGED = "diverged.txt"  # It tells a study that the run has ended without a result.
TRAINING_LOSS = "training_loss.json"  # The score by which a study chooses a rate.
FIRST_HOST = "first_host.txt"  # Without a shared disk, the other hosts note who has the run.

# These fields may change when a run resumes, because they change what it learns only by rounding.
# The exceptions are `accumulate`, `learned_state`, `node_microbatches` and `restore_rule`.
_FIXED_WHEN_FINISHED = ("eval_examples", "recalibrate_batches", "accumulate", "learned_state")
_RECORDED = (
    *_FIXED_WHEN_FINISHED,
    *("log_every", "eval_every", "checkpoint_every", "keep_every", "outer.checkpoint_minutes"),
    *("watchdog_seconds", "profile_steps", "wandb", "max_executables", "allow_unstable"),
    *("lift", "vmapped", "mesh.node", "mesh.data", "mesh.model", "model_parallel"),
    *("compiler_options", "wire_compression", "model.remat", "model.flash_attention"),
    *("restore_rule", "data.data_dir", "checkpoint_minutes", "node_microbatches"),
)
_MAY_CHANGE = frozenset(_RECORDED) | {
    *("elastic", "check_workdir", "eval_batch", "eval_nodes", "disable_passes", "deterministic"),
    "eval_pooled",
}
# Those that change a run's final scores only by rounding.
HARMLESS = _MAY_CHANGE - {
    *_FIXED_WHEN_FINISHED,
    *("node_microbatches", "restore_rule", "elastic", "eval_nodes", "data.data_dir"),
    "eval_pooled",
}
_SIZES = ("nodes", "batch_size", "accumulate")  # An elastic run fits these to its job.


def finished_summary(
    workdir: storage.Path, config: ConfigDict, *, may_edit: bool = False
) -> dict[str, Any] | None:
    """Returns the summary if the run of `config` has finished in a workdir. Writes nothing.

    With `may_edit`, a finished run may have another version of the config file.

    Raises:
      ConfigError: The folder holds a different run, or cannot be read.
    """
    if not check(workdir, config, may_edit=may_edit):
        return None
    with as_unusable(workdir):
        _warn_of_changes(workdir, config)
        return read_summary(workdir)


def create(workdir: storage.Path, config: ConfigDict) -> None:
    """Writes config.json, unless it exists. Hold the lock, or another job could replace it.

    Raises:
      ConfigError: The folder holds a different run, or cannot be written.
    """
    if not check(workdir, config):
        text = json.dumps(serialization.to_json(config), indent=2) + "\n"
        with as_unusable(workdir):
            mode = permissions.for_source(config.task.source, path := workdir / "config.json")
            storage.write_atomically(path, text.encode(), mode=mode)


def check(workdir: storage.Path, config: ConfigDict, *, may_edit: bool = False) -> bool:
    """Returns whether a workdir already holds the run of `config`. Writes nothing.

    Raises:
      ConfigError: The folder holds a different run, or cannot be read.
    """
    path = workdir / "config.json"
    with as_unusable(workdir):
        if retried(f"reading {path}", path.exists):
            _check_same_run(workdir, config, may_edit)
            return True
        if problem := saved_elsewhere(workdir):
            raise ConfigError(problem)
        if found := [name for name in OUTPUTS if (workdir / name).exists()]:
            raise ConfigError(
                f"{flag('workdir')}={workdir} holds outputs ({', '.join(found)}) of an unknown "
                "run, without its config.json, so that run cannot be resumed; use another "
                f"{flag('workdir')}"
            )
    return False


def has_begun(workdir: storage.Path | None) -> bool:
    """Returns whether there is a workdir, and it holds a run."""
    return workdir is not None and bool(read_or_empty(workdir / "config.json"))


def has_ended(workdir: storage.Path | None) -> bool:
    """Returns whether there is a workdir, and its run has finished or diverged."""
    return workdir is not None and any((workdir / x).exists() for x in ("summary.json", DIVERGED))


def note_divergence(workdir: storage.Path | None, error: Exception) -> None:
    """Saves the error of a run that has diverged, if this host has its workdir."""
    if workdir is not None and workdir.exists():
        (workdir / DIVERGED).write_bytes(str(error).encode())


def saved_elsewhere(workdir: storage.Path) -> str:
    """Returns why a run must not start anew, if this host has sent its checkpoints to another."""
    if (note := read_if_exists(workdir / FIRST_HOST)) is None:
        return ""
    if copies := sorted(path.parent for path in workdir.glob("*/checkpoints")):
        return (
            f"{flag('workdir')}={workdir} holds no checkpoint itself, but {copies[-1]} on "
            f"{platform.node()} does; move that folder's contents up into {workdir}"
        )
    return (
        f"{flag('workdir')}={workdir} has no checkpoint on the first host, but {platform.node()} "
        f"has sent some to {note.decode().strip() or 'another'}; copy the folder from there, or, "
        f"to start anew, use another {flag('workdir')} or remove the file {workdir / FIRST_HOST} "
        "on all hosts"
    )


@contextlib.contextmanager
def as_unusable(workdir: storage.Path) -> Iterator[None]:
    """Turns a failure to read or write a workdir into a `ConfigError`."""
    try:
        with storage.as_os_error():
            yield
    except (OSError, json.JSONDecodeError) as error:
        raise ConfigError(
            f"{flag('workdir')}={workdir} cannot be used: {error}; choose another folder"
        ) from error


def _check_same_run(workdir: storage.Path, config: ConfigDict, may_edit: bool) -> None:
    theirs = read_config(workdir, f"{flag('workdir')}={workdir}")
    ours = serialization.fields_of(config)
    if ours["elastic"] and _is_resized(theirs, ours):
        theirs |= {name: ours[name] for name in _SIZES}
    if ours["participation"] < 1 and not min(x["recalibrate_batches"] for x in (theirs, ours)):
        theirs["recalibrate_batches"] = ours["recalibrate_batches"]  # 0 leaves it to the run.
    is_finished = read_summary(workdir) is not None
    if may_edit and is_finished and theirs["task"]["source"] and ours["task"]["source"]:
        theirs["task"]["source"] = ours["task"]["source"]
    ignored = _MAY_CHANGE - set(_FIXED_WHEN_FINISHED) if is_finished else _MAY_CHANGE
    if found := differences(_comparable_fields(theirs, ignored), _comparable_fields(ours, ignored)):
        source = remedies.to_restore(workdir)
        remedy = remedies.for_other_config(
            workdir, is_of_fit=theirs["task"]["file"] == task.OBJECTS
        )
        if all(each.startswith("steps: ") for each in found):
            remedy = (
                f"to train further, use another {flag('workdir')} with "
                f"{setting('restore')}={source}"
            )
        elif all(each.startswith(("restore: ", "skip_batches: ")) for each in found):
            remedy += f", which can start from {setting('restore')}={source}/checkpoints/STEP"
        elif all(each.startswith("nodes: ") for each in found):
            remedy = f"set {setting('elastic')}=True to resume it, or use another {flag('workdir')}"
        raise ConfigError(
            f"{flag('workdir')}={workdir} holds another run, with {'; '.join(found)}; {remedy}"
        )
    if changed := serialization.changed_files(_json(workdir / "config.json"), config):
        raise ConfigError(
            f"{flag('workdir')}={workdir} holds a run that began with other input files "
            f"({', '.join(map(setting, changed))}); put those back, or use another "
            f"{flag('workdir')}, which can start from "
            f"{setting('restore')}={remedies.to_restore(workdir)}"
        )


def _is_resized(theirs: dict[str, Any], ours: dict[str, Any]) -> bool:
    """Returns whether two configs differ in nodes, or in `accumulate` and the batch's rounding."""
    if theirs["nodes"] != ours["nodes"]:
        return True
    shares = max(elastic.shares_per_node(ConfigDict(each)) for each in (theirs, ours))
    is_rounded = abs(theirs["batch_size"] - ours["batch_size"]) < ours["nodes"] * shares
    return theirs["accumulate"] != ours["accumulate"] and is_rounded


def _warn_of_changes(workdir: storage.Path, config: ConfigDict) -> None:
    """Warns of the accepted changes that affect what a run learns."""
    theirs = read_config(workdir, f"{flag('workdir')}={workdir}")
    ours = serialization.fields_of(config)
    names = (*_SIZES, "restore_rule")
    found = "; ".join(differences({x: theirs[x] for x in names}, {x: ours[x] for x in names}))
    before, now = elastic.microbatch_size(theirs), elastic.microbatch_size(ours)
    if found and read_summary(workdir) is not None:
        print_warning(
            f"{flag('workdir')}={workdir} holds a finished run with {found}, so its results are "
            f"those of the values before 'vs.'; use another {flag('workdir')} to train with the "
            "new ones"
        )
    elif before != now and config.task.file is not None:
        print_warning(
            f"the run resumes with {found}, so your loss gets {now} examples at a time instead of "
            f"{before}; unless it is a mean over examples, resume with the values before 'vs.'"
        )


def record_size(workdir: storage.Path, config: ConfigDict) -> None:
    """Updates config.json when a run resumes with another number of nodes or other settings."""
    stored = _json(path := workdir / "config.json")
    theirs = by_dotted_name(serialization.read(stored))
    ours = by_dotted_name(serialization.fields_of(config))
    changes = {name: ours[name] for name in _RECORDED if ours[name] != theirs[name]}
    if (stored["nodes"], stored["batch_size"]) != (config.nodes, config.batch_size):
        changes |= {name: ours[name] for name in ("nodes", "batch_size")}
        stored["elastic"] = True
    if changes:
        mode = permissions.for_copy(path, path)
        write_json(path, serialization.with_changes(stored, changes), mode=mode)


def has_other_source(workdir: storage.Path, config: ConfigDict) -> bool:
    """Returns whether a workdir's run uses other code of its config file than `config` does."""
    if config.task.source is None or not has_begun(workdir):
        return False
    return used_code.digest(read_config(workdir, str(workdir))) != used_code.digest(config)


def record_source(workdir: storage.Path, config: ConfigDict) -> None:
    """Updates config.json when a run is scored with an edited config file."""
    if has_other_source(workdir, config):
        path, source = workdir / "config.json", config.task.source
        content = serialization.with_changes(_json(path), {"task.source": source})
        write_json(path, content, mode=permissions.for_source(source, path))


def split_path(path: storage.Path) -> tuple[storage.Path, int | None]:
    """Returns the workdir of a path, and the step if the path names one of its checkpoints.

    >>> split_path(storage.path("run/checkpoints/40"))
    (PosixPath('run'), 40)
    """
    is_step = path.parent.name == "checkpoints" and path.name.isdecimal()
    if not is_step or retried(f"reading {path}", (path / "config.json").exists):
        return path, None
    folder = path.parent.parent
    is_of_node = folder.parent.name == per_node.FOLDER and not (folder / "config.json").exists()
    return folder.parent.parent if is_of_node else folder, int(path.name)


def read_summary(workdir: storage.Path) -> dict[str, Any] | None:
    """Returns the summary of a finished run, or None if the run has not finished.

    Raises:
      ConfigError: The summary is damaged.
    """
    path = workdir / "summary.json"
    if (content := read_if_exists(path)) is None:
        return None
    with contextlib.suppress(ValueError):
        if isinstance(summary := json.loads(content), dict):
            return summary
    raise ConfigError(
        f"{path} is damaged; remove it and rerun the training command, which resumes from the last "
        "checkpoint and writes it again"
    )


def read_or_empty(path: storage.Path) -> dict[str, Any]:
    """Returns a file's JSON object, if any. The check of the workdir reports an invalid file."""
    try:
        return dict(json.loads(read_if_exists(path) or "{}"))
    except (TypeError, ValueError):
        return {}


def num_nodes_of(
    folder: storage.Path, config: ConfigDict, field: str, *, may_switch: bool = False
) -> int:
    """Returns the node count of a saved run, after checking that it is compatible with `config`.

    Args:
      folder: The workdir of the saved run.
      config: The config of the new run.
      field: The option that named the folder, for error messages.
      may_switch: Whether one of the runs may gossip, and the other use an all-reduce.

    Raises:
      ConfigError: The folder holds no run, or one with a different model or algorithm.
    """
    theirs = read_config(folder, f"{field}={folder}")
    ours = serialization.fields_of(config)
    if may_switch and is_switch(theirs, ours):
        ours["algorithm"] = theirs["algorithm"]
    if found := differences(_shape_of(theirs), _shape_of(ours)):
        raise ConfigError(
            f"{field}={folder} has a different model or algorithm ({'; '.join(found)}); set these "
            "config fields to the saved values, which come before 'vs.'"
        )
    return theirs["nodes"]


def is_switch(before: dict[str, Any], now: dict[str, Any]) -> bool:
    """Returns whether one of two configs gossips, and the other uses an all-reduce."""
    return sum(config["algorithm"]["name"] in ALL_REDUCING for config in (before, now)) == 1


def read_config(folder: storage.Path, named: str) -> dict[str, Any]:
    """Reads a workdir's config.json, with defaults for the fields that it lacks.

    `named` is how error messages refer to the workdir.

    Raises:
      ConfigError: The folder holds no run, or one from a newer version of jaxdec.
    """
    return _parsed(folder, named, serialization.read)


def saved_config(folder: storage.Path, named: str) -> ConfigDict:
    """Like `read_config`, but returns a config from which the run can be built again."""
    config = _parsed(folder, named, serialization.to_config)
    if config.task.source is not None:
        original = os.fspath(storage.absolute(folder / "config.json"))
        permissions.originals.setdefault(config.task.source, original)
    return config


def _parsed[T](folder: storage.Path, named: str, parse: Callable[..., T]) -> T:
    try:
        content = _json(folder / "config.json")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{named} holds no run ({error}); check the path") from error
    try:
        return parse(content, folder)
    except ValueError as error:
        raise ConfigError(f"{named} cannot be read: {error}") from error


def _json(path: storage.Path) -> dict[str, Any]:
    if (stored := read_if_exists(path)) is None:
        raise FileNotFoundError(f"{path} does not exist")
    content = json.loads(stored)
    if not isinstance(content, dict):
        raise OSError(f"{path.name} is not a config, because it does not hold a JSON object")
    return content


def _comparable_fields(
    config: dict[str, Any], ignored: Iterable[str] = _MAY_CHANGE
) -> dict[str, Any]:
    """Returns a config without the fields that may change when its run is resumed."""
    unused = () if config["clock"]["enabled"] else ("clock.method",)
    fields = unflatten_dict(by_dotted_name(config) | dict.fromkeys((*ignored, *unused)), sep=".")
    return fields | {"task": used_code.label(config)}


def _shape_of(config: dict[str, Any]) -> dict[str, Any]:
    """Returns the config fields that determine the shapes of one node's state."""
    algorithm = {"name": config["algorithm"]["name"]}
    if config["task"]["file"] is not None:
        return {"algorithm": algorithm}  # A custom task may use `config.model` in any way.
    return {"model": _comparable_fields(config)["model"], "algorithm": algorithm}


def write_json(
    path: storage.Path, content: dict[str, Any], *, mode: int = storage.USUAL_MODE
) -> None:
    """Writes a JSON file atomically."""
    write_whole(path, json.dumps(content, indent=2) + "\n", mode=mode)
