"""Calls `jaxdec.initialize` and then runs the user's script, in each process of `jaxdec launch`.

Usage: python -m jaxdec.tools.launch.runner ENGINE SCRIPT ARGUMENTS

ENGINE names the training loop, as `config.engine` does. It is passed to `jaxdec.initialize`.
"""

import os
import runpy
import sys

from jaxdec.distributed.script import initialize


def main() -> None:
    """Runs the script as `python SCRIPT ARGUMENTS` would."""
    engine, sys.argv = sys.argv[1], sys.argv[2:]
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
    initialize(engine)
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
