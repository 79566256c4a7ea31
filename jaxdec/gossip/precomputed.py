"""A replacement for `Gossip`, for callers that have already averaged with the neighbours."""

import dataclasses

import jax

from jaxdec.gossip.gossip import Gossip, PyTree


@dataclasses.dataclass(frozen=True)
class PrecomputedGossip(Gossip):
    """A replacement for `Gossip` that returns a precomputed result instead of communicating.

    Every call returns the attribute `delta`: the change that averaging with the neighbours makes to
    this node's values.

    The `allreduce` optimizer averages gradients over the mesh axes in the property `axes`. Here
    `axes` is empty, so that optimizer treats its gradients as already averaged.
    """

    delta: PyTree = None

    def __call__(
        self,
        tree: PyTree,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        *,
        every: int = 1,
    ) -> PyTree:
        del tree, phase, key, every
        return self.delta

    @property
    def axes(self) -> tuple[str, ...]:
        return ()
