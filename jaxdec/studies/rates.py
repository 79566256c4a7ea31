"""Searches for the best learning rate, given the loss at each rate that has been tried."""

import math
from collections.abc import Mapping, Sequence

Losses = Mapping[float, float]


def best(losses: Losses) -> float:
    """Returns the first rate with the lowest loss. NaN counts as infinite."""
    return min(losses, key=lambda rate: math.inf if math.isnan(losses[rate]) else losses[rate])


def is_at_edge(losses: Losses) -> bool:
    """Returns whether the best rate is the smallest or the largest that has been tried."""
    return best(losses) in (min(losses), max(losses))


def to_try(grid: Sequence[float], losses: Losses, stride: int = 1) -> list[float]:
    """Returns the rates to try next, or none once both neighbours of the best have been tried.

    The search begins with the three middle rates of the ascending `grid`. It then moves outward
    from the best rate, by `stride` rates at a time.

    Examples:
      >>> grid = [1, 2, 4, 8, 16, 32, 64]
      >>> to_try(grid, {}), to_try(grid, {4: 0.1, 8: 0.2, 16: 0.3}, stride=2)
      ([4, 8, 16], [2, 1])
    """
    middle = len(grid) // 2
    if first := [rate for rate in grid[max(middle - 1, 0) : middle + 2] if rate not in losses]:
        return first
    i = grid.index(best(losses))
    sides = grid[:i][::-1][:stride], grid[i + 1 :][:stride]
    return [rate for side in sides if side and side[0] not in losses for rate in side]
