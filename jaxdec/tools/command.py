"""Flag parsing and error reporting for the commands that take --config."""

import ast
import difflib
import functools
import pathlib
import re
import signal
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NoReturn

import jax
from absl import app, flags, logging
from ml_collections import ConfigDict, FieldReference, config_flags

from jaxdec import storage
from jaxdec.distributed import hosts, startup
from jaxdec.distributed.world import World
from jaxdec.errors import EXIT_CODES, RETRY, ConfigError, exit_code, exit_now, print_error
from jaxdec.tools import usage
from jaxdec.training import epochs
from jaxdec.training.configuration import defaults, recipes, serialization
from jaxdec.training.tasks import task
from jaxdec.xla import platforms

CONFIG = config_flags.DEFINE_config_file("config", None, "A config file or a recipe name.")
WORKDIR = flags.DEFINE_string("workdir", None, "Folder for the run's outputs.")
COORDINATOR = flags.DEFINE_string("coordinator", None, "HOST:PORT of process 0.")
PROCESSES = flags.DEFINE_integer("processes", None, "Number of processes of the run.")
PROCESS = flags.DEFINE_integer("process", None, "Index of this process.")
SERVICE_PORT = flags.DEFINE_integer("service_port", None, "Port of JAX's service on process 0.")
TIMEOUT = flags.DEFINE_integer("connect_timeout", 300, "Seconds to wait for the other processes.")

UNSET = re.compile(r"--?config\.([\w.]+)=None")
AUTOMATIC = re.compile(r"--?config\.local_steps=auto")
EPOCHS = re.compile(r"--?config\.epochs=(.*)")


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
    config, given = CONFIG.value, _epochs(argv)
    if given is None or config is None or "epochs" in config:
        return
    if any(re.match(r"--?config\.steps\b", arg) for arg in argv):
        raise ConfigError(f"--config.epochs={given} and --config.steps conflict; pass only one")
    config.steps = epochs.steps_of_config(given, config, workdir() if WORKDIR.value else None)


def _epochs(argv: Sequence[str]) -> str | None:
    """Returns the value of the last --config.epochs, unless that is missing or None."""
    values = [found[1] for arg in argv if (found := EPOCHS.fullmatch(arg))]
    return values[-1] if values and values[-1] != "None" else None


def parse(
    argv: Sequence[str], doc: str, required: Sequence[flags.FlagHolder] = (CONFIG, WORKDIR)
) -> list[str]:
    """Parses the flags, and exits with a one-line error if they are invalid.

    In addition to the syntax of ml_collections, `--config.field=None` unsets a field, and the
    integer `local_steps` can be `auto`. `--config.epochs` is left to `start`, unless the config has
    such a field.
    """
    if {"--help", "-help", "-h"} & set(argv):
        usage.show(doc)
        sys.exit(0)
    try:
        unset = [found[1] for arg in argv if (found := UNSET.fullmatch(arg))]
        named = [
            _with_name(arg)
            for arg in argv
            if not any(each.fullmatch(arg) for each in (UNSET, AUTOMATIC, EPOCHS))
        ]
        rest = _parse_flags(_with_file(named))
        if CONFIG.value is not None:
            serialization.complete_file(CONFIG.value)  # Raises if the file could not be loaded.
            path = config_flags.get_config_filename(flags.FLAGS["config"])
            task.record_file(CONFIG.value, path.partition(":")[0])
            if "epochs" in CONFIG.value and (given := _epochs(argv)) is not None:
                is_text = CONFIG.value.get_type("epochs") is str
                CONFIG.value.epochs = given if is_text else ast.literal_eval(given)
            for field in unset:
                _unset(CONFIG.value, field)
            if any(map(AUTOMATIC.fullmatch, argv)):
                CONFIG.value.local_steps = defaults.AUTO
    except (AttributeError, KeyError) as error:  # ml_collections raises these for unknown fields.
        text = str(error).replace("\\n", "; ").replace("\\", "").replace("'", "").strip('"')
        _fail(f"config has no field {text}{_suggestion(text.partition(';')[0])}")
    except flags.UnrecognizedFlagError as error:
        _fail(f"{error}{_suggestion(error.flagname)}")
    except Exception as error:
        taken = re.search(r"Could not override field '(outer|local_steps)'", str(error))
        _fail(serialization.taken_name(taken[1]) if taken else " ".join(str(error).split()))
    for flag in required:
        if not flag.value:
            _fail(f"--{flag.name} is missing; pass --{flag.name}=...")
    if len(rest) > 1:
        _fail(f"unknown argument {rest[1]!r}; flags have the form --name=value")
    return rest


