"""The seed from which random tests draw their examples. It differs for each commit."""

import functools
import os
import subprocess
import zlib

from tests import ROOT

VARIABLE = "JAXDEC_SEED"


@functools.cache
def commit_seed():
    """Returns JAXDEC_SEED, or a checksum of the commit's hash or, without git, of the package."""
    if given := os.environ.get(VARIABLE):
        return int(given)
    try:
        command = ["git", "rev-parse", "HEAD"]
        return zlib.crc32(subprocess.run(command, capture_output=True, cwd=ROOT, check=True).stdout)
    except (OSError, subprocess.CalledProcessError):
        return zlib.crc32(b"".join(x.read_bytes() for x in sorted(ROOT.glob("jaxdec/**/*.py"))))
