"""Loads the result of a run from its workdir."""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.config import factories, task
from jaxdec.config.task import OBJECTS
from jaxdec.data.sources import EachNode
from jaxdec.errors import ConfigError
from jaxdec.loop.results import model_files, optimizer_states
from jaxdec.loop.results.arrays import metrics_until, model_arrays
from jaxdec.loop.results.collect import stored_models
from jaxdec.loop.results.result import Result, with_best
from jaxdec.loop.resuming import frozen, node_labels
from jaxdec.models import builders
from jaxdec.models.adapters import flax_linen
from jaxdec.models.pure import Pure, take_apart, with_master_weights
from jaxdec.models.sharding import shard_locally
from jaxdec.run import device_memory
from jaxdec.run.build import build
from jaxdec.workdir import array_names, base_model, best, recalibrated, stored
from jaxdec.workdir.frozen_files import has_frozen, read_frozen
from jaxdec.workdir.stored import StoredState
from jaxdec.workdir.stored_arrays import mean_of
from jaxdec.workdir.workdir import saved_config, split_path
from jaxdec.xla.calls import meshless

with lazy_imports():
    from jaxdec.contrib.finetuning.models import pretrained


@meshless.entry_point
@factories.sharing_datasets()
@device_memory.explaining_model()
def load(workdir: storage.PathLike, model: Any = None, *, trust_code: bool = False) -> Result:
    """Loads the result of a run from a checkpoint in its workdir.

    Only the average of the nodes' models is held in memory. `Result.node` reads an individual
    node's model from the workdir on demand.

    If the run's config file defines a function `task(config)`, the source code of that file is
    stored in the workdir's config.json. `load` has to execute that code, and does so only if you
    have run that file here, or trust it. `jaxdec.load_arrays` executes nothing.

    Args:
      workdir: The run's local folder or `gs://` URL. `WORKDIR/checkpoints/STEP` selects an earlier
        checkpoint than the newest, with the metrics up to its step.
      model: A model with the structure of the one passed to `jaxdec.fit`, or a function that builds
        it. Its values are ignored. A run that was trained from a config file does not need it,
        and neither does a model from `jaxdec.models.from_pretrained`.
      trust_code: Whether to execute stored code that you have not run here. This is remembered.

    Returns:
      A `Result`, as `jaxdec.fit` returns it.

    Raises:
      ConfigError: The folder holds no checkpoint, `model` does not match it, or its code is not
        trusted.
      CheckpointError: The checkpoint cannot be read.

    Examples:
      >>> import tempfile, numpy as np, jaxdec
      >>> model, loss = {"w": np.ones(2, "f")}, lambda model, x: (x @ model["w"]).mean()
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = jaxdec.fit(model, loss, train=np.ones((128, 2), "f"), steps=1, workdir=folder)
      ...     result = jaxdec.load(folder, model)
      decentralized_adamw on ...
      >>> print(f"{result.model['w'][0]:.3f}")
      0.999
    """
    folder, step = split_path(storage.path(workdir, "workdir"))
    config = saved_config(folder, f"workdir={folder}")
    if trust_code:
        task.trust_code(config)
    saved, run = stored.latest(folder, step=step), None
    saved.verify(models_only=True)
    reference = base_model.read(folder)
    if reference and (config.task.file is None or (config.task.file == OBJECTS and model is None)):
        pure = _split_as_saved(folder, config, saved, pretrained.reopen(reference.origin))
    elif config.task.file == OBJECTS:
        pure = _split_as_saved(folder, config, saved, model)
    else:
        # No node will train or send.
        config.update(lift="simulate", wire_compression=False, allow_unstable=True)
        config.mesh.data = 1  # A worker may have had more devices than this machine has.
        run = frozen.with_saved_frozen(build(config, lazy=True), folder)
        pure = run.program.model
    arrays = stored_models(folder, saved, pure)
    params, statistics = jax.tree.map(mean_of, arrays)
    shards = config.mesh.model or 1
    statistics = recalibrated.read(folder, saved.step, statistics)
    if run and run.program.recalibrate_batches and not recalibrated.is_saved(folder, saved.step):
        statistics = run.evaluator.create().recalibrate(shard_locally(params, shards), statistics)
    records, summary = metrics_until(folder, step)
    summary = {"steps": saved.step} | summary
    read_node = functools.partial(saved.node, arrays)
    read_state = optimizer_states.from_checkpoint(saved, run.program if run else None)
    mean = params, statistics
    tokens = model_files.token_folder(config)
    labels = node_labels.read(folder) or (run.data.labels if run else ())
    about = model_files.describe(config, run.data.dataset) if run else None
    result = Result(
        pure,
        read_node,
        mean,
        records,
        summary,
        shards,
        read_state,
        tokens,
        labels,
        saved.nodes,
        about,
    )
    return with_best(result, best.read(folder, math.inf if step is None else step))


def _split_as_saved(
    folder: storage.Path, config: ConfigDict, saved: StoredState, model: Any
) -> Pure:
    """Splits a user's model into trained and frozen arrays, to match the checkpoint `saved`.

    The values of the frozen parameters are read from the workdir `folder`.
    """
    if model is None:
        raise ConfigError(
            f"workdir={folder} was written by jaxdec.fit, which does not save the model's code; "
            "call jaxdec.load(workdir, model=...) with a model of the same structure"
        )
    model = model.load(0) if isinstance(model, EachNode) else model
    params, statistics = model_arrays(saved)
    if statistics:
        recalibrated.check_saved(folder, saved.step, config.recalibrate_batches)
    trained, dtypes = array_names.named_leaves(params), saved.log().get("dtypes", {})

    # The statistics include parameters that the loss assigned to.
    state = array_names.named_leaves(statistics)

    def was_trained(path: tuple[Any, ...], x: Any) -> bool:
        name = ".".join(map(str, path))
        return name in trained or name.removesuffix(".value") in trained

    def one_node(name: str, x: Any) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(x.shape[1:], dtypes.get(name, x.dtype))

    def create() -> Any:
        built = builders.call(model, config.seed) if builders.is_builder(model) else model
        if (module := flax_linen.module_of(built)) is None:
            return built
        # Only the checkpoint knows the variables of a Linen module.
        shapes = array_names.map_named(one_node, params)
        return module, {"params": jax.tree.map(jnp.zeros_like, shapes)}

    if builders.is_builder(model) or flax_linen.module_of(model) is not None:
        pure = builders.take_apart_lazily(create, was_trained, state=state)
    else:
        pure = take_apart(model, was_trained, state=state)
    shapes = functools.partial(jax.tree.map, lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype))
    pure = with_master_weights(pure._replace(params=shapes(pure.params)))
    if isinstance(pure.adapter, flax_linen.LinenAdapter):
        statistics = array_names.map_named(one_node, statistics)
        return pure._replace(statistics=statistics, frozen=read_frozen(folder) or {})
    if jax.tree.leaves(pure.frozen) and not has_frozen(folder):
        name = next(iter(array_names.named_leaves(pure.frozen)))
        raise ConfigError(
            f"workdir={folder} holds a different model: {name} is missing in the checkpoint; pass "
            "a model with the structure of the trained one"
        )
    # The result shares those of the model's weights that equal the saved ones.
    like = jax.tree.map(lambda x: x if _is_on_one_accelerator(x) else shapes(x), pure.frozen)
    return pure._replace(frozen=frozen.read(like, folder))


def _is_on_one_accelerator(x: Any) -> bool:
    devices = list(x.devices()) if isinstance(x, jax.Array) else []
    return len(devices) == 1 and devices[0].platform != "cpu"
