"""The allocator settings."""

import subprocess
import sys

import pytest

from tests import ROOT

pytestmark = pytest.mark.oldest

PROGRAM = """
from jaxdec.xla.cpu import memory
memory.keep_freed()
array = b"x" * 2**28
del array
print(open("/proc/self/status").read().split("VmRSS:")[1].split()[0])
"""


@pytest.mark.parametrize("environment", [{}, {"MALLOC_MMAP_THRESHOLD_": "131072"}])
def test_freed_memory_is_kept_unless_the_user_sets_a_threshold(environment):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, cwd=ROOT)
    assert (1024 * int(output) > 2**28) == (not environment)
