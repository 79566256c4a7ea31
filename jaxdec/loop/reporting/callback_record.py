"""Records the code of a run's callbacks and `scores`, and what each callback has read and done."""

import dataclasses
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax

from jaxdec import storage
from jaxdec.config import used_objects
from jaxdec.loop.callbacks import Progress
from jaxdec.run.run import Run
from jaxdec.workdir import workdir

# It has the version of "python", the code of "scores" or null, and an `Entry` for each of the
# "callbacks". A run without either has no such file.
FILE = "callbacks.json"
EVERY = "*"  # Among the metrics that a callback reads, it stands for all.
PYTHON = "{}.{}".format(*sys.version_info)
EMPTY: Mapping[str, Any] = {"python": PYTHON, "scores": None, "callbacks": []}


@dataclasses.dataclass
class Entry:
    """One callback.

    Attributes:
      name: What messages call it.
      code: The result of `used_objects.stored`.
      reads: The metrics that it has read.
      logs: The metrics that it has logged.
      stopped_at: The step at which it has asked to stop, or None.
      keeps: Whether it has kept a model.
    """

    name: str
    code: dict[str, str]
    reads: list[str] = dataclasses.field(default_factory=list)
    logs: list[str] = dataclasses.field(default_factory=list)
    stopped_at: int | None = None
    keeps: bool = False


class CallbackRecord:
    """Describes a run's callbacks and `scores` as they are now, and watches the calls.

    Attributes:
      entries: One for each callback.
    """

    def __init__(self, run: Run):
        is_built_in = run.settings.model_name is not None
        self._functions = [*run.task.callbacks, None if is_built_in else run.task.scores]
        self._described = list(map(used_objects.describe, self._functions))
        self.entries = [
            Entry(getattr(each, "__name__", type(each).__name__), {}) for each in run.task.callbacks
        ]
        self._saved: str | None = None

    def has_scores_of(self, saved: Mapping[str, Any]) -> bool:
        """Returns whether `scores` is the one in the content of a `FILE`."""
        if None in (saved["scores"], self._functions[-1]):
            return saved["scores"] is self._functions[-1]
        return used_objects.is_same(saved["scores"], self._described[-1])

    def match(self, saved: Mapping[str, Any]) -> tuple[list[Entry | None], list[Entry]]:
        """Returns the saved entry of each callback, if it has one, and those that are left over."""
        left, found = [Entry(**each) for each in saved["callbacks"]], list[Entry | None]()
        for now in self._described[:-1]:
            same = (i for i, each in enumerate(left) if used_objects.is_same(each.code, now))
            found.append(None if (i := next(same, None)) is None else left.pop(i))
        return found, left

    def resume(self, saved: Mapping[str, Any]) -> None:
        """Goes on from what the unchanged callbacks have done so far."""
        earlier, _ = self.match(saved)
        self.entries = [old or new for old, new in zip(earlier, self.entries, strict=True)]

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
        """Leaves out of the descriptions what the calls have changed, which is state."""
        now = map(used_objects.describe, self._functions)
        self._described = list(map(used_objects.without_state, self._described, now))

    def to_json(self) -> dict[str, Any]:
        """Returns the content of `FILE`."""
        *codes, scores = map(used_objects.stored, self._described)
        return {
            "python": PYTHON,
            "scores": None if self._functions[-1] is None else scores,
            "callbacks": [vars(x) | {"code": y} for x, y in zip(self.entries, codes, strict=True)],
        }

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
        return self[name] if name in self else default  # noqa: SIM401

    def items(self) -> Any:
        self._reads.add(EVERY)
        return super().items()

    def values(self) -> Any:
        self._reads.add(EVERY)
        return super().values()
