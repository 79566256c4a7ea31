"""A replacement for `Gossip` when the communication has already happened."""

import dataclasses

import jax

from jaxdec.gossip.gossip import Gossip, PyTree


@dataclasses.dataclass(frozen=True)
class Delivered(Gossip):
    """A stand-in for `Gossip` that returns a precomputed result instead of communicating.

    That result, `delta`, is the weighted average over the node and its neighbours minus the node's
    own value.

    Its list of mesh axes to average over (`axes`) is empty, so the `allreduce` optimizer treats
    gradients as already averaged.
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
