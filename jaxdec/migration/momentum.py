"""Continues runs from before a momentum followed the learning rate in a bounded way.

Up to 0.14, DecentLaM's `rescale_momentum=None` meant False. Later versions save True in its place.
With True, the state held the paper's m, and not v = γ m and the last rate γ. So did the states of
quasi-global momentum and of SlowMo's outer momentum.
"""

import dataclasses
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.algorithms.rescaling import LAST_RATE
from jaxdec.config import factories, serialization
from jaxdec.config.completion import with_overrides
from jaxdec.workdir import workdir
from jaxdec.workdir.array_names import Named
from jaxdec.workdir.stored_arrays import Index, StoredArray

KEPT = (
    "began when decentlam did not rescale its momentum by default, and keeps "
    "algorithm.rescale_momentum=False; use another workdir for the paper's steps"
)

_FIELD = re.compile(
    r"(opt_state(?:\..+?)??\.inner)\.((?:slow_)?(?:momentum|velocity)|last_rate)(\..+)?"
)
_RENAMED = {"momentum": "velocity", "slow_momentum": "slow_velocity"}
_FIELD_OF = {"decentlam": "momentum", "qg_dmsgd": "momentum", "slowmo": "slow_momentum"}
# The rate of a user's own optimizer is not stored. Any value gives the same next step, unless that
# step's rate is more than twice as large. A power of two rounds nothing.
_STAND_IN_RATE = 64.0


def has_former_default(folder: storage.Path) -> bool:
    """Returns whether a workdir holds a run of DecentLaM that has saved no form of its momentum."""
    saved = workdir.read_or_empty(folder / "config.json")
    return factories.leaves_momentum_open(saved.get("algorithm", {}))


def study_has_former_default(folder: storage.Path) -> bool:
    """Returns whether any run in the folder of a study `has_former_default`.

    The study's further runs then get that form too, since they join the same tuning and rows.
    """
    return any(map(has_former_default, _workdirs(folder)))


def _workdirs(folder: storage.Path) -> Iterator[storage.Path]:
    if (folder / "config.json").exists():
        yield folder
    elif folder.is_dir():
        for child in folder.iterdir():
            yield from _workdirs(child)


def with_former_default(config: ConfigDict) -> ConfigDict:
    """Returns a config that selects the momentum that it selected up to 0.14."""
    if not factories.leaves_momentum_open(config.algorithm):
        return config
    return with_overrides(config, algorithm={"rescale_momentum": False})


@dataclasses.dataclass(frozen=True)
class _ScaledArray(StoredArray):
    """A stored array, times a `factor`."""

    factor: float = 1.0

    def read(self, index: Index = ()) -> np.ndarray:
        values = super().read(index)  # If all nodes share a row, it comes from `row`.
        return values if self.is_shared else self._scaled(values)

    def row(self, i: int, index: Index = ()) -> np.ndarray:
        return self._scaled(super().row(i, index))

    def _scaled(self, values: np.ndarray) -> np.ndarray:
        return np.asarray(self.factor * values, self.dtype)


def upgraded(
    saved: Named, wanted: Named, folder: storage.Path, step: int, nodes: int
) -> dict[str, Any]:
    """Returns the arrays of the checkpoint of `step` in `folder`, with today's form of momentum.

    `wanted` has the leaves of the state to restore into, or some of them, by dotted path.
    """
    arrays, theirs = dict(saved), _matches(saved)
    for state in lack_last_rate(saved, wanted):
        arrays[f"{state}.{LAST_RATE}"] = np.zeros(nodes)  # The next step does not rescale.
    current = {match[1] for match in theirs if match[2] == LAST_RATE}
    former = [match for match in theirs if match[2] in _RENAMED and match[1] not in current]
    if not former:
        return arrays
    name, named_rate = _saved_method(folder, step)
    ours = {match[2] for match in _matches(wanted)}
    for match in former:
        state, field, parameter = match.groups("")
        rate = None if state.startswith("opt_state.fragments.") else named_rate
        if rate is None:  # Only the state to restore into tells which method this is.
            applies = field not in ours and not ours.isdisjoint([_RENAMED[field], LAST_RATE])
        else:
            applies = field == _FIELD_OF.get(name)
        if not applies:
            continue
        scale = _STAND_IN_RATE if rate is None else rate
        scaled = _ScaledArray(**vars(saved[match[0]]), factor=scale)
        arrays[f"{state}.{_RENAMED[field]}{parameter}"] = scaled
        arrays[f"{state}.{LAST_RATE}"] = np.full(nodes, scale)
        if rate is not None or LAST_RATE in ours:  # Otherwise it remains, and a restore is refused.
            del arrays[match[0]]
    return arrays


def lack_last_rate(saved: Iterable[str], wanted: Iterable[str]) -> set[str]:
    """Returns the states that were saved with the former default, and now have the other form."""
    theirs, ours = ({match.group(1, 2) for match in _matches(x)} for x in (saved, wanted))
    added = {state for state, field in ours - theirs if field == LAST_RATE}
    return {state for state in added if (state, "velocity") in theirs}


def _matches(names: Iterable[str]) -> list[re.Match[str]]:
    return [match for match in map(_FIELD.fullmatch, names) if match]


def _saved_method(folder: storage.Path, step: int) -> tuple[str, float | None]:
    """Returns a run's algorithm, and the rate of the step before a checkpoint if that is known."""
    content = storage.read_if_exists(folder / "config.json")
    if content is None:
        return factories.OWN, None
    config = serialization.to_config(json.loads(content))
    return config.algorithm.name, factories.named_rate(config, step - 1)
