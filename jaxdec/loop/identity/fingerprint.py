"""Checks that a resumed run has the same model, loss, optimizer and data as when it started."""

import contextlib
import functools
import importlib.metadata
import json
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np

from jaxdec import storage
from jaxdec._arrays import is_key
from jaxdec._typing import PyTree
from jaxdec.data import digests, sources
from jaxdec.errors import CheckpointError, ConfigError, first_few, warn
from jaxdec.loop.identity import consistency, probes
from jaxdec.loop.resuming import frozen
from jaxdec.migration import runs as migration
from jaxdec.models.adapters.flax_linen import LinenAdapter
from jaxdec.run import device_memory
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.storage import retried
from jaxdec.workdir import per_node, workdir
from jaxdec.workdir.checkpoint import is_saved

FILE = "fingerprint.json"
Fingerprint = dict[str, Any]

_SHOWN = 3  # changes that an error lists
_SAMPLED_EXAMPLES, _SAMPLED_WEIGHTS = 16, 256
_version = functools.cache(importlib.metadata.version)


class _Disks(Protocol):
    """The part of a `Store` that deals with the copies of a workdir."""

    @property
    def is_owner(self) -> bool: ...
    def on_each_disk(self, f: Callable[[], Any], error: type[Exception]) -> Any: ...


def check(run: Run, folder: storage.Path, store: _Disks, *, finished: bool) -> None:
    """Checks that a resumed run has its original model, loss, optimizer and data.

    They are compared with a summary in the workdir's fingerprint.json. A new run, which has no
    checkpoint yet, writes that file instead. `finished` means that the saved run has already
    completed training. In that case the file is only read. All processes must call this.

    If hosts have separate disks, each gets a copy of the file, so that any of them can provide it.

    Raises:
      ConfigError: The task differs from the one that wrote the checkpoints.
      CheckpointError: fingerprint.json cannot be read or written.
    """
    processes = run.processes
    if finished and not run.settings.check_workdir:
        return
    if run.settings.model_name is not None:
        _check_optimizers(run.program, folder, store, finished=finished)
        return
    before = _read(run.program, folder, store) if run.settings.check_workdir else None
    if finished and before is None:
        return
    local = run.data.named_sources()
    has_many_disks = processes.any(store.is_owner and not processes.is_first)
    own = _describe_data(run, local, before, has_many_disks)
    reports = processes.gather(json.dumps(own))
    own_tests = _describe_own_tests(run)
    # No single process has the initial weights of a sharded model.
    of_shards = _frozen_digest(run.program) if run.program.model_shards > 1 else None

    train = next(iter(local.values()))
    now: Fingerprint = {"nodes": run.settings.nodes, "data": {}}  # Only process 0 fills this in.

    def describe() -> dict[str, Any]:
        """Checks the data and the model's shapes, and returns the batch for the loss's probe."""
        changes = []
        for described, changed in map(json.loads, reports):
            now["data"] |= described
            changes += changed
        now.update(_describe_model(run.program, of_shards), keeps_assignments=True)
        now["names_streams"] = True
        now["own_tests"] = own_tests
        if run.settings.graphs is not None:
            now["graphs"] = run.settings.graphs.digest()
            if before and before["nodes"] == now["nodes"] and before["graphs"] != now["graphs"]:
                changes.append("topology (the graphs that it returns)")
        if run.data.labels:
            now["labels"] = run.data.labels
        now["linen"] = isinstance(run.program.model.adapter, LinenAdapter)  # For `jaxdec export`.
        if before is None:
            examples = digests.sample(train, _SAMPLED_EXAMPLES)
            batch = probes.scaled_like(probes.synthetic_batch(run.program), examples)
            return batch if run.settings.check_workdir else _comparable_batch(batch, folder)
        _refuse(folder, changes + _own_test_changes(before, now) + _model_changes(before, now))
        return before["batch"]

    batch = processes.on_first(describe, ConfigError)
    may_differ = before is not None and run.settings.restore is None
    has_other_weights = may_differ and processes.on_first(
        lambda: _differ(before and before["weights"], now["weights"]), ConfigError
    )
    if has_other_weights:
        _check_frozen(run, folder)
    probe_loss = functools.cache(lambda: _probe_loss(run, train, batch, folder, before))
    if run.program.model_shards > 1 and not run.settings.is_one_node:
        probe_loss()  # It runs on the mesh, so all processes take part.

    def decide() -> str | None:
        """Checks the loss and optimizer, and returns the file's new content, if any."""
        now["probes"] = {probes.LOSS: probe_loss(), **_probe_optimizers(run.program, before)}
        now.update(batch=batch, software=_software(), hardware=probes.hardware(run.program))
        if before is not None:
            _refuse(folder, _probe_changes(before, now))
        if has_other_weights:  # A script whose weights have no seed must be able to resume.
            warn(f"{folder} began with other initial weights; its saved weights are used")
        if finished:
            return None
        if before is not None and before["nodes"] == now["nodes"]:
            return json.dumps(before)
        resized = {k: now[k] for k in ("nodes", "data", "own_tests", "graphs") if k in now}
        return json.dumps((before or now) | resized)

    _write(folder, store, processes.on_first(decide, ConfigError))


