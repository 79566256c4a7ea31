"""Checks that a peer has the run's settings, model, loss and optimizer, without sharing data."""

import hashlib
import json
import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec.config import automatic, serialization
from jaxdec.config.factories import differences
from jaxdec.contrib.peers.engine import tuning
from jaxdec.contrib.peers.protocol import PROTOCOL, UNRECORDED_PROTOCOL, options, records
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.data import digests
from jaxdec.data.normalize import columns
from jaxdec.errors import ConfigError
from jaxdec.identity import record, traces
from jaxdec.migration import runs as migration
from jaxdec.models.adapters.base import by_name, is_key
from jaxdec.run.program import Program
from jaxdec.run.run import Run

# The config fields that all peers share. Data, devices, evaluations and logs are a peer's own.
SHARED = (
    *("nodes", "steps", "batch_size", "seed", "local_steps", "wire_dtype"),
    *("algorithm", "outer", "schedule", "label_smoothing"),
)
_SHOWN = 3
_SHORT = 8  # The tokens in a row of the batch on which losses are compared.
_MAX_ENTRIES = 2**26  # Of a column of the first peer's batch, unless this peer's own has more.


def protocol(peer: Peer, began_with: int) -> int:
    """Returns the version of the protocol with which a run began. See `check` for `began_with`."""
    if (
        found := peer.result(peer.call(Member.shared_settings))
    ) is None:  # The hub has just lost its store.
        return began_with
    return records.convert(int, found.get("protocol", UNRECORDED_PROTOCOL))


def has_changed_inner(program: Program, peer: Peer) -> bool:
    """Returns whether the run began with other arrays in the state of its inner optimizer."""
    theirs = peer.result(peer.call(Member.shared_settings))
    return theirs is not None and migration.has_other_optimizer_state(
        program, theirs.get("config", {})
    )


def check(run: Run, peer: Peer, note: Callable[[str], None], began_with: int = PROTOCOL) -> Run:
    """Compares this peer with the first peer of the run, or makes it the first.

    `began_with` is the protocol of this peer's own state. The first peer's holds for the run.

    Returns:
      The run. With `local_steps="auto"`, it has the exchanges that the first peer has chosen.

    Raises:
      ConfigError: They differ.
    """
    given = run.settings.open_config
    follows = None
    if given is not None and peer.result(peer.call(Member.shared_settings)) is None:
        run, follows = tuning.measured(run, given, peer, note)
    ours = _describe(run.program)
    if (theirs := peer.result(peer.call(Member.shared_settings))) is None:
        identity = vars(_first_identity(run))
        proposed = ours | {"identity": identity, tuning.KEY: follows and vars(follows)}
        proposed["protocol"] = began_with
        theirs = peer.result(peer.call(Member.shared_settings, proposed)) or proposed
    try:
        if given is not None:
            config = automatic.as_saved(given, serialization.read(theirs["config"]))
            ours |= _described_config(config)
            if not _config_changes(theirs, ours) and theirs["model"] == ours["model"]:
                run = tuning.with_config(run, config)
                ours |= _described_optimizer(run.program)
        if migration.has_other_optimizer_state(run.program, theirs.get("config", {})):
            # The config and the model determine that state, and both are compared.
            ours["optimizer"] = theirs["optimizer"]
        first = record.Identity.from_json(theirs.get("identity", {}))
        changes = _changes(theirs, ours) or _code_changes(run, first, note)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        changes = [f"its description, which cannot be read ({error!r})"]
    if changes:
        more = f" and {len(changes) - _SHOWN} more" if len(changes) > _SHOWN else ""
        listed = records.plain("; ".join(changes[:_SHOWN]))
        is_longer = len(changes) == 1 and listed.startswith("steps: ")
        further = ", a new workdir, and restore= set to the old one to train it further" * is_longer
        raise ConfigError(
            f"the run {peer.options.run!r} on the hub and this peer differ in {listed}{more}; use "
            f"the same script as its peers, or start another run with {options.RUN}=NAME{further}"
        )
    if follows is None:
        tuning.announce(peer)
    return run


def _shapes(tree: Any) -> dict[str, str]:
    return {name: f"{x.dtype}{list(x.shape)}" for name, x in by_name(tree).items()}


def _described_config(config: ConfigDict) -> dict[str, Any]:
    fields = serialization.fields_of(config)
    return {"config": {name: fields[name] for name in SHARED}}


def _described_optimizer(program: Program) -> dict[str, Any]:
    state = " ".join(_shapes(program.abstract_state().opt_state).values())
    return {"optimizer": hashlib.sha256(state.encode()).hexdigest()}


def _describe(program: Program) -> dict[str, Any]:
    model = program.model
    frozen = {name: x for name, x in by_name(model.frozen).items() if not is_key(x)}
    described = {
        **_described_config(program.settings.config),
        **_described_optimizer(program),
        "model": _shapes(model.params) | _shapes(model.statistics),
        "frozen": {name: digests.digest(np.asarray(x).reshape(-1)) for name, x in frozen.items()},
    }
    return json.loads(json.dumps(described))


def _config_changes(theirs: dict[str, Any], ours: dict[str, Any]) -> list[str]:
    config = serialization.read(theirs["config"])
    return differences({name: config[name] for name in SHARED}, ours["config"])


def _changes(theirs: dict[str, Any], ours: dict[str, Any]) -> list[str]:
    if found := _config_changes(theirs, ours):
        return found
    if found := differences(theirs["model"], ours["model"]):
        return [f"the model's {each}" for each in found]
    if theirs["optimizer"] != ours["optimizer"]:
        return ["the optimizer (the arrays of its state)"]
    before = theirs["frozen"]
    now = ours["frozen"]
    return [
        f"the frozen parameter {name}"
        for name in sorted(before.keys() | now.keys())
        if not (name in before and name in now and digests.same_digest(before[name], now[name]))
    ]


def _first_identity(run: Run) -> record.Identity:
    """Describes the code with which all peers are compared.

    Rows of tokens are cut short if the loss allows it, because another peer's may be shorter.
    """
    batch = columns(run.program.batches[0])
    shapes = {name: list(x.shape) for name, x in batch.items()}
    if any(x.ndim == 2 and x.dtype.kind in "iu" for x in batch.values()):
        shapes |= {k: [x[0], min(x[1], _SHORT)] for k, x in shapes.items() if len(x) == 2}
    return _identity(run, shapes)


def _identity(run: Run, shapes: traces.Shapes | None) -> record.Identity:
    """Describes what a peer trains. How it scores the model is its own choice."""
    trained, _ = traces.describe_training(run.program, shapes, run.shared)
    code = {traces.LOSS: trained} | traces.describe_optimizers(run.program)
    # Each peer chooses the dtypes of its data and of its computation.
    dtypes = [str(x.dtype) for x in jax.tree.leaves(run.program.batches[0])]
    dtypes += sorted(run.program.objective.product_dtypes)
    return record.Identity({"training": code}, record.environment(run.program) + dtypes)


def _code_changes(run: Run, theirs: record.Identity, note: Callable[[str], None]) -> list[str]:
    own, shapes = columns(run.program.batches[0]), theirs.batch_shapes
    if shapes is not None and not (
        shapes.keys() == own.keys()
        and all(0 <= math.prod(shapes[k]) <= max(_MAX_ENTRIES, x.size) for k, x in own.items())
    ):
        return ["the columns or shapes of a batch"]
    found = record.differences(theirs, _identity(run, shapes))
    for each in (x for x in found if not x.is_known):
        note(f"jaxdec cannot compare the {each.text} with that of the other peers")
    return [f"the {x.text}" for x in found if x.is_known]
