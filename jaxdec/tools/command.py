"""Flag parsing and error reporting for the commands that take --config."""

import functools
import pathlib
import signal
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NoReturn

import jax
from absl import app, flags, logging
from ml_collections import config_flags

from jaxdec import limits, storage
from jaxdec.config import task
from jaxdec.distributed import startup
from jaxdec.distributed.launchers import Job
from jaxdec.distributed.world import World
from jaxdec.errors import (
    EXIT_CODES,
    RETRY,
    ConfigError,
    TrainingInterruptedError,
    exit_code,
    exit_now,
    print_error,
)
from jaxdec.tools import config_file, usage
from jaxdec.tools.config_flags import split
from jaxdec.trainer import epochs
from jaxdec.xla import platforms
from jaxdec.xla.calls import cache

CONFIG = config_flags.DEFINE_config_file("config", None, "A config file, recipe or workdir.")
WORKDIR = flags.DEFINE_string("workdir", None, "Folder for the run's outputs.")
COORDINATOR = flags.DEFINE_string("coordinator", None, "HOST:PORT of process 0.")
PROCESSES = flags.DEFINE_integer(
    "processes", None, "Number of processes of the run.", upper_bound=limits.PROCESSES.most
)
PROCESS = flags.DEFINE_integer("process", None, "Index of this process.")
SERVICE_PORT = flags.DEFINE_integer("service_port", None, "Port of JAX's service on process 0.")
TIMEOUT = flags.DEFINE_integer("connect_timeout", 300, "Seconds to wait for the other processes.")


def start(
    main: Callable[[Sequence[str]], Any],
    doc: str,
    required: Sequence[flags.FlagHolder] = (CONFIG, WORKDIR),
) -> None:
    """Parses the command line with `parse`, and calls `main`.

    `doc` is the command's description for --help, and `required` lists the mandatory flags.
    """
    platforms.choose()
    # Silence library logs, because we report failures ourselves.
    logging.set_verbosity(logging.FATAL)
    sys.unraisablehook = functools.partial(_unraisable, sys.unraisablehook)

    def parse_and_count(argv: Sequence[str]) -> list[str]:
        rest = parse(argv, doc, required)
        with failures():
            _count_steps(argv)
        return rest

    app.run(main, flags_parser=parse_and_count)


def _count_steps(argv: Sequence[str]) -> None:
    """Turns --config.epochs into steps, unless the config has a field of its own by that name."""
    config = CONFIG.value
    if config is not None and (text := config_file.epochs(config, split(argv).given)) is not None:
        config.steps = epochs.steps_of_config(text, config, workdir() if WORKDIR.value else None)


def parse(
    argv: Sequence[str], doc: str, required: Sequence[flags.FlagHolder] = (CONFIG, WORKDIR)
) -> list[str]:
    """Parses the flags, and exits with a one-line error if they are invalid.

    In addition to the syntax of ml_collections, `--config.field=None` unsets a field, and the
    integer `local_steps` can be `auto`. `--config.epochs` is left to `start`, unless the config has
    such a field.
    """
    if {"--help", "--help=all", "-help", "-h"} & set(argv):
        usage.show(doc, "--help=all" in argv)
        sys.exit(0)
    try:
        name, given, others, trusts_code = split(argv)
        rest = flags.FLAGS(others)
        if name:
            flags.FLAGS.config = config_file.read(name, given, trusts_code=trusts_code)
            if trusts_code:
                task.trust_code(CONFIG.value)
            task.repeat_registrations(CONFIG.value)
        elif given:
            required = [CONFIG, *required]
    except flags.UnrecognizedFlagError as error:
        _fail(f"{error}{config_file.suggestion(error.flagname)}")
    except Exception as error:
        _fail(" ".join(str(error).split()))
    for flag in required:
        if not flag.value:
            _fail(f"--{flag.name} is missing; pass --{flag.name}=...")
    if len(rest) > 1:
        _fail(f"unknown argument {rest[1]!r}; flags have the form --name=value")
    return rest


def workdir() -> storage.Path:
    """Returns the path in --workdir, with "~" expanded.

    Shells do not expand the "~" in --workdir=~/x.
    """
    return storage.path(str(WORKDIR.value))


def job() -> Job:
    """Returns the multi-process job that the flags describe."""
    name = pathlib.PurePath(WORKDIR.value or "").name  # Hosts may mount it at different paths.
    return Job(COORDINATOR.value, PROCESSES.value, PROCESS.value, SERVICE_PORT.value, name)


@contextmanager
def connected(engine: str) -> Iterator[World | None]:
    """Connects this process to the others of its job, as the command-line flags describe.

    Yields the group of MPI processes, or None without MPI. Errors inside the `with` block go to
    `failures`, which prints one line and exits the process for known types such as `ConfigError`.
    """
    config = CONFIG.value
    cache.expect_only_runs()
    connection = startup.connect(
        engine, job(), TIMEOUT.value, config.watchdog_seconds, config.mesh.data * config.mesh.model
    )
    # Leaving MPI can block, so an MPI process reports its failure first.
    with failures(), connection as world, nullcontext() if world is None else failures():
        yield world


def output(flag: flags.FlagHolder[str | None], suffix: str = "") -> pathlib.Path | None:
    """Returns the output path in `flag`, checking up front that it is writable.

    Raises:
      ConfigError: If the file cannot be written or has the wrong suffix.
    """
    if flag.value is None:
        return None
    if not flag.value.endswith(suffix):
        raise ConfigError(f"--{flag.name}={flag.value}: use a name that ends in {suffix}")
    path = storage.local_path(flag.value, f"--{flag.name}")
    try:
        path.open("a").close()
    except OSError as error:
        raise ConfigError(f"--{flag.name}={path}: {error.strerror}; choose another path") from error
    return path


@contextmanager
def failures() -> Iterator[None]:
    """Reports an error in the `with` block as one line on stderr, and exits the process.

    This handles `OSError`, Ctrl-C and the exception types in `EXIT_CODES`, which maps each type to
    its exit code. Other errors keep their traceback.
    """
    try:
        yield
    except tuple(EXIT_CODES) as error:
        _fail(error, exit_code(error))
    except KeyboardInterrupt as error:
        _fail(f"interrupted; {error}" if error.args else "interrupted", 128 + signal.SIGINT)
    except OSError as error:
        _fail(
            f"{error}; free disk space or fix the permissions, then rerun to resume",
            exit_code(error),
        )
    except Exception as error:
        if not jax.distributed.is_initialized():
            raise
        print_error(traceback.format_exc().rstrip())
        _fail(repr(error), 1)
    except SystemExit as error:  # Rich raises it when the reader of the output has gone.
        if jax.distributed.is_initialized() and error.code not in (None, 0, RETRY):
            exit_now(exit_code(error))
        raise


def _unraisable(
    hook: Callable[["sys.UnraisableHookArgs"], object], unraisable: "sys.UnraisableHookArgs"
) -> None:
    """Hides the "Event loop is closed" errors that Orbax emits after a failed checkpoint."""
    if str(unraisable.exc_value) != "Event loop is closed":
        hook(unraisable)


def _fail(message: object, code: int = 2) -> NoReturn:
    warnings.simplefilter("ignore")  # Unfinished work would warn at interpreter shutdown.
    print_error(f"error: {message}")
    if jax.distributed.is_initialized() and not isinstance(message, TrainingInterruptedError):
        exit_now(code)
    sys.exit(code)
