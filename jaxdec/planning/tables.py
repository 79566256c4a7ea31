"""Console tables that fit a width of 80 characters without wrapping the names in their cells."""

from rich import box
from rich.table import Table


def titled_table(title: str, caption: str | None = None) -> Table:
    """Returns an empty table with a title and no lines between its columns."""
    return Table(
        title=title,
        title_justify="left",
        caption=caption,
        caption_justify="left",
        box=box.SIMPLE_HEAD,
        show_edge=False,
        pad_edge=False,
        collapse_padding=True,
    )
