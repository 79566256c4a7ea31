"""Reads the labels of a run's nodes from its workdir, whose fingerprint holds them."""

from collections.abc import Hashable

from jaxdec import storage
from jaxdec.errors import warn
from jaxdec.migration import runs as migration
from jaxdec.run.run_data import RunData
from jaxdec.topology import labels
from jaxdec.workdir import workdir

_FILE = "fingerprint.json"


def read(folder: storage.Path) -> tuple[Hashable, ...]:
    """Returns the saved `RunData.labels`, which are empty if the workdir has none."""
    return labels.plain(workdir.read_or_empty(folder / _FILE).get("labels", ())) or ()


def sources(folder: storage.Path, nodes: int, run_data: RunData) -> list[int] | None:
    """Returns the saved node with the label of each node of `run_data`, or None to go by position.

    `folder` is the workdir that `run_data` restores, whose checkpoint has `nodes` nodes.
    """
    saved, n = migration.saved_labels(folder, run_data), run_data.settings.nodes
    values = run_data.dataset.split_values or ()
    takes_mean = n != nodes and run_data.settings.restore_rule == "mean"
    if takes_mean or (len(saved), len(run_data.labels)) != (nodes, n):
        return None
    found, nearest = labels.positions(saved, run_data.labels), [i * nodes // n for i in range(n)]
    if all(own in (None, other) for own, other in zip(found, nearest, strict=True)):
        return None
    if not (
        run_data.has_shared_iid_data or labels.positions(values, run_data.labels) == list(range(n))
    ):
        warn(
            f"the labels in {folder} have another order, but models stay at their positions, as "
            "the data do; keep the order with from_networkx(graph, nodelist), or use split_by"
        )
        return None
    # New labels take the places of those that left, which keeps sums over the nodes.
    left = iter(sorted(set(nearest) - set(found)))
    return [next(left, nearest[i]) if own is None else own for i, own in enumerate(found)]
