"""Trains while worker 1 is killed, raises or sleeps, as the variable HOW says."""

import os
import signal
import time

from jaxdec import __main__
from jaxdec.distributed import world
from jaxdec.trainer import experiment

build = experiment.build


def dying(*arguments, **options):
    if os.environ["OMPI_COMM_WORLD_RANK"] == "1":
        if os.environ["HOW"] == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if os.environ["HOW"] == "raise":
            raise OSError("no disk")
        time.sleep(8)
    return build(*arguments, **options)


if __name__ == "__main__":
    experiment.build, world.WARNING_SECONDS = dying, 2.0
    __main__.start()
