"""Prepares datasets: jaxdec data prepare NAME [--data_dir=DIR] [--source=FOLDER].

`jaxdec data list [--data_dir=DIR]` shows each dataset, its requirements and whether it is prepared.
"""

import argparse
import pathlib
import sys
from typing import Protocol

from rich.filesize import decimal
from rich.table import Table

from jaxdec import errors, storage
from jaxdec.data import (
    cifar10,
    conversations,
    fashion_mnist,
    imagenet,
    prepared,
    stdlib,
    token_files,
    trans_de_en,
    wmt14,
)
from jaxdec.errors import DataError
from jaxdec.training.reporting.console import screen


class Preparable(Protocol):
    """The interface of a module in `jaxdec.data` that can prepare its dataset on disk."""

    NEEDS: str

    def prepare(self, data_dir: pathlib.Path, source: pathlib.Path | None) -> object: ...
    def splits(self, data_dir: pathlib.Path) -> list[prepared.Split] | None: ...


PREPARABLE: dict[str, Preparable] = {
    "cifar10": cifar10,
    "fashion_mnist": fashion_mnist,
    "imagenet2012": imagenet,
    "stdlib": stdlib,
    "trans_de_en": trans_de_en,
    "wmt14_en_de": wmt14,
}
_READ_IN_PLACE = {each.NAME: each.NEEDS for each in (conversations, token_files)}


def prepare(name: str, data_dir: pathlib.Path, source: pathlib.Path | None) -> Table:
    """Prepares a dataset if necessary, and returns a table of its splits."""
    if name == "digits":
        raise DataError("the dataset digits comes with jaxdec; there is nothing to prepare")
    if name in _READ_IN_PLACE:
        raise DataError(
            f"there is nothing to prepare; the dataset {name!r} needs {_READ_IN_PLACE[name]}"
        )
    if name not in PREPARABLE:
        raise DataError(f"{name!r} is unknown; {errors.suggestion(name, PREPARABLE)}")
    if source is not None and not source.expanduser().exists():
        raise DataError(f"--source={source} does not exist; check the path")
    module = PREPARABLE[name]
    storage.local_path(data_dir, "--data_dir")
    if name == "stdlib" and source is not None:
        stdlib.check_source(data_dir, source)
    if module.splits(data_dir) is None:
        module.prepare(data_dir, source)
    table = Table(name, "contents", "size")
    for split in module.splits(data_dir) or ():
        table.add_row(split.name, split.holds, decimal(split.bytes))
    return table


def listed(data_dir: pathlib.Path) -> Table:
    """Returns a table of all datasets, with their sizes on disk and their requirements."""
    table = Table("name", "prepared", "needs")
    table.add_row("digits", "yes", "nothing: it is bundled with jaxdec")
    for name, module in PREPARABLE.items():
        try:
            splits = module.splits(data_dir)
            size = "no" if splits is None else decimal(sum(split.bytes for split in splits))
        except DataError:
            size = "damaged"
        table.add_row(name, size, module.NEEDS)
    for name, needs in _READ_IN_PLACE.items():
        table.add_row(name, "–", needs)
    return table


def main(argv: list[str] | None = None) -> int:
    """Runs `jaxdec data`. On failure, prints one line to stderr and returns 2."""
    parser = argparse.ArgumentParser(prog="jaxdec data", description=__doc__)
    parser.add_argument("command", choices=["prepare", "list"])
    parser.add_argument("name", nargs="?", help="the dataset to prepare")
    parser.add_argument("--data_dir", help="default: $TFDS_DATA_DIR, or ~/tensorflow_datasets")
    parser.add_argument("--source", type=pathlib.Path, help="folder of the raw files")
    args = parser.parse_args(argv)
    data_dir = prepared.root(args.data_dir)
    try:
        if args.command == "list":
            table = listed(data_dir)
        elif args.name is None:
            raise DataError(
                "the dataset name is missing; use `jaxdec data prepare NAME` with a name from "
                "`jaxdec data list`"
            )
        else:
            table = prepare(args.name, data_dir, args.source)
    except (errors.ConfigError, DataError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    console = screen()
    console.print(table)
    console.print(f"in {data_dir}", soft_wrap=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
