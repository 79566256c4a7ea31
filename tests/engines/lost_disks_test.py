"""Which checkpoint a run continues from when disks are lost, or return later."""

import pytest

from jaxdec.errors import CheckpointError
from jaxdec.workdir import per_node
from jaxdec.workdir.per_node import Manifest, NodePart


def parts(step, finished, unfinished=(), *, nodes=3, generation=1):
    manifest = Manifest(nodes, list(range(nodes)), f"start {generation}", generation)
    return [NodePart(step, i, i in finished, manifest) for i in (*finished, *unfinished)]


@pytest.mark.parametrize(
    ("visible", "step", "nodes"),
    [
        (parts(20, [0, 2]) + parts(30, [0, 2]), 30, [0, 2]),
        (parts(20, [0, 2]) + parts(30, [0], [2]), 20, [0, 2]),
        (parts(20, [0, 1, 2]) + parts(30, [1]), 20, [0, 1, 2]),
        (parts(20, [0, 1, 2]) + parts(21, [], [0, 2], generation=2) + parts(30, [1], generation=2),
         20, [0, 1, 2]),
        (parts(60, [1]) + parts(50, [0, 1], nodes=2, generation=2), 50, [0, 1]),
        (parts(30, [0, 1], nodes=2) + parts(50, [0, 2], generation=2), 50, [0, 2]),
    ],
    ids=["lost", "lost and interrupted", "one got further", "first save", "returned", "grown"],
)  # fmt: skip
def test_an_elastic_run_takes_the_latest_step_of_all_visible_nodes(visible, step, nodes):
    found = per_node.usable(visible, elastic=True)
    assert (max(found), [part.node for part in found[step]]) == (step, nodes)


def test_other_runs_miss_a_lost_disk_but_ignore_one_that_returns(tmp_path):
    visible = parts(60, [1])
    assert per_node.usable(visible, elastic=False) == {}
    with pytest.raises(CheckpointError, match="another disk"):
        per_node.check_reachable(tmp_path, visible, -1)
    per_node.check_reachable(tmp_path, visible + parts(50, [0, 1, 2], generation=2), 50)
