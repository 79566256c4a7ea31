"""Marks for tests that do on purpose what jaxdec warns of."""

import pytest

TRACED_ROUNDS = pytest.mark.filterwarnings("ignore:gossip on .* cannot overlap")
UNSTABLE = pytest.mark.filterwarnings("ignore:.* is unstable on .* grow by a factor")
