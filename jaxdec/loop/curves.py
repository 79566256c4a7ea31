"""Finds the curves of a saved log that an edit of the metrics or callbacks has made stale."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdec.loop.reporting.callback_record import EVERY, Entry
from jaxdec.loop.reporting.metrics import LOGGED, MARKS, history_of, logged_by_callbacks
from jaxdec.workdir.estimates import OF_NODES

Record = dict[str, Any]

_OF_OPTIMIZER = ("train/gradient_norm", "train/learning_rate")
_ROUNDING = 1e-4  # The relative difference up to which two scores agree.


class StaleCurves(NamedTuple):
    """The names of the curves that may have another meaning now.

    Attributes:
      own: Those that the run has logged itself.
      logged: Those that callbacks have logged.
    """

    own: set[str]
    logged: set[str]

    def read_by(self, entry: Entry) -> list[str]:
        """Returns those that a callback has read, other than its own."""
        names = self.own | self.logged - set(entry.logs)
        return sorted(names if EVERY in entry.reads else names.intersection(entry.reads))


def find_stale(
    records: Sequence[Record],
    changed: Collection[str],
    same: Collection[Entry],
    others: Collection[Entry],
) -> StaleCurves:
    """Finds the curves of a log that may be stale.

    Args:
      records: The log.
      changed: The metrics that have changed, as in `Difference.curves`.
      same: The callbacks of the log that are still the same.
      others: Those that have been edited or removed.
    """
    prefixes = tuple(name for name in changed if name.endswith("/"))
    own = {
        name
        for name in history_of(each for each in records if LOGGED not in each)
        if {name, measure(name)}.intersection(changed)
        or (name.startswith(prefixes) and measure(name) not in _OF_OPTIMIZER)
    }
    found = StaleCurves(own, {name for entry in others for name in entry.logs})
    if own or others:  # Nothing says what the others depend on, as if another process logged them.
        known = {name for entry in same for name in entry.logs}
        found.logged.update(logged_by_callbacks(records).keys() - known)
    for _ in same:  # A callback may read what another has logged.
        found.logged.update(*(entry.logs for entry in same if found.read_by(entry)))
    return found


def contradicted(
    records: Sequence[Record], doubted: Collection[str], final: Mapping[str, Any]
) -> set[str]:
    """Returns those `doubted` metrics of a log whose last values are not the `final` ones.

    `doubted` is as in `Difference.curves`. A task's `scores` are not among `final`.
    """
    history = history_of(each for each in records if LOGGED not in each)
    end, found = max((each["step"] for each in records), default=0), set()
    for name in find_stale(records, doubted, (), ()).own:
        values = history[name]
        if name in final and end in values:
            old, new = (np.asarray(x, float) for x in (values[end], final[name]))
            agrees = old.shape == new.shape and np.allclose(old, new, _ROUNDING, 0, equal_nan=True)
        elif name != measure(name):  # The nodes' scores follow the mean model's.
            continue
        else:
            agrees = name.startswith("eval/") and name not in doubted and values.keys() == {end}
        found.update([] if agrees else [measure(name)])
    return found


def without(records: Sequence[Record], stale: StaleCurves) -> list[Record]:
    """Returns a log without the stale curves."""
    kept = ({k: x for k, x in each.items() if k not in stale[LOGGED in each]} for each in records)
    return [each for each in kept if each.keys() - {"step", *MARKS}]


def measure(metric: str) -> str:
    """Returns the name of a metric without the suffix for the nodes' models."""
    return re.sub(f"({'|'.join(OF_NODES)})$", "", metric)
