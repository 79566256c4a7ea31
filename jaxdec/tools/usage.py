"""The --help text of the commands that take --config."""

import pydoc
import shutil
import textwrap
from collections.abc import Iterator

from ml_collections import ConfigDict

from jaxdec.config import recipes
from jaxdec.config.defaults import FIELDS, default_config

COMMON = """Common options:
  --config=quickstart                    A recipe, or your own config file
  --workdir=runs/first                   The folder for metrics and checkpoints
  --config.nodes=8                       The number of model replicas
  --config.steps=1000                    The number of training steps
  --config.epochs=3                      Passes over the data, instead of steps
  --config.batch_size=128                The batch size of all nodes together
  --config.algorithm.name=decentlam      The update rule
  --config.algorithm.learning_rate=0.1   The peak learning rate
  --config.topology.name=ring            Who averages with whom
  --config.local_steps=30                Steps between exchanges, for slow links
  --config.engine=host                   The engine: spmd, host, async or peers
  --config.seed=1                        The seed of weights and data order
"""
_ELSEWHERE = "jaxdec train --help=all lists the recipes for --config, and all config fields."
_ALL_FIELDS = "jaxdec train --help=all lists all config fields, with their defaults."


def show(doc: str, all_fields: bool = False) -> None:
    """Prints the help text, through a pager on a terminal. Commands that train list the recipes."""
    width = min(shutil.get_terminal_size().columns, 120)
    if all_fields or "--workdir" in doc.partition("\n\n")[0]:
        pydoc.pager(text(doc, width, all_fields))
    else:
        pydoc.pager("\n".join(_paragraphs(f"{doc.strip()}\n\n{_ELSEWHERE}", width)))


def text(doc: str, width: int = 80, all_fields: bool = True) -> str:
    """Returns the help text: the command, common options, and then all recipes and fields.

    Args:
      doc: The command's description.
      width: The terminal width in characters.
      all_fields: Whether to list the fields, or only to say which command lists them.
    """
    titles = [(name, recipes.title(path)) for name, path in recipes.files().items()]
    summary, *details = _paragraphs(doc, width)
    lines = [
        summary,
        *([COMMON] if "--workdir" in summary else []),
        *details,
        "Recipes, for --config=NAME:",
        *_table(titles, width),
        "",
    ]
    if not all_fields:
        return "\n".join([*lines, *textwrap.wrap(_ALL_FIELDS, width)]) + "\n"
    lines += ["Fields, for --config.FIELD=VALUE, with their defaults:"]
    groups = [name for name, (default, _) in FIELDS.items() if default is ConfigDict]
    lines += _fields([name for name in FIELDS if "." not in name and name not in groups], width)
    for group in groups:
        lines += ["", *textwrap.wrap(f"{group}: {FIELDS[group][1]}", width)]
        lines += _fields([name for name in FIELDS if name.startswith(f"{group}.")], width)
    return "\n".join(lines) + "\n"


def _paragraphs(doc: str, width: int) -> Iterator[str]:
    """Yields the paragraphs of `doc`. Those that are not indented are wrapped anew."""
    for each in doc.strip().split("\n\n"):
        yield f"{each if each.startswith(' ') else textwrap.fill(each, width)}\n"


def _fields(names: list[str], width: int) -> Iterator[str]:
    """Yields a table of fields with their defaults and help texts."""
    config = default_config()
    return _table([(f"{name}={config[name]}", FIELDS[name][1]) for name in names], width)


def _table(rows: list[tuple[str, str]], width: int) -> Iterator[str]:
    """Yields the lines of a two-column table. A long name gets a line of its own."""
    indent = min(2 + max(len(name) for name, _ in rows) + 2, width * 2 // 5)
    for name, meaning in rows:
        first = f"  {name}".ljust(indent)
        if len(first) > indent or not first.endswith("  "):
            yield first.rstrip()
            first = " " * indent
        yield from textwrap.wrap(
            meaning,
            width,
            initial_indent=first,
            subsequent_indent=" " * indent,
            break_on_hyphens=False,
        ) or [first.rstrip()]
