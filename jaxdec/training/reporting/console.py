"""What people see of a program."""

from rich.console import Console


def screen(*, quiet: bool = False) -> Console:
    """A terminal or a log that shows text as users typed it: no brackets as markup, no emoji."""
    return Console(quiet=quiet, markup=False, emoji=False, highlight=False)
