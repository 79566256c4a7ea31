"""Every exception, with its exit code; and the names that users write, looked up."""

import difflib
import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, TypeVar

Factory = TypeVar("Factory", bound=Callable[..., Any])


def suggestion(name: object, choices: Iterable[str]) -> str:
    """The closest choice and the full list, as the end of an error message.

    >>> suggestion("rnig", ["ring", "star"])
    'did you mean ring? choices: ring, star'
    """
    choices = sorted(choices)
    close = difflib.get_close_matches(str(name), choices, n=1)
    return (f"did you mean {close[0]}? " if close else "") + f"choices: {', '.join(choices)}"


def lookup(
    kind: str, table: Mapping[str, Factory], name: str, fields: Collection[str], given: int
) -> Factory:
    """The factory called `name`, once every field is one of its parameters.

    Args:
      kind: what the table holds, as the error should call it ("topology", "algorithm", ...).
      table: factories by name.
      name: the wanted one.
      fields: keyword arguments the caller is about to pass.
      given: number of leading parameters that the caller fills positionally.

    Raises:
      ValueError: the name is unknown, the factory lacks a field, or needs another one.
    """
    if name not in table:
        raise ValueError(f"{kind}.name={name!r} is unknown; {suggestion(name, table)}")
    factory = table[name]
    if isinstance(factory, type):  # nnx.Module hides the signature of its subclasses
        signature, given = inspect.signature(vars(factory)["__init__"]), given + 1
    else:
        signature = inspect.signature(factory)
    parameters = list(signature.parameters.values())[given:]
    taken = [parameter.name for parameter in parameters]
    for parameter in parameters:
        if parameter.default is inspect.Parameter.empty and parameter.name not in fields:
            raise ValueError(f"{kind}.{parameter.name} is not set; {kind} {name!r} needs it")
    for field in fields:
        if field not in taken:
            takes = f"it takes: {', '.join(taken)}" if taken else "it takes no further fields"
            raise ValueError(
                f"{kind}.{field} is set, but {kind} {name!r} does not take it; {takes}"
            )
    return factory


class ConfigError(ValueError):
    """A config or an argument that cannot run; it names the field, the value and the remedy."""


class DataError(ValueError):
    """A data set that cannot be prepared or read; the message names it, its folder, the remedy."""


class CheckpointError(RuntimeError):
    """A checkpoint could not be written or read; earlier ones are intact."""


class DamagedCheckpointError(CheckpointError):
    """The files of a checkpoint are not what was written, so reading them again will not help."""


class TrainingDivergedError(RuntimeError):
    """The loss or the gradient of a node is not finite."""


class TrainingInterruptedError(RuntimeError):
    """SIGTERM came, and the state was saved."""

    def __init__(self, step: int):
        self.step = step
        super().__init__(
            f"SIGTERM at step {step}; the state is saved, and the same command continues"
        )


class HostsError(RuntimeError):
    """The processes of a run do not find each other."""


class PeerTimeoutError(HostsError):
    """Another process was not there in time. Starting the job again may succeed."""


class PeerLostError(RuntimeError):
    """A process did not answer in time, or is known to be gone."""


class LeaderFailedError(RuntimeError):
    """The process that writes for all could not go on."""


class LeftBehindError(RuntimeError):
    """The other processes went on without this one."""


class NotFiniteError(RuntimeError):
    """A neighbour's model holds a NaN or an infinity, and is not averaged in."""


RETRY = 75  # EX_TEMPFAIL: the exit code after which a scheduler should restart the job.
EXIT_CODES: dict[type[Exception], int] = {
    ConfigError: 2,
    DataError: 2,
    HostsError: 2,
    PeerTimeoutError: RETRY,
    TrainingInterruptedError: RETRY,
    TrainingDivergedError: 1,
    CheckpointError: 1,
    PeerLostError: 1,
    LeaderFailedError: 1,
    LeftBehindError: 1,
    NotFiniteError: 1,
}


def exit_code(error: BaseException) -> int:
    """Returns the exit code of a process that ends with `error`."""
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        return error.code
    return next((EXIT_CODES[kind] for kind in type(error).mro() if kind in EXIT_CODES), 1)
