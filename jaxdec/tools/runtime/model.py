"""Predicts step time by simulating when each node finishes computing and receiving messages.

Node i starts a step at time F_i. Its gradient takes x_i seconds and its update u. The model is sent
in B buckets. Node i can send bucket b at time U_ib. Given all send times U, it has received that
bucket from all neighbours at time C_ib(U), written C_i(U) if there is one bucket. The start F_i⁺ of
the next step depends on how the engine overlaps communication:

- "previous": buckets are sent right after the previous update, and overlap the whole step. Once the
  gradient is computed, the buckets are updated in order, each in u/B seconds and not before
  C_ib(U). F_i⁺ is the end of the last bucket's update.
- "step": transfers overlap the last fraction h of the gradient computation. F_i⁺ = max(F_i + x_i,
  C_i(F + (1 − h) x)) + u.
- "backward": each bucket is sent once the backward pass has produced it. F_i⁺ = max_b C_ib(F + m_b
  x) + u, where m_b = f + (1 − f)(b + 1)/B and f is the forward pass's share of the gradient time.
- "none": nothing overlaps. F_i⁺ = C_i(F + x) + u.

With "step" and "backward", a message is sent only when its receiver is ready too. All-reduce is
modelled as a round that computes the global average.
"""

import dataclasses
import itertools
from collections.abc import Iterable, Iterator

import numpy as np

from jaxdec.tools.runtime.compute import Compute
from jaxdec.tools.runtime.network import Free, Network, Round
from jaxdec.topology import Topology

OVERLAPS = ("previous", "step", "backward", "none")
FORWARD = 1 / 3


@dataclasses.dataclass(frozen=True)
class Work:
    """The computation and communication of one node in one step.

    Attributes:
      compute: the distribution of the gradient time.
      size: the model size in bytes.
      update: the time of the optimizer update in seconds.
      buckets: the number of buckets in which the model is sent.
      forward: the fraction of the gradient time spent in the forward pass.
      hidden: the fraction of the gradient time that transfers overlap, if both run in one compiled
        step.
      wire: the size of a gossip message relative to the model. All-reduce is not compressed.
    """

    compute: Compute
    size: float
    update: float = 0.0
    buckets: int = 1
    forward: float = FORWARD
    hidden: float = 1.0
    wire: float = 1.0

    def rounds(self, topology: Topology, network: Network, parts: int = 1) -> list[Round]:
        """Returns one `Round` per mixing matrix, which predicts how long its messages take.

        The parameters are sent in `parts` messages of equal size.
        """
        shares = [1.0 if topology.is_mean(phase) else self.wire for phase in range(topology.period)]
        return [
            Round(topology, phase, network, share * self.size / parts)
            for phase, share in enumerate(shares)
        ]


def made(part: int, parts: int, forward: float = FORWARD) -> float:
    """Returns the fraction of the gradient computation after which bucket `part` is ready.

    The backward pass produces the gradient in `parts` buckets, one after another. `forward` is the
    fraction of the computation that the forward pass takes.

    >>> [round(made(part, 2), 2) for part in (0, 1)]
    [0.67, 1.0]
    """
    return forward + (1 - forward) * (part + 1) / parts


def ends(
    seconds: Iterable[np.ndarray], work: Work, network: Network, topology: Topology, overlap: str
) -> Iterator[np.ndarray]:
    """Yields, for each step, the time at which each node finishes it, [nodes, draws].

    The axis `draws` holds independent Monte Carlo runs.

    Args:
      seconds: the gradient times, one array [nodes, draws] per step.
      work: one node's compute times and message size per step. `work.compute` is ignored.
      network: the network between the nodes.
      topology: the communication topology.
      overlap: when transfers start: during the previous update ("previous"), during the gradient
        computation ("step"), bucket by bucket in the backward pass ("backward"), or after it
        ("none").

    >>> import jaxdec
    >>> from jaxdec.tools.runtime.network import Link
    >>> seconds = [np.array([[1.0], [5.0], [1.0], [1.0]]), np.ones((4, 1))]
    >>> work, network = Work(Compute(1.0), size=1.0), Network(Link(bandwidth=1.0))
    >>> ring = jaxdec.topology.one_peer_ring(4)  # node 1 receives from 0, and then from 2
    >>> [end.ravel().tolist() for end in ends(seconds, work, network, ring, "previous")]
    [[1.0, 5.0, 1.0, 1.0], [2.0, 6.0, 6.0, 2.0]]
    """
    in_parts = overlap in ("previous", "backward")
    parts = work.buckets if in_parts else 1
    rounds = work.rounds(topology, network, parts)
    free: Free = {}
    ready: list[np.ndarray] = []
    now: np.ndarray | None = None
    for x, each in zip(seconds, itertools.cycle(rounds), strict=False):
        if now is None:
            now = np.zeros_like(x)
            ready = [now] * parts
        computed = now + x
        if overlap == "previous":
            for part in range(parts):
                computed = (
                    np.maximum(computed, each.transfer(ready[part], free)) + work.update / parts
                )
                ready[part] = computed
            now = computed
        else:
            for part in range(parts):
                shares = {"step": 1 - work.hidden, "none": 1.0}
                sent = now + shares.get(overlap, made(part, parts, work.forward)) * x
                meets = overlap != "none"
                computed = np.maximum(computed, each.transfer(sent, free, meets))
            now = computed + work.update
        yield now


def step_seconds(
    work: Work,
    network: Network,
    topology: Topology,
    overlap: str,
    *,
    steps: int = 200,
    draws: int = 100,
    seed: int = 0,
) -> np.ndarray:
    """Returns the mean step time of each Monte Carlo run, ignoring its first 20% of steps.

    Args:
      work: one node's compute times and message size per step.
      network: the network between the nodes.
      topology: the communication topology.
      overlap: when transfers start: during the previous update ("previous"), during the gradient
        computation ("step"), bucket by bucket in the backward pass ("backward"), or after it
        ("none").
      steps: the number of steps in each Monte Carlo run.
      draws: the number of Monte Carlo runs.
      seed: the random seed. Equal seeds give all methods the same gradient times.
    """
    first = steps // 5
    seconds = work.compute.draw(steps, topology.n, draws, seed)
    begun = np.zeros(draws)
    for step, end in enumerate(ends(seconds, work, network, topology, overlap), start=1):
        if step == first:
            begun = end.mean(axis=0)
    return (end.mean(axis=0) - begun) / (steps - first)
