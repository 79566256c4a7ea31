"""Train a hyperparameter sweep: jaxdec sweep --config=FILE --workdir=DIR [--config.FIELD=VALUE].

The config file lists the runs in a function `sweep(add)`, which calls `add` once per run. Each run
is that of `jaxdec train`, with a workdir in DIR/runs and a line in DIR/results.jsonl. Flags such as
--config.steps=10 apply to all runs. Repeating the command resumes the unfinished ones.
"""

import argparse
import collections
import contextlib
import copy
import functools
import hashlib
import importlib.util
import inspect
import json
import re
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures.process import BrokenProcessPool
from typing import Any

from absl import flags
from ml_collections import ConfigDict, FieldReference
from ml_collections.config_flags import tuple_parser
from rich.table import Table

from jaxdec import storage
from jaxdec.distributed import engine_table
from jaxdec.errors import EXIT_CODES, ConfigError, exit_code, warn
from jaxdec.tools import sweep_runs
from jaxdec.tools.compare import rows, workdirs
from jaxdec.training.checkpointing.workdir import locked, write_json
from jaxdec.training.configuration import recipes, serialization, validate
from jaxdec.training.console import screen
from jaxdec.training.loop.run_context import keep_compiled
from jaxdec.training.tasks import task

Overrides = dict[str, Any]

_REPORTED: tuple[type[Exception], ...] = (*EXIT_CODES, OSError)  # They need no traceback.
_PARSERS: dict[type, Callable[[str], Any]] = {
    bool: flags.BooleanParser().parse,
    int: int,
    float: float,
    tuple: tuple_parser.TupleParser().parse,
}


def read(path: str, given: Mapping[str, str] | None = None) -> list[tuple[Overrides, ConfigDict]]:
    """Returns the overrides and the config of each run in a config file's sweep.

    The file's `sweep(add)` calls `add(*arguments_of_get_config, **overrides)` for each run.

    Args:
      path: The file or recipe. With ":variant", that is the argument of runs that name none.
      given: The text of each flag --config.FIELD by field. They take precedence over `add`.

    Raises:
      ConfigError: The file is missing, has no `sweep`, or adds an invalid run.
    """
    try:
        path, _, variant = recipes.find(path).partition(":")
    except ValueError as error:
        raise ConfigError(str(error)) from error
    spec = importlib.util.spec_from_file_location("swept", path)
    if spec is None or spec.loader is None:
        raise ConfigError(f"--config={path} is not a Python file; pass a path that ends in .py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    if not hasattr(module, "sweep"):
        raise ConfigError(f"--config={path} has no sweep(add); define it next to get_config")
    found: list[tuple[Overrides, ConfigDict]] = []

    def add(*arguments: str, **overrides: Any) -> None:
        if variant and not arguments:
            arguments = (variant,)
        get_config = functools.partial(module.get_config, *arguments)
        if given:
            with _rejecting(overrides):
                config = get_config()
                serialization.complete_file(config)
            overrides |= dict(_parsed(config, field, text) for field, text in given.items())
        [(_, config)] = configured(get_config, [overrides], path)
        named = zip(inspect.signature(module.get_config).parameters, arguments, strict=False)
        found.append((dict(named) | overrides, config))

    module.sweep(add)
    if not found:
        raise ConfigError(f"sweep(add) of --config={path} adds no run; call add once per run")
    return found


def _parsed(config: ConfigDict, field: str, text: str) -> tuple[str, Any]:
    """Returns the field and the value that --config.FIELD=TEXT sets, as in `jaxdec train`."""
    try:
        if isinstance(config[field], ConfigDict):
            field += ".name"
        path, _, name = field.rpartition(".")
        group = config[path] if path else config
        kind = group.get_type(name)
    except (KeyError, TypeError, AttributeError) as error:
        raise ConfigError(f"config has no field {field}; see jaxdec train --help") from error
    if text == "None" and isinstance(dict(group.items(True))[name], FieldReference):
        return field, None
    if (field, text) == ("local_steps", "auto"):
        return field, text
    try:
        return field, _PARSERS.get(kind, str)(text)
    except (ValueError, SyntaxError) as error:
        raise ConfigError(f"--config.{field}={text} is no {kind.__name__}; pass one") from error


def configured(
    get_config: Callable[[], ConfigDict], added: Iterable[Overrides], path: str | None = None
) -> list[tuple[Overrides, ConfigDict]]:
    """Applies each set of overrides to a new config, and returns (overrides, config) pairs.

    Args:
      get_config: Creates the base config.
      added: The overrides of each run.
      path: The config file, which may define its own model, loss and data in `task(config)`.

    Raises:
      ConfigError: One of the configs is invalid.
    """
    found = []
    for overrides in added:
        with _rejecting(overrides):
            config = get_config().lock()
            shadowed = serialization.complete_file(config)
            if path is not None:
                task.record_file(config, path)
            config.update_from_flattened_dict(serialization.moved(overrides, shadowed))
        validate.validate(config)
        found.append((overrides, config))
    return found


@contextlib.contextmanager
def _rejecting(overrides: Overrides) -> Iterator[None]:
    try:
        yield
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"sweep adds {overrides}, which the config rejects: {error}") from error


