"""Loads the result of a run from its workdir."""

import re
from typing import Any

import flax.linen as nn
import jax
from flax.traverse_util import unflatten_dict
from ml_collections import ConfigDict

from jaxdec import nodes, storage
from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.models.adapters import flax_linen
from jaxdec.models.precision import with_master_weights
from jaxdec.models.pure import Pure, take_apart
from jaxdec.training.build import build
from jaxdec.training.checkpointing import frozen, migration, restore
from jaxdec.training.checkpointing.checkpoint import Checkpoints
from jaxdec.training.checkpointing.frozen_files import stacked_frozen
from jaxdec.training.checkpointing.workdir import read_config, read_summary
from jaxdec.training.placement import Placement
from jaxdec.training.reporting.metrics import read_records
from jaxdec.training.results.arrays import read_nodes
from jaxdec.training.results.result import Result
from jaxdec.training.tasks.task import OBJECTS, announce_stored_code


def load(workdir: storage.PathLike, model: Any = None) -> Result:
    """Loads the result of a run from the newest checkpoint in its workdir.

    If a config file with `task(config)` defined the run, its Python source is stored in
    config.json, and this function executes it. Use `jaxdec.load_arrays` for a workdir that you do
    not trust.

    Args:
      workdir: The run's local folder or `gs://` URL.
      model: A model with the structure of the one passed to `jaxdec.fit`. Its values are ignored. A
        run that was trained from a config file does not need it.

    Returns:
      A `Result`, as `jaxdec.fit` returns it.

    Raises:
      ConfigError: The folder holds no checkpoint, or `model` does not match it.
      CheckpointError: The checkpoint cannot be read.

    Examples:
      >>> import tempfile, numpy as np, jaxdec
      >>> model, loss = {"w": np.ones(2, "f")}, lambda model, x: (x @ model["w"]).mean()
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = jaxdec.fit(model, loss, train=np.ones((128, 2), "f"), steps=1, workdir=folder)
      ...     result = jaxdec.load(folder, model)
      accumulated_adamw on ...
      >>> print(f"{result.model['w'][0]:.3f}")
      0.999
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
            f"workdir={folder} was written by jaxdec.fit, which does not save the model's code; "
            "call jaxdec.load(workdir, model=...) with a model of the same structure"
        )
    step, params, statistics = read_nodes(folder)
    if statistics and config.recalibrate_batches:
        raise ConfigError(
            f"workdir={folder} has recalibrate_batches={config.recalibrate_batches}, which needs "
            "the training data; repeat the jaxdec.fit(...) call to get the finished result"
        )
    saved = {"params": unflatten_dict(params), "statistics": unflatten_dict(statistics)}
    if (module := flax_linen.module_of(model)) is not None:
        pure, stacked = _of_linen(folder, step, module, saved)
    else:
        pure, stacked = _like(folder, model, saved)
    return step, with_master_weights(pure), stacked, jax.jit(nodes.mean)(stacked)


def _of_linen(
    folder: storage.Path, step: int, module: nn.Module, saved: PyTree
) -> tuple[Pure, Any]:
    """Returns a Linen model, whose variables only the checkpoint knows, and its stacked arrays."""
    with Checkpoints(folder, read_only=True) as checkpoints:
        dtypes = checkpoints.dtypes(step)
    shapes = migration.map_named(
        lambda name, x: jax.ShapeDtypeStruct(x.shape[1:], dtypes.get(name, x.dtype)),
        saved["params"],
    )
    pure = take_apart((module, {"params": shapes}))._replace(frozen=frozen.read(None, folder) or {})
    return pure, (saved["params"], saved["statistics"])


def _like(folder: storage.Path, model: Any, saved: PyTree) -> tuple[Pure, Any]:
    """Returns a model split as it was for training, and the stacked arrays in its structure."""
    trained = migration.named_leaves(saved["params"])

    def was_trained(path: tuple[Any, ...], x: Any) -> bool:
        name = ".".join(map(str, path))
        return name in trained or name.removesuffix(".value") in trained

    pure = take_apart(model, was_trained)
    count = len(next(iter(trained.values())))
    like = Placement(count).abstract({"params": pure.params, "statistics": pure.statistics})
    wanted = migration.named_leaves(like)
    arrays = migration.upgraded(
        migration.named_leaves(saved), wanted, lambda: stacked_frozen(folder, count)
    )
    # A model that was called before holds tuples of sown values, which are not saved.
    for name, x in migration.named_leaves({"statistics": pure.statistics}).items():
        if re.search(r"\.value\.\d+", name):
            arrays.setdefault(name, nodes.stack(x, count))
    if difference := migration.difference(arrays, wanted):
        raise ConfigError(
            f"workdir={folder} holds a different model: {difference}; pass a model with the "
            "structure of the trained one"
        )
    stacked = migration.map_named(lambda name, _: arrays[name], like)
    return pure._replace(frozen=frozen.read(pure.frozen, folder)), (
        stacked["params"],
        stacked["statistics"],
    )
