"""Updates the README's tables from the results of the scripts beside this one.

Run: python -m experiments.peers.run
"""

import pathlib

from experiments.peers import clock, replaced, slow
from experiments.study import report


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    return {"clock": clock.table(), "slow": slow.table(), "replaced": replaced.table()}


if __name__ == "__main__":
    report(pathlib.Path(__file__).parent, tables())
