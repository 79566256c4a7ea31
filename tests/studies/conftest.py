"""Keeps the tests of studies from slowing down with the size of the test suite."""

import pytest

from jaxdec.config import user_modules
from tests import ROOT


@pytest.fixture(autouse=True)
def without_other_tests(request):
    """Hides what pytest has collected, which each run would examine as the user's modules."""
    read, hidden = user_modules._own_source, (f"{ROOT}/tests/", f"{ROOT}/experiments/")

    def read_unless_hidden(path):
        return None if path.startswith(hidden) and path != str(request.path) else read(path)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(user_modules, "_own_source", read_unless_hidden)
        yield
