"""Checks that a resumed run has the same model, loss, optimizer and data as when it started."""

import functools
import importlib.metadata
import json
import os
import platform
import textwrap
import warnings
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdec import storage
from jaxdec.algorithms import table
from jaxdec.data import digests, sources
from jaxdec.data.normalize import columns
from jaxdec.distributed import hosts
from jaxdec.distributed.world import World
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.models.adapters.flax_linen import LinenAdapter
from jaxdec.training import consistency
from jaxdec.training.build import Run
from jaxdec.training.checkpointing import probes, workdir
from jaxdec.training.checkpointing.checkpoint import is_saved
from jaxdec.training.checkpointing.retries import as_checkpoint_error

FILE = "fingerprint.json"
Fingerprint = dict[str, Any]

# Relative tolerances of the probes: in the same environment, in another one, and with 16-bit types.
_TOLERANCE, _OTHER_ENVIRONMENT, _LOW_PRECISION = 1e-5, 2e-3, 3e-2
_SHOWN = 3  # changes that an error lists
_SAMPLED_EXAMPLES, _SAMPLED_WEIGHTS = 16, 256


def check_or_record(run: Run, folder: storage.Path, world: World | None, *, finished: bool) -> None:
    """Checks that a resumed run has its original model, loss, optimizer and data.

    They are compared with a summary in the workdir's fingerprint.json. A new run, which has no
    checkpoint yet, writes that file instead. `finished` means that the saved run has already
    completed training. In that case the file is only read. All processes must call this.

    Raises:
      ConfigError: The task differs from the one that wrote the checkpoints.
      CheckpointError: fingerprint.json cannot be read or written.
    """
    dataset = run.dataset
    if not isinstance(dataset, sources.UserData) or (finished and not run.config.check_workdir):
        return
    processes = world or hosts
    before = processes.on_process_0(lambda: _read(run, folder), CheckpointError)
    if finished and before is None:
        return
    own = run.own_nodes
    local = dataset.named_sources(own, run.config.batch_size // run.config.nodes)
    reports = processes.gather(json.dumps(_describe_data(run, local, before)))

    train = next(iter(local.values()))
    now: Fingerprint = {"nodes": run.config.nodes, "data": {}}  # Only process 0 fills this in.

    def describe() -> dict[str, Any]:
        """Checks the data and the model's shapes, and returns the batch for the loss's probe."""
        changes = []
        for described, changed in map(json.loads, reports):
            now["data"] |= described
            changes += changed
        now.update(_describe_model(run))
        now["linen"] = isinstance(run.model.adapter, LinenAdapter)  # For `jaxdec export`.
        if before is None:
            return _describe_batch(run, train)
        _refuse(folder, changes + _model_changes(before, now))
        return before["batch"]

    batch = processes.on_process_0(describe, ConfigError)
    probe_loss = functools.cache(lambda: _probe_loss(run, train, batch))
    if run.model_shards > 1 and world is None:
        probe_loss()  # It runs on the mesh, so all processes take part.

    def decide() -> None:
        now["probes"] = {"loss or model": probe_loss(), **_probe_optimizers(run)}
        now.update(batch=batch, software=_software(), hardware=_hardware(run))
        if before is not None:
            _refuse(folder, _probe_changes(before, now))
            weights = before["weights"], now["weights"]
            if (
                run.config.restore is None
                and None not in weights
                and not digests.same_digest(*weights)
            ):
                _warn(f"{folder} began with other initial weights; its saved weights are used")
        if not finished and (before is None or before["nodes"] != now["nodes"]):
            saved = (before or now) | {"nodes": now["nodes"], "data": now["data"]}
            with as_checkpoint_error(f"writing {folder / FILE}"):
                workdir.write_whole(folder / FILE, json.dumps(saved))

    processes.on_process_0(decide, ConfigError)


def _read(run: Run, folder: storage.Path) -> Fingerprint | None:
    """Reads fingerprint.json, which summarizes the saved run's model, loss, optimizer and data.

    Returns None if the file is missing, the workdir has no checkpoint, or the check is disabled.
    """
    if not run.config.check_workdir or not is_saved(folder):
        return None
    content = workdir.read_if_exists(folder / FILE)
    if content is None:
        print(f"{folder} has no {FILE}, so its loss, optimizer and data are not checked")
        return None
    try:
        return json.loads(content)
    except ValueError as error:
        raise CheckpointError(f"{folder / FILE} is damaged ({error}); remove it") from error


def _refuse(folder: storage.Path, changes: list[str]) -> None:
    if changes := list(dict.fromkeys(changes)):
        more = f" and {len(changes) - _SHOWN} more" if len(changes) > _SHOWN else ""
        raise ConfigError(
            f"--workdir={folder} holds another experiment; changed: {', '.join(changes[:_SHOWN])}"
            f"{more}; use another --workdir, or config.check_workdir=False to use the saved run "
            "despite these changes"
        )


def _warn(message: str) -> None:
    warnings.warn(message, stacklevel=2)


def _describe_data(
    run: Run, local: dict[str, Any], before: Fingerprint | None
) -> tuple[dict[str, Any], list[str]]:
    """Summarizes the datasets in `local`, and lists how they have changed since the run began.

    `local` holds this process's datasets by name. `before` is the content of fingerprint.json from
    when the run began, or None for a new run.
    """
    described = {name: digests.describe(source) for name, source in local.items()}
    if before is None:
        return described, []
    if "train" in described and "train" not in before["data"]:
        return described, ["train (no longer each_node)"]
    if "train(0)" in described and "train" in before["data"]:
        return described, ["train (now each_node)"]
    renamed = sorted(described.keys() ^ before["data"].keys())
    changes = [f"{name} (added or removed)" for name in renamed if name.startswith("test[")]
    for name, source in local.items():
        if (old := before["data"].get(name)) is None:
            continue
        # Resizing a run changes the data of each node, and possibly the number of batches.
        is_divided = name.startswith("train(") or isinstance(source, sources.Stream)
        if is_divided and before["nodes"] != run.config.nodes:
            old = old | {"length": None, "digests": {}}
        changes += digests.changes(name, old, described[name], source)
    return described, changes


def _describe_model(run: Run) -> Fingerprint:
    shapes = [list(x.shape) for x in jax.tree.leaves(run.model.params)]
    if run.model_shards > 1:  # No single process has the initial weights.
        return {"parameters": shapes, "weights": None}
    weights = jax.tree.leaves((run.model.params, run.model.frozen))
    numeric = (x for x in weights if not jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key))
    some = [np.asarray(x).flat[:: 1 + x.size // _SAMPLED_WEIGHTS].real for x in numeric]
    return {
        "parameters": shapes,
        "weights": digests.digest(np.concatenate([x.astype(float) for x in some])),
    }


def _model_changes(before: Fingerprint, now: Fingerprint) -> list[str]:
    same = before["parameters"] == now["parameters"]
    return [] if same else ["model (the number or shapes of its trained parameters)"]


def _describe_batch(run: Run, train: Any) -> dict[str, Any]:
    """Describes a synthetic batch that imitates one device's microbatch of the dataset `train`."""
    parts = run.config.accumulate * run.settings.mesh.batch_shards
    rows = {name: x.shape[1] // parts for name, x in columns(run.abstract_batch()).items()}
    return probes.describe_batch(digests.sample(train, _SAMPLED_EXAMPLES), rows)


def _probe_loss(run: Run, train: Any, batch: dict[str, Any]) -> probes.Probe:
    """Runs the loss on synthetic inputs. Comparing its outputs on resume reveals changed code.

    A sharded model runs on the mesh, because it may not fit on the devices of one process.
    """
    like = digests.sample(train, 1)
    if run.model_shards == 1:
        return _attempt(probes.probe_loss, run.objective, like, batch)
    return _attempt(probes.probe_loss, run.mesh_objective, like, batch, run.placement)


def _probe_optimizers(run: Run) -> dict[str, probes.Probe]:
    """Runs user-defined optimizers on synthetic inputs. The config describes the built-in ones."""
    config, found = run.config, {}
    optimizers = {"optimizer": run.algorithm.inner, "outer optimizer": run.algorithm.custom_outer}
    is_registered = config.algorithm.name in table.NAMES.keys() - table.BUILTIN
    for name, algorithm in optimizers.items():
        if algorithm is not None and (algorithm.own is not None or is_registered):
            arguments = algorithm, run.model.params, config.steps, run.model_shards
            found[name] = _attempt(probes.probe_optimizer, *arguments)
    return found


def _attempt(probe: Callable[..., probes.Probe], *arguments: Any) -> probes.Probe:
    """Returns `probe(*arguments)`, or {"error": message} if that raises an exception.

    `probe` runs the user's loss or optimizer on synthetic inputs. A failure is not fatal, because
    correct code may reject such inputs or need several devices.
    """
    try:
        with jax.debug_nans(False), jax.debug_infs(False):
            return probe(*arguments)
    except Exception as error:
        return {"error": textwrap.shorten(f"{type(error).__name__}: {error}", 200)}


def _software() -> list[Any]:
    """Returns the package versions and JAX settings that can affect random numbers."""
    versions = map(importlib.metadata.version, ("jax", "jaxlib", "flax", "optax"))
    settings = (getattr(jax.config, name) for name in consistency.SETTINGS)
    return [*versions, *settings]


def _hardware(run: Run) -> list[Any]:
    """Returns the host, devices, XLA flags and sharding, which can affect rounding."""
    devices = jax.local_devices()
    found = [platform.node(), devices[0].device_kind, len(devices), os.environ.get("XLA_FLAGS")]
    return found + ([f"{run.model_shards} shards"] if run.model_shards > 1 else [])


def _probe_changes(before: Fingerprint, now: Fingerprint) -> list[str]:
    upgraded = before["software"] != now["software"]
    moved = upgraded or before["hardware"] != now["hardware"]
    changes = []
    for name, new in now["probes"].items():
        old = before["probes"][name]
        if error := old.get("error") or new.get("error"):
            _warn(f"the {name} cannot be compared with that of the workdir: {error}")
            continue
        differing = _differing(old, new, moved)
        if differing and upgraded and old["random"] and new["random"]:
            _warn(
                f"the {name} differs from that of the workdir, possibly only because this JAX "
                "version or setting draws other random numbers; the saved run is used"
            )
        elif differing:
            changes.append(f"{name} ({differing[0]})")
        elif not new["finite"]:
            _warn(f"the {name} is not finite on synthetic inputs, so a change would go unnoticed")
    return changes


def _differing(old: probes.Probe, new: probes.Probe, moved: bool) -> list[str]:
    """Compares saved and current outputs of a loss or optimizer, and names those that differ.

    `moved` says that the hardware or software has changed, which loosens the tolerances.
    """
    if old["values"].keys() != new["values"].keys():
        return sorted(old["values"].keys() ^ new["values"].keys())
    # Accelerators choose kernels by timing them, so their rounding varies between restarts.
    rounds_differently = moved or jax.default_backend() != "cpu"
    rtol = _OTHER_ENVIRONMENT if rounds_differently else _TOLERANCE
    is_noisy = old["low_precision"] and rounds_differently
    differing = []
    for name, values in old["values"].items():
        if is_noisy and name.startswith("metric"):  # an accuracy can jump
            continue
        # Updates and metrics may be differences of larger numbers.
        atol = 1e-6 * np.abs(np.nan_to_num(values)).max() if moved else 0
        atol += 1e-6 if name.startswith("metric") else 0
        tolerances = _LOW_PRECISION if is_noisy else rtol, atol
        if not np.allclose(new["values"][name], values, *tolerances, equal_nan=True):
            differing.append(name)
    return differing
