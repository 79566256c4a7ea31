"""Finds the transfers between nodes that are not gossip, in a compiled step from `Nodes.jit`."""

import collections

import jax
import numpy as np
from jax.sharding import Mesh

from jaxdec.errors import warn
from jaxdec.xla.compiled import hlo

# Other transfers are large if they exceed both this size and this share of the gossip.
_BYTES, _SHARE = 1024, 0.1


def check(compiled: jax.stages.Compiled, mesh: Mesh) -> None:
    """Warns if a step sends much between nodes besides gossip."""
    try:
        gossip, others = _between_nodes(hlo.HloModule(compiled.as_text() or ""), mesh)
    except ValueError as error:
        warn(f"the step's traffic between nodes was not checked: {error}", RuntimeWarning)
        return
    if others.total() > max(_BYTES, _SHARE * gossip):
        warn(
            f"train_step sends {others.total():,} bytes per device between nodes that are not "
            f"gossip, mostly in {others.most_common(1)[0][0]}; run the operation that needs this "
            'array in a jax.shard_map over the axes of a node, and shard batches over "node" first'
        )


def _between_nodes(module: hlo.HloModule, mesh: Mesh) -> tuple[int, collections.Counter[str]]:
    """Returns the bytes in the operands of gossip, and in those of each other collective."""
    node_of = np.indices(mesh.devices.shape)[mesh.axis_names.index("node")].ravel()
    gossip, others = 0, collections.Counter[str]()
    for computation, each in module.scheduled():
        if (kind := module.collective(each)) is None:
            continue
        inner, arrays = module.unwrapped(each), module.read(computation, each)
        if not any(np.ptp(node_of[group]) for group in hlo.groups_of(inner, mesh.size)):
            continue
        if module.is_gossip(each):
            gossip += sum(x.bytes for x in arrays)
        else:
            for x in arrays:
                others[f"the {kind} of {x.dtype}{list(x.dims)}"] += x.bytes
    return gossip, others
