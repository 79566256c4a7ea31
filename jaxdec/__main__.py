"""Lets `python -m jaxdec COMMAND ...` run the same commands as `jaxdec COMMAND ...`.

Without a command, it starts training.
"""

import sys
from collections.abc import Sequence

from jaxdec import cli


def main(argv: Sequence[str]) -> None:
    """Trains with the flags that absl has already parsed."""
    from jaxdec.tools import train

    train.main(argv)


def start() -> None:
    """Runs the command line."""
    if len(sys.argv) == 1 or (sys.argv[1].startswith("-") and sys.argv[1] != "--version"):
        sys.argv.insert(1, "train")
    sys.exit(cli.main())


if __name__ == "__main__":
    start()
else:  # Programs that import this module rely on it to define the flags.
    import jaxdec.tools.train  # noqa: F401
