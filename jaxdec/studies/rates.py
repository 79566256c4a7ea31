"""Grows a grid of learning rates until the best lies inside it."""

from collections.abc import Collection, Sequence


def to_try(
    grid: Sequence[float], tried: Collection[float] = (), best: float = 0, stride: int = 1
) -> list[float]:
    """Returns the rates to try next, or none once both neighbours of the `best` have been `tried`.

    The search begins with the three middle rates of the ascending `grid`. It then moves outward
    from the best rate, by `stride` rates at a time.

    Examples:
      >>> grid = [1, 2, 4, 8, 16, 32, 64]
      >>> to_try(grid), to_try(grid, [4, 8, 16], best=4, stride=2)
      ([4, 8, 16], [2, 1])
    """
    middle = len(grid) // 2
    if first := [rate for rate in grid[max(middle - 1, 0) : middle + 2] if rate not in tried]:
        return first
    i = grid.index(best)
    sides = grid[:i][::-1][:stride], grid[i + 1 :][:stride]
    return [rate for side in sides if side and side[0] not in tried for rate in side]
