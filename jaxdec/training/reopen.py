"""The result of a run again, from its folder."""

from typing import Any

import flax.linen as nn
import jax
import orbax.checkpoint as ocp
from flax.traverse_util import unflatten_dict
from ml_collections import ConfigDict

from jaxdec import nodes, storage
from jaxdec.errors import ConfigError
from jaxdec.models.pure import Pure, take_apart
from jaxdec.training import frozen, restore
from jaxdec.training.arrays import Flat, read_nodes
from jaxdec.training.build import build
from jaxdec.training.metrics import read_records
from jaxdec.training.result import Result
from jaxdec.training.task import OBJECTS, announce_stored_code
from jaxdec.training.workdir import read_config, read_summary

PyTree = Any


def load(workdir: storage.PathLike, model: Any = None) -> Result:
    """The result of a run, from the newest checkpoint in its folder.

    If a config file with `task(config)` defined the run, its Python source is stored in
    config.json, and this function executes it. Use `jaxdec.load_arrays` for a workdir that you do
    not trust.

    Args:
      workdir: The run's local folder or `gs://` URL.
      model: one like that which `jaxdec.fit` was given, whose values do not matter. A run of a
        config needs none.

    Raises:
      ConfigError: no run is there, it has no checkpoint, or it is of another model.
      CheckpointError: the checkpoint cannot be read.
    """
    folder = storage.path(workdir, "workdir")
    config = ConfigDict(read_config(folder, f"workdir={folder}"))
    found = read_summary(folder) or {}
    if config.task.file == OBJECTS:
        step, pure, stacked, mean = _of_model(folder, config, model)
    else:
        step, pure, stacked, mean = _of_config(folder, config)
    return Result(pure, stacked, mean, read_records(folder), {"steps": step} | found)


def _of_config(folder: storage.Path, config: ConfigDict) -> tuple[int, Pure, Any, Any]:
    announce_stored_code(config, folder / "config.json")
    config.lift = "simulate"  # one device is enough
    config.wire_compression = False  # nothing is sent
    run = frozen.restored(build(config), folder)
    like = run.abstract_state()
    checkpoints, step = restore.open_latest(folder, str(folder), config, like)
    state = restore.as_saved(checkpoints, step, like)
    stacked = state.params, state.statistics
    return step, run.model, stacked, run.evaluation().mean_model(*stacked)


def _of_model(folder: storage.Path, config: ConfigDict, model: Any) -> tuple[int, Pure, Any, Any]:
    if model is None:
        raise ConfigError(
            f"workdir={folder} was written by jaxdec.fit, and no file defines its model; write "
            "jaxdec.load(workdir, model=...), with one like that"
        )
    step, params, statistics = read_nodes(folder)
    if statistics and config.recalibrate_batches:
        raise ConfigError(
            f"workdir={folder} has recalibrate_batches={config.recalibrate_batches}, which takes "
            "the data again; call the same jaxdec.fit(...), which gives the finished result"
        )
    if isinstance(model, nn.Module):
        variables = {"params": unflatten_dict(params), **unflatten_dict(statistics)}
        pure = take_apart((model, variables))
        pure = pure._replace(frozen=frozen.read(None, folder) or pure.frozen)
        stacked = pure.params, pure.statistics
    else:
        trained = {".".join(path).removesuffix(".value") for path in params}
        pure = take_apart(model, lambda path, x: ".".join(map(str, path)) in trained)
        stacked = _like(pure.params, params, folder), _like(pure.statistics, statistics, folder)
        pure = pure._replace(frozen=frozen.read(pure.frozen, folder))
    return step, pure, stacked, jax.jit(nodes.mean)(stacked)


def _like(tree: PyTree, arrays: Flat, folder: storage.Path) -> PyTree:
    """Stacked arrays in the structure of one node's tree."""
    flat = ocp.tree.to_flat_dict(tree)
    ours = {path: tuple(x.shape) for path, x in flat.items()}
    theirs = {path: tuple(x.shape[1:]) for path, x in arrays.items()}
    if ours != theirs:
        path = next(p for p in ours.keys() | theirs.keys() if ours.get(p) != theirs.get(p))
        raise ConfigError(
            f"workdir={folder} is of another model: {'.'.join(path)} has {theirs.get(path)} there, "
            f"and {ours.get(path)} in model; write one like that which was trained"
        )
    return ocp.tree.from_flat_dict(arrays, target=tree)
