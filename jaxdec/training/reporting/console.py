"""Console output."""

from rich.console import Console


def screen(*, quiet: bool = False) -> Console:
    """Returns a console that prints text literally, without interpreting markup or emoji codes."""
    return Console(quiet=quiet, markup=False, emoji=False, highlight=False)
