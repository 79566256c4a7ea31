"""Exceptions, their exit codes, and helpers for error messages and warnings."""

import contextlib
import difflib
import errno
import importlib.metadata
import inspect
import os
import sys
import traceback
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NoReturn

__all__ = [
    "CheckpointError",
    "ConfigError",
    "DamagedCheckpointError",
    "DataError",
    "HostsError",
    "LeaderFailedError",
    "LeftBehindError",
    "NotFiniteError",
    "PeerLostError",
    "PeerTimeoutError",
    "TrainingDivergedError",
    "TrainingInterruptedError",
    "WorkerLostError",
]


# Their frames can stand between the user's call and a warning.
_LIBRARIES = {"jaxdec", "jax", "flax", "optax", "absl", *sys.stdlib_module_names}
# Names from papers, whose closest spelling is another algorithm: the right one, and what it needs.
_MEANT = {
    "adpsgd": ("dmsgd", " with engine='async'"),
    "dadam": ("decentralized_adamw", ""),
    "adam": ("decentralized_adamw", ""),
    "accumadam": ("accumulated_adamw", ""),
    "dpsgd": ("dsgd", " with algorithm.order='awc'"),
}
# Those of the interfaces in use. A context variable would not reach the threads that a run starts.
_spellings: list[Callable[[str], str]] = []


@contextlib.contextmanager
def spelling(spell: Callable[[str], str]) -> Iterator[None]:
    """Lets an interface spell the names of fields in the messages that are written in this block.

    `spell` gets only the name, and never a finished message, which can hold a user's text.

    >>> with spelling(as_keyword):
    ...     print(setting("mesh.data"), flag("workdir"))
    mesh.data workdir
    >>> print(setting("mesh.data"), flag("workdir"))
    config.mesh.data --workdir
    """
    _spellings.append(spell)
    try:
        yield
    finally:
        _spellings.remove(spell)


def as_keyword(name: str) -> str:
    """The spelling of `fit` and `compare`, whose keywords replace flags and config fields."""
    return name.removeprefix("--").removeprefix("config.")


def spelled(name: str) -> str:
    """Returns the name of an argument as the interface in use spells it, for a message."""
    return next(reversed(_spellings), str)(name)


def setting(field: str) -> str:
    """Returns the name of a config field, for a message. See `spelling`."""
    return spelled(f"config.{field}")


def flag(name: str) -> str:
    """Returns the name of a command's flag, for a message. See `spelling`."""
    return spelled(f"--{name}")


def suggestion(name: object, choices: Iterable[str]) -> str:
    """Returns a "did you mean" hint and the list of choices, for an error message.

    >>> suggestion("rnig", ["ring", "star"])
    'did you mean ring? choices: ring, star'
    """
    choices = sorted(choices)
    letters = "".join(filter(str.isalnum, str(name).lower())).replace("adamw", "adam")
    meant, needs = _MEANT.get(letters, (None, ""))
    close = (
        [f"{meant}{needs}"]
        if meant in choices
        else difflib.get_close_matches(str(name), choices, n=1)
    )
    return (f"did you mean {close[0]}? " if close else "") + f"choices: {', '.join(choices)}"


def first_few(items: Sequence[object], shown: int) -> str:
    """Lists up to `shown` items for a message, and counts the others.

    >>> first_few("abcde", 2), first_few("ab", 2)
    ('a, b and 3 more', 'a, b')
    """
    more = f" and {len(items) - shown:,} more" if len(items) > shown else ""
    return ", ".join(map(str, items[:shown])) + more


def warn(message: str, category: type[Warning] = UserWarning) -> None:
    """Issues a Python warning that points at the nearest line of the user's own code."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    packages = (frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames)
    level = next((i for i, name in enumerate(packages, 1) if name not in _LIBRARIES), 2)
    warnings.warn(message, category, stacklevel=level)  # noqa: TID251


def print_error(line: str) -> None:
    """Prints a line to standard error, unless that is gone, as when the launcher has exited."""
    with contextlib.suppress(OSError):
        print(f"{line}\n", end="", file=sys.stderr, flush=True)  # One write keeps the line whole.


def exit_now(code: int) -> NoReturn:
    """Ends this process without the exit handlers, in which JAX would wait for the others."""
    try:
        sys.stdout.flush()
    finally:
        os._exit(code)


def print_warning(text: str) -> None:
    """Reports an event of a running job. Unlike `warn`, it is never filtered or raised."""
    print_error(f"warning: {text}")


@contextlib.contextmanager
def warn_on_failure(action: str) -> Iterator[None]:
    """Turns an error into a printed warning, around work without which a run is still complete."""
    try:
        yield
    except Exception as error:
        print_warning(f"{action} failed ({type(error).__name__}: {' '.join(str(error).split())})")


def system_errno(error: object) -> int | None:
    """Returns the code of the operating system's error that caused `error`, if there is one.

    Libraries in C++ pass on only its text.

    >>> system_errno(RuntimeError("open() failed: Permission denied")) == errno.EACCES
    True
    """
    if not isinstance(error, BaseException):
        return None
    if isinstance(error, OSError) and error.errno:
        return error.errno
    if isinstance(error, MemoryError):
        return errno.ENOMEM
    if "can't start new thread" in str(error):
        return errno.EAGAIN
    named = (code for code in sorted(errno.errorcode) if os.strerror(code) in str(error))
    return next(named, None) or system_errno(error.__cause__)


def unsupported(package: str, name: str, consequence: str) -> str:
    """Returns the message for a private interface that the installed version of a package lacks.

    >>> unsupported("jax", "a name", "a feature is off")
    "jax ... lacks a name, so a feature is off; install a version that jaxdec's requirements allow"
    """
    return (
        f"{package} {importlib.metadata.version(package)} lacks {name}, so {consequence}; install "
        "a version that jaxdec's requirements allow"
    )


def lookup[Factory: Callable[..., Any]](
    kind: str, table: Mapping[str, Factory], name: str, fields: Collection[str], given: int
) -> Factory:
    """Returns the factory called `name`, after checking that it accepts `fields`.

    Args:
      kind: The config group, such as "topology" or "algorithm". It appears in error messages.
      table: The factories by name.
      name: The name to look up.
      fields: The keyword arguments that the caller will pass.
      given: The number of leading parameters that the caller passes positionally.

    Raises:
      ValueError: If the name is unknown, a field is not accepted, or a required one is missing.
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
    """A config field or argument is invalid. The message names the value and the remedy."""


