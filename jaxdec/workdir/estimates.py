"""The mark of a test metric that is an estimate, in logs and summaries."""

from collections.abc import Container

ESTIMATE = "_is_estimate"  # Beside an estimate "eval/NAME", "eval/NAME_is_estimate" is 1.
OF_NODES = ("_nodes", "_node_mean", "_worst_tenth")  # Suffixes of the metrics of nodes' models.


def is_estimate(metric: str, logged: Container[str]) -> bool:
    """Returns whether a metric is marked among the `logged` names.

    >>> is_estimate("eval/auc_node_mean", ["eval/auc_is_estimate"])
    True
    """
    return any(metric.removesuffix(suffix) + ESTIMATE in logged for suffix in OF_NODES)
