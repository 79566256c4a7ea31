"""Tracks which of a user's own fields their code reads, and refuses misplaced ones."""

import contextlib
from collections.abc import Iterator
from typing import Any, Self

from ml_collections import ConfigDict, FieldReference

from jaxdec.config import fields
from jaxdec.config.defaults import FIELDS
from jaxdec.errors import ConfigError

Reads = set[tuple[str, str]]  # The last part of each field's name, and the `repr` of its value.


@contextlib.contextmanager
def track_reads() -> Iterator[Reads]:
    """Yields a set that collects the reads of any config, such as one that a user's code creates.

    >>> with track_reads() as found:
    ...     rate = ConfigDict({"rate": 0.1, "size": 2}).rate
    >>> found
    {('rate', '0.1')}
    """
    found: Reads = set()
    original = ConfigDict.__getitem__

    def read(config: ConfigDict, key: str) -> Any:
        if not isinstance(value := original(config, key), ConfigDict):
            found.add((key, repr(value)))
        return value

    ConfigDict.__getitem__ = read
    try:
        yield found
    finally:
        ConfigDict.__getitem__ = original


class _Watched(FieldReference):
    """A field that notes whether it has been read, also through a copy of its config."""

    is_read = False

    def get(self) -> Any:
        self.is_read = True
        return super().get()

    def __deepcopy__(self, memo: Any) -> Self:
        return self


class OfTask:
    """Checks that a config file's task reads the fields in `config.task.unread`."""

    def __init__(self) -> None:
        self._watched: dict[str, tuple[_Watched, ConfigError]] = {}

    def watch(self, config: ConfigDict) -> None:
        """Prepares the copy of the config that `task(config)` receives."""
        for name in config.task.unread or ():
            error, field = refusal(config, name, config.task.file), _Watched(config[name], object)
            with config.ignore_type():
                config[name] = field
            field.is_read = False  # ConfigDict reads what it stores.
            self._watched[name] = field, error

    def check(self) -> None:
        """Raises a `ConfigError` for a field that is still unread. The loss may read some too."""
        for field, error in self._watched.values():
            if not field.is_read:
                raise error


def is_misplaced(name: str) -> bool:
    """Returns whether a user's field has the name that one of jaxdec's has in a group or flag."""
    return name == "epochs" or any(field.endswith(f".{name}") for field in FIELDS)


def refusal(config: ConfigDict, name: str, path: str) -> ConfigError:
    """Returns the error for a field of the file `path` that `is_misplaced`, and is not read."""
    remedy = "remove it, and set config.steps or pass --config.epochs"
    if name != "epochs":
        meant = fields.similar(name, FIELDS)[0]
        remedy = f"write config.{meant} = {config[name]!r} instead, or rename it"
        if config.task.file is not None and meant.startswith("model."):
            remedy = "read it in task(config), or remove it"
    return ConfigError(f"nothing reads config.{name}={config[name]!r} of {path}; {remedy}")