class WorkdirBusyError(ConfigError):
    """Another job is writing to the workdir. The same command works once that has ended."""


class DeviceMemoryError(ConfigError):
    """A run needs more memory than a device has."""


class DataError(ValueError):
    """A dataset cannot be prepared or read."""


class CheckpointError(RuntimeError):
    """A file of the workdir could not be written or read; earlier checkpoints are intact."""


class DamagedCheckpointError(CheckpointError):
    """The files of a checkpoint are corrupt or incomplete, so reading them again will not help."""


class TrainingDivergedError(RuntimeError):
    """The loss or the gradient of a node is not finite."""


class TrainingInterruptedError(RuntimeError):
    """Training stopped on SIGTERM, after saving a checkpoint if the run has a workdir."""

    def __init__(self, step: int | None, is_saved: bool = True, *, is_on_hub: bool = False):
        self.step, self.is_on_hub = step or 0, is_on_hub
        outcome = (
            "the state is saved; run the same command to resume"
            if is_saved
            else "nothing is saved, because the run has no workdir; pass one to be able to resume"
        )
        if is_on_hub:
            outcome = "the hub or other peers keep the run; run the same command to rejoin it"
        when = "" if step is None else f" at step {step}"
        super().__init__(f"SIGTERM{when}; {outcome}")


class FailedWhileStoppingError(RuntimeError):
    """A process failed after SIGTERM, so that the processes could not stop together."""


class HostsError(RuntimeError):
    """The processes of a run could not connect to each other."""


class PeerTimeoutError(HostsError):
    """Another process did not connect in time, or is unreachable. Restarting the job may help."""


class PeerLostError(RuntimeError):
    """A process did not answer in time, or is known to be gone."""


class WorkerLostError(PeerLostError):
    """An asynchronous run has stopped, because it lost a worker that has its own data."""

    def __init__(self, workers: Sequence[int], step: int | None, is_saved: bool):
        outcome = (
            "the state is saved, and the same command continues with all workers"
            if is_saved
            else "pass a workdir to be able to continue with all workers"
        )
        super().__init__(
            f"the run stopped at step {step}, because worker {first_few(workers, 8)} is lost and "
            f"no other has its data; {outcome}, or set elastic=True to go on without lost ones"
        )


class LeaderFailedError(RuntimeError):
    """The leader, which is the process that writes the run's outputs, has failed."""


class LeftBehindError(RuntimeError):
    """The other processes declared this one lost and continued without it."""


class NotFiniteError(RuntimeError):
    """A neighbour's model contains NaN or infinity, so it was not averaged."""


RETRY = 75  # EX_TEMPFAIL: the exit code after which a scheduler should restart the job.
_DIVERGED_CODE_VARIABLE = "JAXDEC_DIVERGED_EXIT_CODE"
EXIT_CODES: dict[type[Exception], int] = {
    ConfigError: 2,
    DataError: 2,
    WorkdirBusyError: RETRY,
    FailedWhileStoppingError: RETRY,
    HostsError: 2,
    PeerTimeoutError: RETRY,
    TrainingInterruptedError: RETRY,
    TrainingDivergedError: 1,
    CheckpointError: 1,
    PeerLostError: 1,
    WorkerLostError: RETRY,
    LeaderFailedError: 1,
    LeftBehindError: RETRY,
    NotFiniteError: 1,
}


# Network file systems report these when a server restarts, or is briefly out of reach.
_PASSING_ERRNOS = errno.EIO, errno.ENOTCONN, errno.ESHUTDOWN, errno.ESTALE, errno.ETIMEDOUT
_PASSING_STATUSES = "DEADLINE_EXCEEDED: ", "UNAVAILABLE: "  # TensorStore's, for a bucket


def is_transient(error: BaseException | None) -> bool:
    """Returns whether a process has failed on its own, for a reason that a restart may outlast."""
    if not isinstance(error, ConfigError | DataError | CheckpointError | OSError):
        return isinstance(error, FailedWhileStoppingError)
    return system_errno(error) in _PASSING_ERRNOS or any(x in str(error) for x in _PASSING_STATUSES)


def exit_code(error: BaseException) -> int:
    """Returns the exit code of a process that ends with `error`."""
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        return error.code
    if isinstance(error, KeyboardInterrupt):
        return 130
    if is_transient(error):
        return RETRY
    # Kubernetes tells failures apart only by their codes, and must not restart a diverged run.
    if isinstance(error, TrainingDivergedError) and _DIVERGED_CODE_VARIABLE in os.environ:
        return int(os.environ[_DIVERGED_CODE_VARIABLE])
    return next((EXIT_CODES[kind] for kind in type(error).mro() if kind in EXIT_CODES), 1)
