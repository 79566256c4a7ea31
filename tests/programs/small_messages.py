"""Runs MODULE ARGUMENTS... with a tiny limit on the size of MPI messages."""

import runpy
import sys

from jaxdec.distributed import transport

if __name__ == "__main__":
    transport.CHUNK_BYTES = 1 << 18
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__")
