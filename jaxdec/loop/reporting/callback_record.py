"""Records the code of a run's callbacks and `scores`, and what each callback has read and done."""

import dataclasses
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from jaxdec import storage
from jaxdec.config import used_objects
from jaxdec.config.used_objects import Description
from jaxdec.data import changes
from jaxdec.identity import functions
from jaxdec.loop.callbacks import Progress, is_built_in
from jaxdec.migration import callbacks as migration
from jaxdec.run.run import Run
from jaxdec.workdir import workdir

# It has the version of "python", the code of "scores" or null, and an `Entry` for each of the
# "callbacks". A run without either has no such file. "scoring" may have the fields of `Scoring`.
FILE = "callbacks.json"
EVERY = "*"  # Among the metrics that a callback reads, it stands for all.
PYTHON = "{}.{}".format(*sys.version_info)
EMPTY: Mapping[str, Any] = {"python": PYTHON, "scores": None, "callbacks": []}


@dataclasses.dataclass
class Entry:
    """One callback.

    Attributes:
      name: What messages call it.
      code: The result of `functions.stored`, without the state.
      reads: The metrics that it has read.
      logs: The metrics that it has logged.
      stopped_at: The step at which it has asked to stop, or None.
      keeps: Whether it has kept a model.
      state: The result of `functions.state`, or None if the record does not say.
      feeds_scores: Whether `scores` reads that state.
    """

    name: str
    code: dict[str, str | None]
    reads: list[str] = dataclasses.field(default_factory=list)
    logs: list[str] = dataclasses.field(default_factory=list)
    stopped_at: int | None = None
    keeps: bool = False
    state: list[str] | None = None
    feeds_scores: bool = False

    @property
    def is_silent(self) -> bool:
        """Whether the run's results owe nothing to it."""
        return not (self.logs or self.keeps or self.feeds_scores) and self.stopped_at is None


class Scoring(NamedTuple):
    """What the calls of `scores` have shown.

    Attributes:
      names: Those of its results.
      state: The keys of its variables that callbacks have changed.
      after: Its description after the calls, if these have changed it, as by filling a cache.
    """

    names: list[str]
    state: list[str]
    after: dict[str, str | None] | None


