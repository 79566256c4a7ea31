"""Checks that all processes use the same config, model, data, loss and optimizer.

A mismatch would hang or corrupt training.
"""

import hashlib
import importlib.metadata
import json
import socket
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np
from flax.traverse_util import unflatten_dict
from ml_collections import ConfigDict

import jaxdec
from jaxdec import storage
from jaxdec.config import serialization, task
from jaxdec.config.factories import differences
from jaxdec.config.saved_fields import by_dotted_name
from jaxdec.data import sources
from jaxdec.data.dataset import ArrayExamples, EvenlySpaced
from jaxdec.distributed import job_file
from jaxdec.errors import ConfigError, first_few, flag, print_warning, setting
from jaxdec.identity import package, record
from jaxdec.run.processes import JAX_PROCESSES, Processes
from jaxdec.run.run import Run
from jaxdec.workdir import stored, workdir

PACKAGES = ("jax", "jaxlib", "flax", "optax", "numpy")
# `OWN` fields may differ between processes. `FILES` are compared by content rather than by path.
OWN = ("watchdog_seconds", "profile_steps", "wandb")
FILES = (
    *("restore", "task.file", "task.source", "data.data_dir", "data.folder"),
    *("topology.matrices", "clock.measured", "data.files", "data.test_files", "model.pretrained"),
    *("model.base", "topology.file"),
)
READ = 2**26  # At most this many bytes of a dataset split are compared.
SHOWN = 4  # An error lists at most this many differences.


def built(config: ConfigDict, make: Callable[[], Run], processes: Processes = JAX_PROCESSES) -> Run:
    """Builds a run and checks that it is the same on all processes.

    With `check_workdir=False`, the user's loss and optimizer are not compared.

    Args:
      config: The run's config.
      make: A function that builds the run.
      processes: The processes of the run.

    Raises:
      ConfigError: The runs differ, or one could not be built. All processes raise it.
    """
    if processes.count == 1 and processes.nodes is None:
        return make()
    run: Run | None = None
    report: dict[str, Any] = {"given": _describe_inputs(config), "host": socket.gethostname()}
    try:
        if (size := processes.nodes) not in (None, config.nodes):
            raise ConfigError(
                f"{setting('nodes')}={config.nodes}, but mpirun started {size} processes; set "
                f"{flag(setting('nodes'))}={size}, or use mpirun -n {config.nodes} --bind-to none"
            )
        run = make()
        report["built"] = _describe_run(run)
        if run.settings.check_workdir:
            code = record.describe_code(run, None, None, own_tests=False)
            report["identity"] = vars(record.Identity(code, record.environment(run.program)))
    except ConfigError as error:
        report["error"] = str(error)
    everyone = [json.loads(each) for each in processes.gather(json.dumps(report))]
    processes.on_first(lambda: compare(everyone), ConfigError)
    assert run is not None
    return run


def compare(everyone: Sequence[dict[str, Any]]) -> None:
    """Checks that all processes are about to train the same run.

    `everyone` holds one description per process, with items such as its config and data hashes.

    Raises:
      ConfigError: The descriptions differ, or one of them reports an error.

    Examples:
      >>> compare([{"given": {"config": {"seed": 0}}}, {"given": {"config": {"seed": 5}}}])
      Traceback (most recent call last):
      jaxdec.errors.ConfigError: process 0 and process 1 differ in config.seed: 0 vs. 5; ...
    """
    _compare_part(everyone, "given")
    errors = [each.get("error") for each in everyone]
    if failed := [process for process, error in enumerate(errors) if error is not None]:
        job_file.tell(blamed=failed if errors[0] is None else [])
        where = f"{_named(everyone, failed[0])}: " if len(set(errors)) > 1 else ""
        raise ConfigError(f"{where}{errors[failed[0]]}")
    _compare_part(everyone, "built")
    if "identity" in everyone[0]:
        _compare_code([record.Identity.from_json(each["identity"]) for each in everyone])


def _compare_code(everyone: Sequence[record.Identity]) -> None:
    unlike = [record.differences(everyone[0], x) if x != everyone[0] else [] for x in everyone]
    if blamed := [i for i, found in enumerate(unlike) if any(x.is_known for x in found)]:
        job_file.tell(blamed=blamed)
        first = next(x for x in unlike[blamed[0]] if x.is_known)
        raise ConfigError(
            f"process 0 and process {first_few(blamed, SHOWN)} differ in the {first.text}; start "
            "the same version of your code on every host, or if you intend this, set "
            f"{setting('check_workdir')}=False"
        )
    if found := next(filter(None, unlike), None):
        print_warning(f"jaxdec cannot compare the {found[0].text} between the processes")


def _compare_part(everyone: Sequence[dict[str, Any]], part: str) -> None:
    described = [_with_spelled_fields(each.get(part, {})) for each in everyone]
    unlike = [differences(described[0], each) for each in described]
    if others := [process for process, found in enumerate(unlike) if found]:
        job_file.tell(blamed=others)
        found = unlike[others[0]]
        more = f"; {len(found) - SHOWN} more" if len(found) > SHOWN else ""
        raise ConfigError(
            f"process 0 and process {others[0]} differ in {'; '.join(found[:SHOWN])}{more}; start "
            f"{_named(everyone, others[0])} with the same command, data and packages as process 0"
        )


