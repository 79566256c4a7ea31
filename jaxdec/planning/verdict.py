"""The verdict of `jaxdec plan`, `audit` and `check`: which method reaches a loss first."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from jaxdec.planning import token_cost

TIE = 0.01  # Among times this close, the method with the fewest tokens and flags wins.

ONE_DEVICE = "No verdict on messages, because all nodes share one device and nothing is sent."


class TrainingMethod(NamedTuple):
    """A way to train a config's model."""

    name: str
    seconds: float  # Per step.
    tokens: float | None  # For the same loss, relative to an exact all-reduce. None if unknown.
    flags: tuple[str, ...]  # They turn the config into this method.
    caveat: str | None = None  # What to know before using the flags.

    @property
    def cost(self) -> float:
        """The seconds that it needs for the progress of one step of an exact all-reduce."""
        return self.seconds * (self.tokens or math.inf)


def best(methods: Sequence[TrainingMethod]) -> TrainingMethod:
    """Returns the method with the shortest time to the same loss."""
    limit = (1 + TIE) * min(each.cost for each in methods)
    near = (each for each in methods if each.cost <= limit)
    return min(near, key=lambda each: (each.tokens, len(each.flags), each.seconds))


def text(methods: Sequence[TrainingMethod], nodes: int = 1) -> str:
    """Names the best method and its flags, and compares the best one of each other kind."""
    winner = best(methods)
    lines = [f"Verdict: to reach a loss first, use {winner.name}."]
    lines.append(f"Flags: {' '.join(winner.flags) or 'none; the config does this already'}")
    lines += filter(None, [winner.caveat])
    for tokens in sorted({each.tokens for each in methods}, key=lambda x: x or math.inf):
        alike = (x for x in methods if x.tokens == tokens)
        each = min(alike, key=lambda x: (x != winner, x.seconds, len(x.flags)))
        step = f"  {each.name}: {1e3 * each.seconds:.4g} ms per step"
        if tokens is not None:
            longer = f": {each.cost / winner.cost:.2f} times as long" * (each != winner)
            lines.append(f"{step}, {tokens:.2f} times the tokens{longer}")
        elif each.seconds < (1 - TIE) * min(x.seconds for x in methods if x.tokens):
            lines.append(f"{step}, but it mixes less, at an unknown cost in tokens")
    lines.append(
        "The tokens for the same loss were measured on tiny GPTs. These differed, so a delay only "
        "seems to save tokens. Without scale_to_nodes, gossip had a tuned learning rate. Other "
        "models, short runs and large batches can need more."
    )
    if nodes > 16:
        lines.append("Beyond 16 nodes, the costs rest on short, untuned runs with one seed.")
    if nodes > (most := max(token_cost.MEASURED)):
        lines.append(f"These {nodes} nodes are given the costs of {most}, which flatters gossip.")
    return "\n".join(lines)
