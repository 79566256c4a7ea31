"""Trains until process 1 hangs at step 10, and creates the file that HANGING names."""

import os
import pathlib
import sys
import types

from jaxdec import __main__
from jaxdec.distributed import control_sockets, hosts
from jaxdec.loop import lockstep


def report_step(step):
    hosts.report_step(step)
    if step == 10 and "--process=1" in sys.argv:
        pathlib.Path(os.environ["HANGING"]).touch()
        hosts.ocp.multihost.get_jax_distributed_client().blocking_key_value_get("never", 10**9)


if __name__ == "__main__":
    control_sockets.HANGS = 3
    lockstep.hosts = types.SimpleNamespace(**vars(hosts) | {"report_step": report_step})
    __main__.start()
