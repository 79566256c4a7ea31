"""With unequal shares on GPUs, transfers stay outside the loop over microbatches, and span it."""

import pytest

from jaxdec.planning.audit import AHEAD_OF_TIME, schedule, targets
from jaxdec.xla.compiled import hlo
from tests.support.cuda_steps import as_in_training, built, overlap  # noqa: F401
from tests.support.shares import COMMUNICATION, collectives_in_loops

pytestmark = pytest.mark.cuda

SIZES = {"nodes": 4, "accumulate": 8, "topology": "one_peer_exponential"}
COUNTS = 3, 9, 9, 11


@pytest.mark.weekly("float32", "allreduce", "delayed")
@pytest.mark.parametrize("name", COMMUNICATION)
def test_no_collective_is_in_the_loop(name):
    target = targets.find("cuda:rtx4090:4x1")
    run = built(target, **SIZES, **COMMUNICATION[name], node_microbatches=COUNTS)
    module = hlo.HloModule(
        run.program.lower(0).compile(compiler_options=AHEAD_OF_TIME["cuda"]).as_text()
    )
    total, in_loops = collectives_in_loops(module)
    assert total > 0
    assert in_loops == 0
    found = schedule.read(module, run.program.placement.mesh, target.hosts)
    assert overlap(found) >= (0.03 if name == "allreduce" else 0.95)
    # Six layers have 17 products with their weights, since the input needs no gradient.
    products = max(COUNTS) * 17 * 2 * 32 * 2048**2
    assert sum(each.flops for each in found.operations) == pytest.approx(products, rel=0.01)