def key(config: ConfigDict) -> str:
    """Returns the hash that identifies a run in results.jsonl, also after an upgrade."""
    fields = serialization.identity(config)
    fields.pop("check_workdir", None)  # These two may change when a run is resumed.
    fields["data"].pop("workers", None)
    if config.lift == "auto":
        del fields["lift"]
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:16]


def sweep(
    runs: Sequence[tuple[Overrides, ConfigDict]],
    folder: storage.Path,
    most: int = 8,
    jobs: int = 1,
) -> list[dict[str, Any]]:
    """Trains the runs that have not finished, and checks the others against their workdirs.

    Args:
      runs: The overrides and the config of each run.
      folder: The folder for results.jsonl and the runs' workdirs.
      most: The largest number of runs to batch together on one device.
      jobs: The number of worker processes, which divide the CPU cores among them.

    Returns:
      The lines of results.jsonl, in the order of runs and without the field "outdated".

    Raises:
      ConfigError: A run cannot be trained in one process, or its code or data have changed.
    """
    if min(most, jobs) < 1:
        raise ConfigError(f"--together={most} and --jobs={jobs} must be positive; pass 1 or more")
    folder = storage.path(folder)
    done = rows.read(folder)
    for row in done.values():
        row.pop(rows.OUTDATED, None)
    keys, requests, doubts = _requests(runs, done)
    current = done | {request.row["key"]: request.row for request in requests}
    outdated = (
        dict.fromkeys(done.keys() - keys, "the latest command did not list this run") | doubts
    )
    outdated |= {x.row["key"]: "the latest command has not confirmed this run" for x in requests}

    def write() -> None:
        marked = {k: x | {rows.OUTDATED: outdated[k]} for k, x in done.items() if k in outdated}
        if done:
            rows.write(folder, (done | marked).values())
        write_json(folder / workdirs.INDEX, workdirs.sweep_index([current[key] for key in keys]))

    folder.mkdir(parents=True, exist_ok=True)
    write()
    changed: dict[str, Sequence[str]] = {}
    for ended in sweep_runs.train(requests, folder, most, jobs):
        for request in ended:
            own = request.row["key"]
            done[own] = current[own] = request.row
            outdated.pop(own, None)
            if request.changed:
                changed[request.row["workdir"]] = request.changed
                outdated[own] = f"the code of {', '.join(request.changed)} has changed"
        write()
    if changed:
        modules = ", ".join(sorted(set().union(*changed.values())))
        warn(
            f"the code of {modules} has changed since {len(changed)} of the runs began, such as "
            f"{folder / min(changed)}, so their rows may be outdated; remove their workdirs to "
            "train them again, or set config.check_workdir=False to keep them"
        )
    return [done[key] for key in keys]


