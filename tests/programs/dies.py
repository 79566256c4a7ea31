"""Trains while worker 1 is killed, raises or is late, as the variable HOW says.

A late worker starts once a warning has created the file that the variable WARNED names.
"""

import os
import pathlib
import signal
import time

from jaxdec import __main__
from jaxdec.distributed import world
from jaxdec.trainer import experiment

build, print_warning = experiment.build, world.print_warning


def warn_and_tell(message):
    print_warning(message)
    pathlib.Path(os.environ["WARNED"]).touch()


def dying(*arguments, **options):
    if os.environ["OMPI_COMM_WORLD_RANK"] == "1":
        if os.environ["HOW"] == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if os.environ["HOW"] == "raise":
            raise OSError("no disk")
        while not os.path.exists(os.environ["WARNED"]):
            time.sleep(0.05)
    return build(*arguments, **options)


if __name__ == "__main__":
    experiment.build, world.WARNING_SECONDS = dying, 2.0
    if os.environ["HOW"] == "late":
        world.print_warning = warn_and_tell
    __main__.start()
