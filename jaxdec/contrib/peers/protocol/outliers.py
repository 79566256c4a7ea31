"""Recognizes updates that are far larger than the others', as after a mistake in one peer's data.

Every peer declares the sizes of its own updates, so this is no defence against a dishonest one.
"""

import collections
import math
import statistics
from collections.abc import Sequence

FACTOR = 10.0
PAIR_FACTOR = 30.0  # Of two peers, the one with the smaller updates may be the odd one.
_LARGEST = 1e300  # Stands for a size that is not finite, which JSON cannot hold.


def limit(usual: float, members: int) -> float:
    """Returns the size above which an update is left out.

    >>> limit(2.0, members=3), limit(2.0, members=2), limit(2.0, members=1), limit(0.0, members=3)
    (20.0, 60.0, inf, inf)
    """
    if members < 2 or not usual:
        return math.inf
    return usual * (PAIR_FACTOR if members == 2 else FACTOR)


def usual_of(before: float, sizes: Sequence[float], members: int) -> float:
    """Returns a group's usual size, from the earlier one and those that its members declare.

    It never falls, so that a newcomer's own data may move a model that has stopped changing. It
    rises only on the word of most members.

    >>> usual_of(1.0, [3.0, 2.0, 900.0], 3), usual_of(1.0, [0.5, 900.0], 2), usual_of(1.0, [900], 2)
    (3.0, 1.0, 1.0)
    """
    known = [size for size in sizes if size]
    return max(before, statistics.median_low(known)) if 2 * len(known) > members else before


class Sizes:
    """The sizes of one peer's own updates, as norms over the whole model.

    Args:
      is_checked: If False, all sizes are 0, so that no update of this peer is left out.

    Attributes:
      latest: The size of the latest update.
      largest: The largest one since the peer's model was last close to that of another peer.
      scaled: The latest size for a round of full length, or 0 if the peer took no step in it.
      usual: The largest median of five consecutive values of `scaled`.
    """

    def __init__(self, is_checked: bool = True):
        self._is_checked = is_checked
        self._fragments: dict[int, float] = {}
        self._recent = collections.deque[float](maxlen=5)
        self.latest = 0.0
        self.largest = 0.0
        self.scaled = 0.0
        self.usual = 0.0

    def add(self, fragment: int, size: float, share: float = 1.0) -> None:
        """Records a fragment's update, for which the peer has taken `share` of the full steps."""
        if not self._is_checked and math.isfinite(size):
            return
        self._fragments[fragment] = size if size < _LARGEST else _LARGEST
        self.latest = min(math.hypot(*self._fragments.values()), _LARGEST)
        self.largest = max(self.largest, self.latest)
        self.scaled = min(self.latest / min(share, 1), _LARGEST) if share > 0 else 0.0
        if share > 0:
            self._recent.append(self.scaled)
            self.usual = max(self.usual, statistics.median_low(self._recent))

    def forget(self) -> None:
        """Forgets the updates of a state that was replaced."""
        self._fragments = {}
        self.latest = 0.0
        self.largest = 0.0
