"""Per-node functions give the same results with their collectives carried over MPI."""

import pytest

from tests.support import runs
from tests.support.host_jobs import start

pytestmark = pytest.mark.oldest

__all__ = ["start"]  # A fixture.


@pytest.mark.weekly(reason="host_test.py and mpi_features_test.py compare this engine too")
@pytest.mark.release
@pytest.mark.slow
def test_every_algorithm_matches_vmap(start):
    out, err = start(3, "tests.programs.host_stages").communicate(timeout=runs.HANGS)
    assert out.count("passed") == 3, out + err
