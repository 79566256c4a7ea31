"""Runs the checks of plain_loop_test.py on two MPI processes: plain_loop.py FOLDER."""

import pathlib
import sys

import jaxdec

if __name__ == "__main__":
    jaxdec.initialize(engine="host")
    from tests.trainer import plain_loop_test

    plain_loop_test.check_over_mpi(pathlib.Path(sys.argv[1]))
