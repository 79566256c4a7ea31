"""The mark of a test metric that is an estimate, in logs and summaries."""

from collections.abc import Container

ESTIMATE = "_is_estimate"  # Beside an estimate "eval/NAME", "eval/NAME_is_estimate" is 1.
# The scores of nodes on their own test sets have a separate mark, "eval/NAME_nodes_is_estimate".
OF_NODES = ("_nodes", "_node_mean", "_worst_tenth")  # Suffixes of the metrics of nodes' models.


def is_estimate(metric: str, logged: Container[str]) -> bool:
    """Returns whether a metric is marked among the `logged` names.

    >>> is_estimate("eval/auc_node_mean", ["eval/auc_is_estimate"])
    True
    """
    name = next((metric.removesuffix(x) for x in OF_NODES if metric.endswith(x)), metric)
    has_own_sets = name != metric and f"{name}_worst_tenth" in logged
    return name + "_nodes" * has_own_sets + ESTIMATE in logged
