"""The `jaxdec` command line. A subcommand's module is imported only when it runs."""

import ast
import contextlib
import gc
import importlib.util
import pkgutil
import sys
from collections.abc import Callable
from typing import NamedTuple

import jaxdec
from jaxdec import errors
from jaxdec.config import own_imports
from jaxdec.distributed import signals
from jaxdec.xla import platforms


class Command(NamedTuple):
    """A subcommand: its entry point and its one-line description."""

    module: str
    function: str  # Reads sys.argv. It is named `start` if the command takes config flags.
    summary: str


COMMANDS = {
    "train": Command("jaxdec.tools.train", "start", "train, resume or evaluate a run"),
    "launch": Command(
        "jaxdec.tools.launch.command", "main", "start several processes, or print a job file"
    ),
    "hub": Command(
        "jaxdec.contrib.peers.commands.hub", "main", "run the hub of peers that join and leave"
    ),
    "status": Command(
        "jaxdec.contrib.peers.commands.status", "main", "show the runs and peers on a hub"
    ),
    "runs": Command(
        "jaxdec.contrib.peers.commands.runs", "main", "list the runs on a hub, or delete one"
    ),
    "check": Command("jaxdec.tools.check", "start", "test a config on this machine or cluster"),
    "sweep": Command("jaxdec.tools.sweep", "main", "train a config's sweep, and tune each method"),
    "compare": Command(
        "jaxdec.tools.compare", "main", "write a table or a figure of existing runs"
    ),
    "audit": Command(
        "jaxdec.tools.audit", "start", "check overlap and memory for a target platform"
    ),
    "plan": Command("jaxdec.tools.plan", "start", "predict which method reaches a loss first"),
    "calibrate": Command(
        "jaxdec.tools.calibrate", "start", "measure compute and network speed for plan"
    ),
    "simulate": Command(
        "jaxdec.tools.simulate", "start", "train with simulated slow workers and links"
    ),
    "replay": Command("jaxdec.tools.replay", "start", "replay an asynchronous run from its trace"),
    "data": Command("jaxdec.tools.data", "main", "list and prepare datasets"),
    "preview": Command(
        "jaxdec.contrib.finetuning.preview", "start", "show what fine-tuning will learn"
    ),
    "export": Command("jaxdec.tools.export", "main", "write a run's mean model for other programs"),
}
# The headings of `jaxdec --help`, and the commands under each.
GROUPS = {
    "Study a method": ("train", "sweep", "compare", "simulate", "data", "export"),
    "Train on a cluster": ("plan", "launch", "check", "calibrate", "audit", "replay"),
    "Fine-tune, and train with peers": ("preview", "hub", "status", "runs"),
}


def main() -> int | None:
    """Runs the subcommand in sys.argv and returns its exit code, or 2 if it is unknown."""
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
    if sys.platform == "win32":
        print(f"error: jaxdec {name} {jaxdec._NEEDS_WSL}", file=sys.stderr)
        return 2
    command = COMMANDS[name]
    platforms.choose()
    own_imports.is_command = True
    if command.function == "start" and {"--help", "--help=all", "-h"} & set(words):
        from jaxdec.tools import usage

        usage.show(_docstring(command.module), "--help=all" in words)
        return 0
    # absl makes this the process name. With a space in it, Slurm's linuxproc tracker cannot find
    # the process, and never delivers the signal before the time limit.
    sys.argv = [f"jaxdec-{name}", *words]
    # Importing JAX takes seconds, and a job can be preempted meanwhile.
    with signals.retry_on_sigterm() if name == "train" else contextlib.nullcontext():
        return _imported(command)()


def _imported(command: Command) -> Callable[[], int | None]:
    gc.disable()  # Imports leave little garbage, and searching for it takes a fifth of their time.
    try:
        return pkgutil.resolve_name(f"{command.module}:{command.function}")
    finally:
        gc.freeze()
        gc.unfreeze()  # All objects are now in the oldest generation, which is rarely searched.
        gc.enable()


def overview() -> str:
    """Returns the text of `jaxdec --help`."""
    lines = []
    for heading, names in GROUPS.items():
        lines += [f"{heading}:", *(f"  {name:<11}{COMMANDS[name].summary}" for name in names)]
    return "\n".join(
        [
            str(jaxdec.__doc__),
            "",
            "jaxdec train --config=quickstart --workdir=runs/quickstart",
            "",
            *lines,
            "",
            "See jaxdec COMMAND --help. jaxdec train --help=all lists all recipes and fields.",
        ]
    )


def _remedy(name: str) -> str:
    if name.startswith("-"):
        return f"has no command; add one, as in jaxdec train {name}"
    return f"is not a command; {errors.suggestion(name, COMMANDS)}"


def _docstring(module: str) -> str:
    """Reads a module's docstring without importing the module, which would import JAX."""
    spec = importlib.util.find_spec(module)
    assert spec is not None
    assert spec.origin is not None
    with open(spec.origin, "rb") as file:
        return ast.get_docstring(ast.parse(file.read())) or ""


if __name__ == "__main__":
    sys.exit(main())
