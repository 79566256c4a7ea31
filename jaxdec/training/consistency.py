"""What has to be the same on all processes of a run, which would train on wrongly or hang."""

import hashlib
import importlib.metadata
import json
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np
import orbax.checkpoint as ocp
from flax.traverse_util import flatten_dict, unflatten_dict
from ml_collections import ConfigDict

import jaxdec
from jaxdec import storage
from jaxdec.data import sources
from jaxdec.data.dataset import ArrayExamples, EvenlySpaced
from jaxdec.distributed import hosts
from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError
from jaxdec.training.build import Run, build
from jaxdec.training.checkpointing import checkpoint
from jaxdec.training.configuration import elastic, file_digests, serialization
from jaxdec.training.configuration.factories import differences
from jaxdec.training.tasks import task

PACKAGES = ("jax", "jaxlib", "flax", "optax", "numpy")
SETTINGS = ("jax_enable_x64", "jax_default_prng_impl", "jax_threefry_partitionable")
# Fields that each process has for itself, and names of files, which count by their content.
OWN = ("watchdog_seconds", "profile_steps", "wandb")
FILES = (
    *("restore", "task.file", "task.source", "data.data_dir", "data.folder"),
    *("topology.matrices", "clock.measured"),
)
READ = 2**26  # bytes of a split that are compared, at most
SHOWN = 4  # differences in an error


def built(config: ConfigDict, make: Callable[[], Run], world: World | None = None) -> Run:
    """The run that a config stands for, the same on all processes.

    Args:
      config: of the run.
      make: builds it.
      world: its processes; None: those of JAX.

    Raises:
      ConfigError: it is another one somewhere, or could not be built; on all processes.
    """
    if world is None and jax.process_count() == 1:
        return make()
    run: Run | None = None
    said: dict[str, Any] = {"given": _given(config)}
    try:
        if world is not None and config.nodes != world.size:
            raise ConfigError(
                f"config.nodes={config.nodes} workers, and mpirun started {world.size} processes; "
                f"write --config.nodes={world.size}, or mpirun -n {config.nodes}"
            )
        run = make()
        said["built"] = _built(run)
    except ConfigError as error:
        said["error"] = str(error)
    processes = world or hosts
    everyone = processes.gather(json.dumps(said))
    processes.on_process_0(lambda: compare([json.loads(each) for each in everyone]), ConfigError)
    assert run is not None
    return run


def build_alike(config: ConfigDict, world: World | None = None) -> Run:
    """The run of a config, the same on all processes.

    Raises:
      ConfigError: it cannot run, or does not on one of them; or they are given different ones.
    """
    config = elastic.fit_to_job(config, world)
    return built(config, lambda: build(config), world)


def compare(everyone: Sequence[dict[str, Any]]) -> None:
    """Compare what processes say of their runs.

    Raises:
      ConfigError: they differ, or one of them has an error.

    >>> compare([{"given": {"config": {"seed": 0}}}, {"given": {"config": {"seed": 5}}}])
    Traceback (most recent call last):
    jaxdec.errors.ConfigError: process 1 has another run than process 0, with config.seed: 0
    against 5; start all with the same command, data and packages
    """
    for part in ("given", "error", "built"):
        for process, theirs in enumerate(everyone):
            if part == "error" and part in theirs:
                raise ConfigError(theirs[part])
            found = differences(everyone[0].get(part, {}), theirs.get(part, {}))
            if found:
                more = f"; {len(found) - SHOWN} more" if len(found) > SHOWN else ""
                raise ConfigError(
                    f"process {process} has another run than process 0, with "
                    f"{'; '.join(found[:SHOWN])}{more}; start all with the same command, data and "
                    "packages"
                )


def _given(config: ConfigDict) -> dict[str, Any]:
    """What a process brings along: its config, but for files, and its packages."""
    fields = flatten_dict(serialization.fields_of(config), keep_empty_nodes=True, sep=".")
    versions = {name: importlib.metadata.version(name) for name in PACKAGES}
    return {
        "config": unflatten_dict(
            {name: value for name, value in fields.items() if name not in OWN + FILES}, sep="."
        ),
        "version of": versions
        | {"jaxdec": jaxdec.__version__, "Python": "{}.{}".format(*sys.version_info)},
        "setting": {name: getattr(jax.config, name) for name in SETTINGS},
    }


def _built(run: Run) -> dict[str, Any]:
    """What came of it: shapes of the model and its batches, and the content of files and data."""
    config, model = run.config, run.model
    digests = {
        field: digest[:8] for field, digest in file_digests.digests(config.to_dict()).items()
    }
    return {
        "config": digests
        | {"task": task.label(config.task.to_dict()), "restore": _source(config.restore)},
        "parameters": _shapes((model.params, model.statistics, model.frozen)),
        "batch": _shapes(run.abstract_batch()),
        "data": {name: _split(getattr(run.dataset, name)) for name in ("train", "test")},
    }


def _shapes(tree: Any) -> dict[str, str]:
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return {jax.tree_util.keystr(path): f"{x.shape} {x.dtype}" for path, x in leaves}


def _source(folder: str | None) -> str | None:
    """The run that this one starts from."""
    if folder is None:
        return None
    path = storage.path(folder, "config.restore")
    if not checkpoint.is_saved(path):
        return "gone"
    step = max(ocp.utils.checkpoint_steps(path / "checkpoints"))
    digest = hashlib.sha256((path / "config.json").read_bytes()).hexdigest()
    return f"{digest[:8]} at step {step}"


def _split(split: Any) -> str:
    """A split's size and, where it is in memory, a digest of its examples."""
    if split is None:
        return "none, or each node's own"
    if isinstance(split, list):
        return f"{len(split)} batches ({_digest(jax.tree.leaves(split))})"
    if not isinstance(split, ArrayExamples | sources.Arrays):
        return f"{len(split)} examples"
    size = sum(x.nbytes for x in jax.tree.leaves(split.take(np.zeros(1, int))))
    some = EvenlySpaced(split, max(1, READ // max(size, 1)))
    return f"{len(split)} examples ({_digest(jax.tree.leaves(some.take(np.arange(len(some)))))})"


def _digest(arrays: Iterable[Any]) -> str:
    """Of arrays: whole numbers as they are, others by some entries, which hosts may round apart."""
    found = hashlib.sha256()
    for x in map(np.asarray, arrays):
        if x.dtype.kind in "iub":
            found.update(np.ascontiguousarray(x).tobytes())
        else:
            few = x.reshape(-1)[np.linspace(0, x.size - 1, 16).astype(int)] if x.size else x
            found.update(" ".join(f"{value:.3g}" for value in few.reshape(-1)).encode())
    return found.hexdigest()[:8]
