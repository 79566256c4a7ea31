"""The command `jaxdec`: a program for each of its words, imported when it is called."""

import ast
import contextlib
import importlib.util
import os
import pkgutil
import sys
from typing import NamedTuple

import jaxdec
from jaxdec import errors
from jaxdec.distributed import signals
from jaxdec.xla import platforms


class Command(NamedTuple):
    """A program of the package."""

    module: str
    function: str  # takes its flags from the command line; `start`, where --config is one
    summary: str


COMMANDS = {
    "train": Command("jaxdec.tools.train", "start", "train by a config; resume or evaluate a run"),
    "launch": Command(
        "jaxdec.tools.launch.command", "main", "start several processes, or print a job file"
    ),
    "check": Command("jaxdec.tools.check", "start", "test the links between the hosts of a job"),
    "sweep": Command("jaxdec.tools.sweep", "main", "do all runs that a config's sweep(add) lists"),
    "audit": Command(
        "jaxdec.tools.audit.__main__", "start", "compile a step: is its gossip hidden?"
    ),
    "plan": Command("jaxdec.tools.runtime.plan", "start", "rank topologies by the time of a step"),
    "calibrate": Command("jaxdec.tools.runtime.calibrate", "start", "measure a machine, for plan"),
    "simulate": Command("jaxdec.tools.simulate", "start", "train on a virtual clock"),
    "replay": Command("jaxdec.tools.replay", "start", "do an asynchronous run again"),
    "data": Command("jaxdec.tools.data", "main", "list data sets, and prepare them"),
    "export": Command(
        "jaxdec.tools.export", "main", "write a run's mean model as a Flax checkpoint"
    ),
}


def main() -> int | None:
    """Run a command. Returns 2, after one line on stderr, where there is none of that name."""
    name, *words = sys.argv[1:] or ["--help"]
    if name in ("--help", "-h"):
        print(overview())
        return 0
    if name == "--version":
        print(f"jaxdec {jaxdec.__version__}")
        return 0
    if name not in COMMANDS:
        print(f"error: jaxdec {name} {_remedy(name)}", file=sys.stderr)
        return 2
    command = COMMANDS[name]
    platforms.choose()
    if not sys.flags.safe_path and os.getcwd() not in sys.path[:1]:
        sys.path.insert(0, os.getcwd())  # as python -m does, for modules that a config imports
    if command.function == "start" and {"--help", "-h"} & set(words):
        from jaxdec.tools import usage

        usage.show(_docstring(command.module))
        return 0
    # absl makes this the process name. With a space in it, Slurm's linuxproc tracker cannot find
    # the process, and never delivers the signal before the time limit.
    sys.argv = [f"jaxdec-{name}", *words]
    # Importing JAX takes seconds, and a job can be preempted meanwhile.
    with signals.retry_on_sigterm() if name == "train" else contextlib.nullcontext():
        return pkgutil.resolve_name(f"{command.module}:{command.function}")()


def overview() -> str:
    """Every command, a line each."""
    lines = [f"  {name:<11}{command.summary}" for name, command in COMMANDS.items()]
    return "\n".join(
        [
            str(jaxdec.__doc__),
            "",
            "jaxdec train --config=quickstart --workdir=runs/quickstart",
            "",
            *lines,
            "",
            "jaxdec COMMAND --help says more; jaxdec train --help has all recipes and fields.",
        ]
    )


def _remedy(name: str) -> str:
    if name.startswith("-"):
        return f"lacks its command; write one before it, such as jaxdec train {name}"
    return f"is no command; {errors.suggestion(name, COMMANDS)}"


def _docstring(module: str) -> str:
    """Of a module that is not imported: it would import JAX."""
    spec = importlib.util.find_spec(module)
    assert spec is not None
    assert spec.origin is not None
    with open(spec.origin, "rb") as file:
        return ast.get_docstring(ast.parse(file.read())) or ""


if __name__ == "__main__":
    sys.exit(main())
