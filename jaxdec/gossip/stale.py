"""Notices weights that were loaded into a trainer's state after its references were made.

Gossip in 2 or 4 bits rounds the distance to the references, so it would add noise of that size.
"""

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.gossip import drift, wire
from jaxdec.gossip.stacked import Arrays

# Stale references are this many times farther from the models than the models' mean is.
_FARTHER = 16
_ROUNDING = 2**-7  # And farther than bfloat16 explains, relative to the norm of the models.
_SKETCH = 256  # The most numbers per array that nodes exchange to estimate their distance.


def places_of_references(state: PyTree) -> list[int]:
    """Returns the indices of the `link_references` among a state's arrays, if it has one set."""
    paths = [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(state)]
    places = [i for i, path in enumerate(paths) if "link_references" in path]
    owners = {paths[i].partition("link_references")[0] for i in places}
    return places if len(owners) == 1 else []


def are_stale(params: Arrays, references: Arrays) -> bool:
    """Returns whether the references belong to other weights. All processes must call it.

    Args:
      params: The stacked parameters.
      references: The stacked arrays of each link's reference, link after link.
    """
    held = references[: len(params)]
    if not held or [x.shape for x in held] != [x.shape for x in params]:
        return False
    with jax.transfer_guard("allow"):
        return bool(_are_far(params, held))


@jax.jit
def _are_far(params: Arrays, held: Arrays) -> jax.Array:
    fetched = jax.device_put((params, held), jax.memory.Space.Device)
    params, held = optax.tree.cast(wire.without_infinities(fetched), jnp.float32)
    sketches = [drift.project_down(x, _SKETCH) for x in params]
    spread = optax.tree.norm([x - x.mean(0, keepdims=True) for x in sketches])
    gap = optax.tree.norm(optax.tree.sub(params, held))
    return gap > _FARTHER * spread + _ROUNDING * optax.tree.norm(params)