def scores_differ(before: Fingerprint, now: Fingerprint) -> bool:
    """Returns whether the test data or the loss have changed by more than rounding."""
    if "data" not in before or before == now:
        return False
    if _own_test_changes(before, now):
        return True
    old, new = ({k: x for k, x in f["data"].items() if k.startswith("test")} for f in (before, now))
    if old.keys() != new.keys() or any(digests.changes(k, old[k], new[k], None) for k in old):
        return True
    old, new = before["probes"][probes.LOSS], now["probes"][probes.LOSS]
    if "error" in old or "error" in new:
        return old != new
    moved = any(before[part] != now[part] for part in ("software", "hardware"))
    return bool(probes.differing(old, new, moved))


def _check_optimizers(
    program: Program, folder: storage.Path, store: _Disks, *, finished: bool
) -> None:
    """Like `check`, for a built-in task. Its config describes all but a user's optimizers."""
    if not probes.optimizers(program):
        return
    before = _read(program, folder, store) if program.settings.check_workdir else None
    if finished and before is None:
        return

    def decide() -> str | None:
        now: Fingerprint = {"software": _software(), "hardware": probes.hardware(program)}
        now["probes"] = _probe_optimizers(program, before)
        if before is not None:
            _refuse(folder, _probe_changes(before, now))
        return None if finished else json.dumps(before or now)

    _write(folder, store, program.processes.on_first(decide, ConfigError))


def _write(folder: storage.Path, store: _Disks, content: str | None) -> None:
    """Gives each disk a fingerprint.json with `content`, unless that is None."""

    def write(content: str) -> None:
        if workdir.read_if_exists(folder / FILE) != content.encode():
            workdir.write_whole(folder / FILE, content)

    if content is not None:
        store.on_each_disk(lambda: write(content), CheckpointError)


def _read(program: Program, folder: storage.Path, store: _Disks) -> Fingerprint | None:
    """Reads fingerprint.json, which summarizes the saved run's model, loss, optimizer and data.

    Of several disks, it reads the copy beside the newest checkpoint. Returns None if no disk has
    the file, or none has a checkpoint. All processes must call this.
    """
    own: list[_Copy] = []
    store.on_each_disk(lambda: own.append(_copy_in(folder)), CheckpointError)
    everyone = map(json.loads, program.processes.gather(json.dumps(own)))
    copies = [_Copy(*each) for found in everyone for each in found]

    def choose() -> Fingerprint | None:
        if not any(each.is_saved for each in copies):
            return None
        newest = max(copies, key=lambda x: (x.content is not None, x.is_saved, x.newest))
        if newest.content is None:
            print(f"{folder} has no {FILE}, so its loss, optimizer and data are not checked")
            return None
        try:
            return migration.fingerprint(json.loads(newest.content), program)
        except ValueError as error:
            raise CheckpointError(f"{folder / FILE} is damaged ({error}); remove it") from error

    return program.processes.on_first(choose, CheckpointError)


class _Copy(NamedTuple):
    """What one disk holds of a workdir."""

    content: str | None  # The text of fingerprint.json.
    is_saved: bool
    newest: list[int]  # The generation and step of the newest checkpoint of a single node.


