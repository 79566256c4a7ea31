"""Predicts step time by simulating when each node finishes computing and receiving messages.

The model is sent in B pieces, called buckets and numbered b = 0, …, B − 1. The notation is:

- F_i is the time at which node i starts a step, and F_i⁺ the time at which it starts the next.
- x_i is the duration of node i's gradient computation, and u that of the optimizer update.
- F and x are the vectors of F_i and x_i over all nodes.
- C_ib(U) is the time at which node i has received bucket b from all neighbours. U holds the times
  at which the nodes are ready to send. If the model is sent in one piece, this is written C_i(U).

F_i⁺ depends on the `overlap` argument, which says how transfers overlap with computation:

- "previous": buckets are sent right after the previous update, and overlap the whole step. Once the
  gradient is computed, the buckets are updated in order, each in u/B seconds and not before
  C_ib(U). F_i⁺ is the end of the last bucket's update.
- "step": transfers overlap the last fraction h of the gradient computation.
  F_i⁺ = max(F_i + x_i, C_i(F + (1 − h) x)) + u.
- "backward": each bucket is sent once the backward pass has produced it.
  F_i⁺ = max_b C_ib(F + m_b x) + u.
  Here m_b = f + (1 − f)(b + 1)/B, and f is the fraction of x_i spent in the forward pass.
- "none": nothing overlaps. F_i⁺ = C_i(F + x) + u.

With "step" and "backward", a message is sent only when its receiver is ready too. All-reduce is
modelled as a round that computes the global average.
"""

import dataclasses
import itertools
from collections.abc import Iterable, Iterator

import numpy as np

from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Free, Network, NetworkRound
from jaxdec.topology import Topology

OVERLAPS = ("previous", "step", "backward", "none")
FORWARD = 1 / 3
MAX_PARTS = 32  # The longest `Work.sent_at` that is worth simulating.


@dataclasses.dataclass(frozen=True)
class Work:
    """The computation and communication of one node in one step.

    Attributes:
      compute: the distribution of the gradient time, which is the duration of one forward and
        backward pass.
      size: the model size in bytes.
      update: the time of the optimizer update in seconds.
      buckets: the number of buckets in which the model is sent.
      forward: the fraction of the gradient time spent in the forward pass.
      hidden: the fraction of the gradient time during which messages can be in flight. It applies
        only to `overlap="step"`, where one compiled function both computes and communicates.
      wire: the size of a gossip message relative to the model. A global average is compressed only
        on the complete graph.
      sent_at: m_b for `overlap="backward"`, if the gradients do not finish evenly.
    """

    compute: Compute
    size: float
    update: float = 0.0
    buckets: int = 1
    forward: float = FORWARD
    hidden: float = 1.0
    wire: float = 1.0
    sent_at: tuple[float, ...] = ()

    def rounds(self, topology: Topology, network: Network, parts: int = 1) -> list[NetworkRound]:
        """Returns one `NetworkRound` per mixing matrix, which predicts when messages arrive.

        The parameters are sent in `parts` messages of equal size.
        """
        summed = topology.means if len(topology.means) < topology.period else ()
        shares = [1.0 if phase in summed else self.wire for phase in range(topology.period)]
        return [
            NetworkRound(topology, phase, network, share * self.size / parts)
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
      overlap: when transfers start. "previous": during the previous step's optimizer update.
        "step": during the gradient computation. "backward": as the backward pass produces each
        bucket of gradients. "none": after the gradient computation.

    Below, node 1 needs 5 seconds for its first gradient, which delays node 2 in the second step.

    >>> import jaxdec
    >>> from jaxdec.runtime_model.network import Link
    >>> seconds = [np.array([[1.0], [5.0], [1.0], [1.0]]), np.ones((4, 1))]
    >>> work, network = Work(Compute(1.0), size=1.0), Network(Link(bandwidth=1.0))
    >>> ring = jaxdec.topology.one_peer_ring(4)  # node 1 receives from 0, and then from 2
    >>> [end.ravel().tolist() for end in ends(seconds, work, network, ring, "previous")]
    [[1.0, 5.0, 1.0, 1.0], [2.0, 6.0, 6.0, 2.0]]
    """
    evenly = [made(part, work.buckets, work.forward) for part in range(work.buckets)]
    shares = {"step": [1 - work.hidden], "none": [1.0]}.get(overlap, work.sent_at or evenly)
    parts = work.buckets if overlap == "previous" else len(shares)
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
            for share in shares:
                sent = now + share * x
                rendezvous = overlap != "none"
                computed = np.maximum(computed, each.transfer(sent, free, rendezvous))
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
      overlap: when transfers start. "previous": during the previous step's optimizer update.
        "step": during the gradient computation. "backward": as the backward pass produces each
        bucket of gradients. "none": after the gradient computation.
      steps: the number of steps in each Monte Carlo run.
      draws: the number of Monte Carlo runs.
      seed: the random seed. Reuse it to compare topologies or `overlap` modes on the same sampled
        gradient times.
    """
    first = steps // 5
    seconds = work.compute.draw(steps, topology.n, draws, seed)
    begun = np.zeros(draws)
    for step, end in enumerate(ends(seconds, work, network, topology, overlap), start=1):
        if step == first:
            begun = end.mean(axis=0)
    return (end.mean(axis=0) - begun) / (steps - first)
