"""Runs a module as one of several processes, which connect on loopback only.

Run: python -m experiments.maxtext.process PORT PROCESSES INDEX MODULE ...

MaxText's own start on CPUs listens on all addresses, and `jaxdec.initialize` would turn the
compilation cache off before `Nodes` has to.
"""

import runpy
import sys

import jax
import orbax.checkpoint as ocp

from jaxdec.xla import internals


def main(port: str, processes: str, index: str, module: str, *arguments: str) -> None:
    address = f"127.0.0.1:{port}"
    options = dict(cluster_detection_method="deactivate", coordinator_bind_address=address)
    jax.distributed.initialize(address, int(processes), int(index), **options)
    internals.bind_cpu_collectives(ocp.multihost.get_jax_distributed_client(), "127.0.0.1")
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
