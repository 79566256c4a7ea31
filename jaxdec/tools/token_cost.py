"""Weighs gossip's shorter steps against the further tokens that it needs for the same loss."""

import numpy as np

# By the number of nodes, the tokens of one-peer gossip as a multiple of all-reduce's.
# experiments/token_cost measures them.
MEASURED = {1: 1.0, 4: 1.16, 16: 1.685}


def measured(nodes: int) -> float:
    """Returns the cost in tokens, interpolated in log(nodes), and constant beyond the last one."""
    return float(np.interp(np.log(nodes), np.log(list(MEASURED)), list(MEASURED.values())))


def verdict(speedup: float, nodes: int) -> str:
    """Says whether gossip pays, if its steps are `speedup` times as fast as all-reduce's."""
    if speedup <= 1:
        return "Gossip's steps are no shorter, so it may take no more tokens: use all-reduce."
    cost, known = measured(nodes), min(nodes, max(MEASURED))
    text = (
        f"Gossip may take {100 * (speedup - 1):.0f} % more tokens before it loses. By a study of "
        f"a tiny GPT, {known} nodes that gossip at every step take about {100 * (cost - 1):.0f} % "
        "more for the same loss"
    )
    if speedup <= cost:
        return f"{text}, which uses up the gain: use all-reduce, or measure your model's cost."
    return f"{text}, which leaves a gain. Other models, and local steps, can cost more."