def _copy_in(folder: storage.Path) -> _Copy:
    content = workdir.read_if_exists(folder / FILE)
    parts = retried(f"listing {folder}", lambda: per_node.list_parts(folder))
    newest = max(([x.manifest.generation, x.step] for x in parts if x.is_finished), default=[])
    text = None if content is None else content.decode(errors="replace")
    return _Copy(text, is_saved(folder), newest)


def _refuse(folder: storage.Path, changes: list[str]) -> None:
    if changes := list(dict.fromkeys(changes)):
        raise ConfigError(
            f"--workdir={folder} holds another experiment; changed: {first_few(changes, _SHOWN)}; "
            f"use another --workdir, which can start from config.restore={folder}, or "
            "config.check_workdir=False to use the saved run despite these changes"
        )


def _describe_data(
    run: Run, local: dict[str, Any], before: Fingerprint | None, may_move: bool
) -> tuple[dict[str, Any], list[str]]:
    """Summarizes the datasets in `local`, and lists how they have changed since the run began.

    `local` holds this process's datasets by name. `before` is the content of fingerprint.json from
    when the run began, or None for a new run. `may_move` allows a node to have the former data of
    another node, as happens if hosts with their own data return in another order.
    """
    described = {name: digests.describe(source, run.shared) for name, source in local.items()}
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
        if is_divided and before["nodes"] != run.settings.nodes:
            old = old | {"length": None, "digests": {}}
        found = digests.changes(name, old, described[name], source)
        if found and may_move and name.startswith("train("):
            others = (x for other, x in before["data"].items() if other.startswith("train("))
            if not all(digests.changes(name, x, described[name], source) for x in others):
                continue
        changes += found
    return described, changes


def _describe_own_tests(run: Run) -> dict[str, digests.Description]:
    """Summarizes each test set of which every node has its own part. All processes call it."""
    dataset, nodes, found = run.data.dataset, run.data.own_nodes, {}
    if not isinstance(dataset, sources.UserData):
        return {}
    in_order = run.settings.traits.is_one_program  # Hosts with their own data may swap places.
    for name in dataset.own_test_sets:
        own = [(node, digests.describe(dataset.test_of(name, node))) for node in nodes]
        everyone = map(json.loads, run.processes.gather(json.dumps(own)))
        parts = dict(part for each in everyone for part in each)
        found[sources.label_of_test(name)] = digests.pooled(
            [parts[i] for i in sorted(parts)], in_order=in_order
        )
    return found


def _own_test_changes(before: Fingerprint, now: Fingerprint) -> list[str]:
    if "own_tests" not in before or before["nodes"] != now["nodes"]:
        return []
    old, new = before["own_tests"], now["own_tests"]
    if renamed := sorted(old.keys() ^ new.keys()):
        return [f"the nodes' own {name} (added or removed)" for name in renamed]
    return [x for k in old for x in digests.changes(f"the nodes' own {k}", old[k], new[k], None)]


def _describe_model(program: Program, of_shards: digests.Digest | None) -> Fingerprint:
    shapes = [list(x.shape) for x in jax.tree.leaves(program.model.params)]
    if program.model_shards > 1:
        return {"parameters": shapes, "weights": of_shards}
    weights = _numeric((program.model.params, program.model.frozen))
    return {"parameters": shapes, "weights": _digest([_some(np.asarray(x)) for x in weights])}


def _check_frozen(run: Run, folder: storage.Path) -> None:
    """Refuses frozen weights that differ from those in `folder`. All processes call it."""
    given, saved = (_frozen_digest(x.program) for x in (run, frozen.restored(run, folder)))
    changes = ["model (its frozen weights)"] if _differ(saved, given) else []
    run.processes.on_first(lambda: _refuse(folder, changes), ConfigError)


def _frozen_digest(program: Program) -> digests.Digest | None:
    """Returns the digest of the frozen weights, if any. With shards, all processes call it."""
    if not (weights := _numeric(program.model.frozen)):
        return None
    if program.model_shards == 1:
        return _digest([_some(np.asarray(x)) for x in weights])
    gather = jax.jit(lambda xs: list(map(_some, xs)), out_shardings=program.placement.replicated)
    return _digest(jax.device_get(gather(weights)))


def _numeric(weights: PyTree) -> list[Any]:
    return [x for x in jax.tree.leaves(weights) if not is_key(x)]


