"""Numbers the batches or rows that remain when some ranges of them are skipped."""

from collections.abc import Iterable
from typing import Any

Ranges = tuple[tuple[int, int], ...]  # Each has its first number, and the one after its last.


def parse(given: Any) -> Ranges:
    """Accepts None, one range or several.

    >>> parse(None), parse((1, 2)), parse([[1, 2], [5, 7]])
    ((), ((1, 2),), ((1, 2), (5, 7)))
    """
    if given and not isinstance(given[0], tuple | list):
        given = [given]
    return tuple((first, end) for first, end in given or ())


def original(number: Any, skipped: Ranges) -> Any:
    """Returns the number that a remaining item has among all. `skipped` is a result of `add`.

    >>> [original(i, ((1, 3),)) for i in range(3)]
    [0, 3, 4]
    """
    for first, end in skipped:
        number = number + (end - first) * (number >= first)
    return number


def add(skipped: Ranges, more: Iterable[tuple[int, int]]) -> Ranges:
    """Skips `more` too, which count the remaining items. The result is sorted and disjoint.

    >>> add(((1, 3),), [(4, 5), (0, 2)])
    ((0, 4), (6, 7))
    """
    added = [(original(a, skipped), original(b - 1, skipped) + 1) for a, b in more if a < b]
    merged: list[tuple[int, int]] = []
    for first, end in sorted([*skipped, *added]):
        if merged and first <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end)
        else:
            merged.append((first, end))
    return tuple(merged)


def scale_ranges(skipped: Ranges, times: int, over: int = 1) -> Ranges:
    """Multiplies the ranges by a fraction, and rounds them outwards.

    >>> scale_ranges(((3, 5),), times=1, over=2)
    ((1, 3),)
    """
    return add((), [(first * times // over, -(-end * times // over)) for first, end in skipped])
