"""The seed from which random tests draw their examples."""

import os
from unittest import mock

from hypothesis.internal.conjecture import providers

VARIABLE = "JAXDEC_SEED"

# Hypothesis also draws the literals of the project's modules that have been imported so far. The
# examples of a seed would then depend on which tests have run before.
mock.patch.object(providers, "_get_local_constants", return_value=providers.Constants()).start()


def first_seed():
    """Returns JAXDEC_SEED, which `make test-all` draws anew, or else the fixed seed of CI."""
    return int(os.environ.get(VARIABLE) or 0)
