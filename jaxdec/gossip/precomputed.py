"""A replacement for `Gossip` when the communication has already happened."""

import dataclasses

import jax

from jaxdec.gossip.gossip import Gossip, PyTree


@dataclasses.dataclass(frozen=True)
class Delivered(Gossip):
    """A `Gossip` that returns a precomputed `delta` (W x − x) instead of communicating.

    It has no node axes, so `allreduce` treats its gradients as already averaged.
    """

    delta: PyTree = None

    def __call__(
        self, tree: PyTree, phase: int | jax.Array | None = None, key: jax.Array | None = None
    ) -> PyTree:
        del tree, phase, key
        return self.delta

    @property
    def axes(self) -> tuple[str, ...]:
        return ()
