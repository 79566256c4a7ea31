"""A gossip whose exchange was done elsewhere."""

import dataclasses

import jax

from jaxdec.gossip.gossip import Gossip, PyTree


@dataclasses.dataclass(frozen=True)
class Delivered(Gossip):
    """A round that is over: its W q(x) − q(x), or mean gradients, came from outside."""

    delta: PyTree = None

    def __call__(
        self, tree: PyTree, phase: int | jax.Array | None = None, key: jax.Array | None = None
    ) -> PyTree:
        del tree, phase, key
        return self.delta

    @property
    def axes(self) -> tuple[str, ...]:
        return ()