def _suggestion(name: str) -> str:
    """Returns a hint at the flags that an unknown flag or field may stand for, or "".

    >>> _suggestion("batch-size")
    '; try --config.batch_size'
    """
    by_name: dict[str, list[str]] = {"epochs": ["--config.epochs"]}
    for field in defaults.FIELDS:
        for key in dict.fromkeys((field, field.rpartition(".")[2])):
            by_name.setdefault(key, []).append(f"--config.{field}")
    close = difflib.get_close_matches(name, by_name, n=1, cutoff=0.8)
    return f"; try {' or '.join(by_name[close[0]][:3])}" if close else ""


def _parse_flags(argv: list[str]) -> list[str]:
    """Parses `argv`, and returns the arguments that are not flags."""
    before = sys.argv
    sys.argv = argv  # ml_collections looks there for the fields to override.
    try:
        return flags.FLAGS(argv)
    finally:
        sys.argv = before


def _with_name(arg: str) -> str:
    """Expands shorthand such as --config.topology=ring to --config.topology.name=ring."""
    found = re.fullmatch(r"(--?config\.(?:algorithm|data|model|schedule|topology))=(\w+)", arg)
    return arg if found is None else f"{found[1]}.name={found[2]}"


def _with_file(argv: list[str]) -> list[str]:
    """If --config names a recipe (a built-in config), replaces the name with the recipe's path."""
    for index, arg in enumerate(argv):
        flag, equals, name = arg.partition("=")
        if flag in ("--config", "-config") and equals:
            argv[index] = f"{flag}={recipes.find(name)}"
        elif flag in ("--config", "-config") and index + 1 < len(argv):
            argv[index + 1] = recipes.find(argv[index + 1])
    return argv


def _unset(fields: ConfigDict, path: str) -> None:
    """Sets an optional field to None. Raises ValueError for a required field."""
    *groups, name = path.split(".")
    for group in groups:
        fields = fields[group]
    before = fields[name]
    if not isinstance(dict(fields.items(preserve_field_references=True))[name], FieldReference):
        raise ValueError(f"--config.{path}=None: this field needs a value, such as {before!r}")
    fields[name] = None


def workdir() -> storage.Path:
    """Returns the path in --workdir, with "~" expanded.

    Shells do not expand the "~" in --workdir=~/x.
    """
    return storage.path(str(WORKDIR.value))


def job() -> hosts.Job:
    """Returns the multi-process job that the flags describe."""
    name = pathlib.PurePath(WORKDIR.value or "").name  # Hosts may mount it at different paths.
    return hosts.Job(COORDINATOR.value, PROCESSES.value, PROCESS.value, SERVICE_PORT.value, name)


@contextmanager
def connected(engine: str) -> Iterator[World | None]:
    """Connects this process to the others of its job, as the command-line flags describe.

    Yields the group of MPI processes, or None without MPI. Errors inside the `with` block go to
    `failures`, which prints one line and exits the process for known types such as `ConfigError`.
    """
    config = CONFIG.value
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
        _fail(f"{error}; free disk space or fix the permissions, then rerun to resume", 1)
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
    if jax.distributed.is_initialized() and code != RETRY:
        exit_now(code)
    sys.exit(code)
