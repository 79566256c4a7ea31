"""One of two processes of a trainer that connects them itself. Arguments: the port, its index."""

import sys

import jax
import numpy as np
import orbax.checkpoint as ocp

import jaxdec
from jaxdec.xla import internals


def main(port: str, index: str) -> None:
    address = f"127.0.0.1:{port}"
    options = dict(cluster_detection_method="deactivate", coordinator_bind_address=address)
    jax.distributed.initialize(address, 2, int(index), **options)
    internals.bind_cpu_collectives(ocp.multihost.get_jax_distributed_client(), "127.0.0.1")
    mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (2, 1)), ("node", "data"))
    for wire_dtype in None, "int2":
        nodes = jaxdec.Nodes(mesh, jaxdec.topology.complete(2), wire_dtype)
    step = nodes.jit(lambda x: x + 1, params=lambda x: x)
    print("mean", nodes.mean(step(nodes.stack(np.float32(1)), phase=0)))


if __name__ == "__main__":
    main(*sys.argv[1:])