def _with_spelled_fields(description: dict[str, Any]) -> dict[str, Any]:
    fields = {setting(name): value for name, value in description.get("config", {}).items()}
    return {name: value for name, value in description.items() if name != "config"} | fields


def _named(everyone: Sequence[dict[str, Any]], process: int) -> str:
    host = everyone[process].get("host")
    return f"process {process} on {host}" if host else f"process {process}"


def _describe_inputs(config: ConfigDict) -> dict[str, Any]:
    """Describes this process's config (without file paths), package versions and JAX settings."""
    fields = by_dotted_name(serialization.fields_of(config))
    versions = {name: importlib.metadata.version(name) for name in PACKAGES}
    if config.check_workdir:
        versions["jaxdec's source"] = package.digest()
    return {
        "config": unflatten_dict(
            {name: value for name, value in fields.items() if name not in OWN + FILES}, sep="."
        ),
        "version of": versions
        | {"jaxdec": jaxdec.__version__, "Python": "{}.{}".format(*sys.version_info)},
        "setting": record.jax_options(),
    }


def _describe_run(run: Run) -> dict[str, Any]:
    """Describes a built run by its model and batch shapes, and digests of its files and data."""
    config, model, dataset = run.config, run.program.model, run.data.dataset
    digests = {
        field: digest[:8] for field, digest in serialization.digests(config.to_dict()).items()
    }
    # On a mesh, it depends on the workdir whether all hosts need the source.
    source = bool(config.restore) if jax.process_count() > 1 else _describe_source(config.restore)
    return {
        "config": digests | {"task": task.label(config.task.to_dict()), "restore": source},
        "revision of the pretrained model": run.program.origin and run.program.origin.revision,
        "parameters": _shapes((model.params, model.statistics, model.frozen)),
        "batch": _shapes(run.program.abstract_batch()),
        "graphs": run.settings.graphs and run.settings.graphs.digest()[:8],
        "data": {"train": _describe_split(dataset.train), "test": "none"}
        | {f"test {name}".strip(): _describe_split(x) for name, x in dataset.test_sets.items()}
        | {"order of test sets": list(dataset.test_sets) or [""]},
    }


def _shapes(tree: Any) -> dict[str, str]:
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return {jax.tree_util.keystr(path): f"{x.shape} {x.dtype}" for path, x in leaves}


def check_same_checkpoint(field: str, folder: str | None) -> None:
    """Raises `ConfigError` unless all JAX processes find the same checkpoint in `folder`."""
    if folder is None or jax.process_count() == 1:
        return
    found = JAX_PROCESSES.gather(str(_describe_source(folder)))
    if len(found := JAX_PROCESSES.on_first(lambda: [*dict.fromkeys(found)], ConfigError)) > 1:
        raise ConfigError(
            f"the processes differ in {field}={folder}: {' vs. '.join(found)}; copy that folder "
            "to all hosts"
        )


def _describe_source(folder: str | None) -> str | None:
    """Describes the checkpoint that `config.restore` points to."""
    if folder is None:
        return None
    path, step = workdir.split_path(storage.path(folder, setting("restore")))
    if not stored.steps(path):
        return "missing"
    step = max(stored.steps(path)) if step is None else step
    digest = hashlib.sha256((path / "config.json").read_bytes()).hexdigest()
    return f"{digest[:8]} at step {step}"


def _describe_split(split: Any) -> str:
    """Describes a dataset split by its size and, if it is in memory, a digest of its examples."""
    if split is None:
        return "none, or each node's own"
    if isinstance(split, list):
        return f"{len(split)} batches ({_digest(jax.tree.leaves(split))})"
    if not isinstance(split, ArrayExamples | sources.ArraySource):
        return f"{len(split)} examples"
    size = sum(x.nbytes for x in jax.tree.leaves(split.take(np.zeros(1, int))))
    some = EvenlySpaced(split, max(1, READ // max(size, 1)))
    return f"{len(split)} examples ({_digest(jax.tree.leaves(some.take(np.arange(len(some)))))})"


def _digest(arrays: Iterable[Any]) -> str:
    """Returns a short hash of arrays, for comparing data between hosts.

    Integer arrays are hashed exactly. Of a float array, only a few rounded values are hashed,
    because hosts may round differently.
    """
    found = hashlib.sha256()
    for x in map(np.asarray, arrays):
        if x.dtype.kind in "iub":
            found.update(np.ascontiguousarray(x).tobytes())
        else:
            few = x.reshape(-1)[np.linspace(0, x.size - 1, 16).astype(int)] if x.size else x
            found.update(" ".join(f"{value:.3g}" for value in few.reshape(-1)).encode())
    return found.hexdigest()[:8]