class CallbackRecord:
    """Describes a run's callbacks and `scores` as they are now, and watches the calls.

    Attributes:
      entries: One for each callback.
    """

    def __init__(self, run: Run):
        self._callbacks, self._memo, self._names = run.task.callbacks, run.shared, run.score_names
        self._function = None if run.settings.model_name is not None else run.task.scores
        self._described = list(map(self._describe, self._callbacks))
        self._scores = None if self._function is None else self._describe(self._function)
        self.entries = [
            Entry(getattr(each, "__name__", type(each).__name__), {}, state=[])
            for each in self._callbacks
        ]
        self._scoring = Scoring([], [], None)
        self._saved: str | None = None

    def _describe(self, function: object) -> Description:
        """The runs of a study share a description until the user's code is called again."""
        version, known = self._memo.get(FILE, (None, {}))
        if version is not changes.version():
            self._memo[FILE] = changes.version(), (known := {})
        if id(function) not in known:  # Holding the function keeps its id from being reused.
            known[id(function)] = function, used_objects.describe(function)
        return known[id(function)][1]

    def match(self, saved: Mapping[str, Any]) -> tuple[list[Entry | None], list[Entry]]:
        """Returns the saved entry of each callback, if it has one, and those that are left over.

        The variables of a silent callback do not count, unless it is built in.
        """
        left = [Entry(**each) for each in saved["callbacks"]]
        found: list[Entry | None] = [None] * len(self.entries)
        for is_same in (lambda i, x: not self.change(i, x), self._is_silent_as):
            for i in [i for i, each in enumerate(found) if each is None]:
                if (j := next((j for j, x in enumerate(left) if is_same(i, x)), None)) is not None:
                    found[i] = left.pop(j)
        return found, left

    def change(self, index: int, entry: Entry) -> str | None:
        """Names what differs between the callback of this index and a saved one."""
        now = functions.without(self._described[index], self._state(index, entry))
        if self.obstacle(index, entry):
            return None if functions.has_same_code(entry.code, now) else "its code"
        return functions.change(entry.code, now)

    def obstacle(self, index: int, entry: Entry) -> str | None:
        """Says why only the code of a callback can be compared with a saved one, if that is so."""
        if reason := migration.obstacle(vars(entry)):
            return None if is_built_in(self._callbacks[index]) else reason
        now = functions.without(self._described[index], self._state(index, entry))
        return functions.unhashed(now)

    def _is_silent_as(self, index: int, entry: Entry) -> bool:
        is_own = not is_built_in(self._callbacks[index])
        now = functions.without(self._described[index], self._state(index, entry))
        return is_own and entry.is_silent and functions.has_same_code(entry.code, now)

    def _state(self, index: int, entry: Entry) -> set[str]:
        return migration.state(vars(entry), self._described[index])

    def scores_change(self, saved: Mapping[str, Any]) -> str | None:
        """Names what differs between `scores` and the one in the content of a `FILE`."""
        if self._scores is None or saved["scores"] is None:
            return None if saved["scores"] is self._scores else "added or removed"
        if self.scores_obstacle(saved):
            return None if functions.has_same_code(saved["scores"], self._scores) else "its code"
        _, state, after = Scoring(**migration.scoring(saved, self._scores))
        now = functions.without(self._scores, state)
        is_as_left = after is not None and not functions.change(after, now)
        return None if is_as_left else functions.change(saved["scores"], now)

    def scores_obstacle(self, saved: Mapping[str, Any]) -> str | None:
        """Like `obstacle`. Unless they read a callback's state, `scores` can be computed again."""
        if self._scores is None or not self.state_in_scores(self.match(saved)[0]):
            return None
        now = functions.without(self._scores, migration.scoring(saved, self._scores)["state"])
        return migration.scores_obstacle(saved) or functions.unhashed(now)

    def state_in_scores(self, entries: Sequence[Entry | None]) -> list[used_objects.Path]:
        """Returns the variables of `scores` that are the state of callbacks with these entries."""
        places = set().union(
            *(
                functions.places(self._described[i], self._state(i, entry))
                for i, entry in enumerate(entries)
                if entry is not None
            )
        )
        return [path for path, x in (self._scores or {}).items() if path and x.places & places]

    def resume(self, earlier: Sequence[Entry | None]) -> None:
        """Goes on from what the callbacks have done so far, given their entries from `match`."""
        for i, entry in enumerate(earlier):
            if entry is not None:
                self.entries[i] = dataclasses.replace(entry, state=sorted(self._state(i, entry)))

    def watch(self, index: int, call: Callable[[], None], progress: Progress) -> None:
        """Notes what `call`, which calls the callback of this index, does with `progress`."""
        entry, reads = self.entries[index], set[str]()
        metrics, history = progress.metrics, progress.history
        logged, stops, keeps = dict(progress.logged), progress.stops, progress.keeps_model
        progress.metrics, progress.history = _Watched(metrics, reads), _Watched(history, reads)
        try:
            call()
        finally:
            metrics.update(dict.items(progress.metrics))
            history.update(dict.items(progress.history))
            progress.metrics, progress.history = metrics, history
        logs = (name for name, x in progress.logged.items() if x is not logged.get(name))
        entry.reads, entry.logs = sorted({*entry.reads, *reads}), sorted({*entry.logs, *logs})
        entry.keeps |= progress.keeps_model and not keeps
        if progress.stops and not stops:
            entry.stopped_at = progress.step

    def settle(self) -> None:
        """Notes what the calls have changed, which is state."""
        for i, (callback, entry) in enumerate(zip(self._callbacks, self.entries, strict=True)):
            state = functions.state(self._described[i], self._describe(callback))
            entry.state = sorted(state | self._state(i, entry))
            entry.feeds_scores = bool(self.state_in_scores([None] * i + [entry]))
        if self._scores is not None:
            fed = sorted(map(functions.key, self.state_in_scores(self.entries)))
            before, after = (
                functions.stored(functions.without(each, fed))
                for each in (self._scores, self._describe(self._function))
            )
            self._scoring = Scoring(sorted(self._names), fed, None if after == before else after)

    def to_json(self) -> dict[str, Any]:
        """Returns the content of `FILE`."""
        callbacks = [
            vars(entry) | {"code": functions.stored(functions.without(each, entry.state or ()))}
            for entry, each in zip(self.entries, self._described, strict=True)
        ]
        content = {**EMPTY, "callbacks": callbacks}
        if self._scores is None:
            return content
        scores = functions.stored(functions.without(self._scores, self._scoring.state))
        return content | {"scores": scores, "scoring": self._scoring._asdict()}

    def save(self, folder: storage.Path) -> None:
        """Writes `FILE` if it has changed."""
        content = self.to_json()
        if (text := json.dumps(content)) != self._saved and (content != EMPTY or read(folder)):
            storage.write_whole(folder / FILE, text)
        self._saved = text


def read(folder: storage.Path) -> dict[str, Any]:
    """Returns the content of a workdir's `FILE`, or an empty dict."""
    return workdir.read_or_empty(folder / FILE)


@jax.tree_util.register_pytree_node_class
class _Watched(dict[str, Any]):
    """A copy of a dict that adds the keys whose values are read to `reads`."""

    def __init__(self, content: dict[str, Any], reads: set[str]):
        super().__init__(content)
        self._reads = reads

    def __getitem__(self, name: str) -> Any:
        value = super().__getitem__(name)
        self._reads.add(name)
        return value

    def __iter__(self) -> Iterator[str]:  # With its own, `dict(self)` calls `__getitem__`.
        return super().__iter__()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

    def tree_flatten(self) -> tuple[list[dict[str, Any]], None]:
        return [dict(self)], None

    @classmethod
    def tree_unflatten(cls, _: None, children: Sequence[Any]) -> Any:
        return children[0]

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default

    def items(self) -> Any:
        self._reads.add(EVERY)
        return super().items()

    def values(self) -> Any:
        self._reads.add(EVERY)
        return super().values()