def _some(x: Any) -> Any:
    """Returns evenly spaced entries of an array, without flattening it."""
    chosen = np.arange(0, x.size, 1 + x.size // _SAMPLED_WEIGHTS)
    return x[np.unravel_index(chosen, x.shape)] if x.ndim and x.size else x.ravel()


def _digest(samples: list[np.ndarray]) -> digests.Digest:
    return digests.digest(np.concatenate([x.real.astype(float) for x in samples]))


def _differ(before: Any, now: Any) -> bool:
    """Returns whether two digests are known, and differ."""
    return None not in (before, now) and not digests.same_digest(before, now)


def _model_changes(before: Fingerprint, now: Fingerprint) -> list[str]:
    same = before["parameters"] == now["parameters"]
    return [] if same else ["model (the number or shapes of its trained parameters)"]


def _comparable_batch(batch: dict[str, Any], folder: storage.Path) -> dict[str, Any]:
    """Prefers the saved run's synthetic batch, on which an unchanged loss gives the same probe."""
    saved = workdir.read_or_empty(folder / FILE).get("batch", {})
    old, new = ({name: x["shape"][1:] for name, x in each.items()} for each in (saved, batch))
    return saved if old == new else batch


def _probe_loss(
    run: Run, train: Any, batch: dict[str, Any], folder: storage.Path, before: Fingerprint | None
) -> probes.Probe:
    """Runs the loss on synthetic inputs. Comparing its outputs on resume reveals changed code.

    A sharded model runs on the mesh, because it may not fit on the devices of one process. A
    published model keeps its frozen weights, and so does one without room for a second set, unless
    the saved run's probe did not.
    """
    if before is None:
        own_frozen = run.program.origin is not None and bool(run.program.origin.lora_rank)
        own_frozen |= run.program.model_shards == 1 and not device_memory.has_room_for(
            run.program.model.frozen
        )
    elif own_frozen := "own_frozen" in before["probes"][probes.LOSS]:
        with contextlib.suppress(CheckpointError):  # The probe of another model will differ.
            run = frozen.restored(run, folder)
    like = digests.sample(train, 1)
    probe = functools.partial(probes.probe_loss, own_frozen=own_frozen)
    if run.program.model_shards > 1:
        return probes.attempt(probe, run.program.mesh_objective, like, batch, run.program.placement)
    memo = {} if own_frozen or run.shared is None else run.shared
    if (key := json.dumps(batch)) not in memo:
        with device_memory.room_for(() if own_frozen else run.program.model.frozen):
            memo[key] = probes.attempt(probe, run.program.objective, like, batch)
    return memo[key]


def _probe_optimizers(program: Program, before: Fingerprint | None) -> dict[str, probes.Probe]:
    """Runs user-defined optimizers on synthetic inputs, in the same way as the saved run did."""
    found = {}
    for name, algorithm in probes.optimizers(program).items():
        may_sample = before is None or "sampled" in before["probes"][name]
        probe = functools.partial(probes.probe_optimizer, may_sample=may_sample)
        arguments = algorithm, program.model.params, program.settings.steps, program.model_shards
        found[name] = probes.attempt(probe, *arguments)
    return found


def _software() -> list[Any]:
    """Returns the package versions and JAX settings that can affect random numbers."""
    versions = map(_version, ("jax", "jaxlib", "flax", "optax"))
    settings = (getattr(jax.config, name) for name in consistency.SETTINGS)
    return [*versions, *settings]


def _probe_changes(before: Fingerprint, now: Fingerprint) -> list[str]:
    upgraded = before["software"] != now["software"]
    moved = upgraded or before["hardware"] != now["hardware"]
    changes = []
    for name, found in probes.compare(before["probes"], now["probes"], moved).items():
        if found.error:
            warn(f"the {name} cannot be compared with that of the workdir: {found.error}")
        elif found.change and (reason := before["probes"][name].get("corrected")):
            warn(f"the {name} differs from that of the workdir, possibly only because {reason}")
        elif found.change and upgraded and found.is_random:
            warn(
                f"the {name} differs from that of the workdir, possibly only because this JAX "
                "version or setting draws other random numbers; the saved run is used"
            )
        elif found.change:
            changes.append(f"{name} ({found.change})")
    return changes