def _requests(
    runs: Sequence[tuple[Overrides, ConfigDict]], done: Mapping[str, rows.Row]
) -> tuple[list[str], list[sweep_runs.Request], dict[str, str]]:
    """Returns the key of each run, and the distinct runs that have or need a workdir.

    Rows of earlier versions have no workdir. They are kept, with a warning if they may be wrong.
    The third result gives the reason for each of those, by its key.
    """
    keys = []
    reasons = {}
    requests: dict[str, sweep_runs.Request] = {}
    doubts: dict[str, list[Overrides]] = collections.defaultdict(list)
    for overrides, config in runs:
        automatic = copy.deepcopy(config)
        automatic.lift = "auto"  # Earlier versions ignored this field.
        old = done.get(key(automatic))
        if old is not None and "workdir" not in old:
            keys.append(old["key"])
            if doubt := rows.doubt(config):
                doubts[doubt].append(overrides)
                reasons[old["key"]] = f"it is from an earlier jaxdec that {doubt}"
            continue
        _check_trainable(config)
        keys.append(own := key(config))
        path = done[own]["workdir"] if own in done else _path(overrides, own)
        row = {"key": own, "overrides": overrides, "workdir": path}
        requests.setdefault(own, sweep_runs.Request(config, row))
    for doubt, affected in doubts.items():
        warn(
            f"{len(affected)} of the rows, such as that of {affected[0]}, may be wrong, because "
            f"they are from an earlier jaxdec that {doubt}; to train them again, remove them from "
            f"{rows.FILE}, or use another --workdir"
        )
    return keys, list(requests.values()), reasons


def _check_trainable(config: ConfigDict) -> None:
    engine = engine_table.row(config.engine)
    if engine.uses_hub or engine.is_synchronous_mpi:
        raise ConfigError(
            f"config.engine={config.engine!r} needs a process for each node, but a sweep trains in "
            "one; use config.engine='spmd', or start each run with jaxdec launch"
        )
    if config.mode != "train":
        raise ConfigError(
            f"config.mode={config.mode!r} trains nothing; evaluate a run with jaxdec train"
        )


def _path(overrides: Overrides, key: str) -> str:
    """Returns a run's workdir, relative to that of its sweep.

    >>> _path({"topology.name": "ring", "seed": 1}, "0123456789abcdef")
    'runs/topology_ring-seed_1-01234567'
    """
    named = "-".join(f"{_short(field)}_{value}" for field, value in overrides.items())
    return "runs/" + f"{re.sub(r'[^A-Za-z0-9.-]+', '_', named)[:100]}-{key[:8]}".lstrip("-")


def _short(field: str) -> str:
    return field.removesuffix(".name").rpartition(".")[2]


def table(lines: Sequence[Mapping[str, Any]]) -> Table:
    """Returns a table of the runs' overrides and final metrics."""
    names = list(dict.fromkeys(name for line in lines for name in line["overrides"]))
    metrics = dict.fromkeys(name for line in lines if "diverged" not in line for name in line)
    scores = [x for x in metrics if re.fullmatch(r"eval/(.+/)?(loss|accuracy)", x)]
    scores = scores or ["train/loss"]
    found = Table(*map(_short, names), *scores, "consensus")
    for line in lines:
        values = [str(line["overrides"].get(name, "")) for name in names]
        numbers = [f"{line[x]:.4g}" if x in line else "" for x in (*scores, "consensus_distance")]
        found.add_row(*values, *(["diverged"] if "diverged" in line else numbers))
    return found


def main(argv: list[str] | None = None) -> int:
    """Runs the command and returns its exit code."""
    parser = argparse.ArgumentParser(prog="jaxdec sweep", description=__doc__)
    parser.add_argument("--config", required=True, help="a file or recipe with sweep(add)")
    parser.add_argument(
        "--workdir", required=True, help="the folder for results.jsonl and the runs"
    )
    parser.add_argument("--together", type=int, default=8, help="the most runs to batch together")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes, on a CPU")
    words = sys.argv[1:] if argv is None else argv
    fields = dict.fromkeys(x[1] for word in words if (x := re.match(r"--config\.([\w.]+)", word)))
    for field in fields:
        parser.add_argument(f"--config.{field}", nargs="?", const="true", help=argparse.SUPPRESS)
    arguments = parser.parse_args(words)
    keep_compiled()
    try:
        runs = read(arguments.config, {x: getattr(arguments, f"config.{x}") for x in fields})
        folder = storage.path(arguments.workdir)
        with locked(folder):
            lines = sweep(runs, folder, arguments.together, arguments.jobs)
    except BrokenProcessPool:
        print(
            f"error: one of --jobs={arguments.jobs} died, possibly out of memory; run the same "
            "command to train the missing runs",
            file=sys.stderr,
        )
        return 1
    except KeyboardInterrupt:
        print("error: interrupted; run the same command to resume", file=sys.stderr)
        return 128 + signal.SIGINT
    except _REPORTED as error:
        print(f"error: {error}", file=sys.stderr)
        return exit_code(error)
    screen().print(table(lines))
    return 0


if __name__ == "__main__":
    sys.exit(main())
