"""How a run's work is divided into rounds and blocks of data, however many peers take part."""

import dataclasses
import itertools
import math
from typing import Literal

from jaxdec.contrib.peers.protocol.records import LAG, Timing, Tuning

MAX_ENTRIES = 1000  # The length limit of a run's history, which every joiner reads.
MIN_ROUNDS = 20  # With local_steps="auto", a run exchanges its whole model at least this often.
PATIENCE_SECONDS = 10.0  # The shortest wait for a peer that is alive but has not finished a round.
ROUND_TRIPS = 8  # To the hub, from asking for the next round until all peers know of it.

Kind = Literal["gossip", "exact", "sparse"]


@dataclasses.dataclass(frozen=True)
class Plan:
    """The numbers on which all peers of a run agree.

    The batches of the simulated run are cut into blocks of `block_steps` batches of one node. Block
    b belongs to node b mod `nodes`. Peers claim the blocks in order, until none is left.

    Attributes:
      steps: The run's steps. All peers together take `steps` × `nodes` local steps.
      nodes: The planned number of peers.
      node_batch_size: The examples in one local step.
      lengths: For each fragment, the steps of the round after which it is exchanged.
      delay: The steps that a peer takes before it waits for a fetch.
      log_every: The run's steps between two entries of the history.
      checkpoint_every: The run's steps between two checkpoints on the hub.
      is_sparse: Whether all peers apply all peers' sparse updates, instead of averaging models.
      is_exact: Whether all peers apply the mean of all peers' dense updates.
      counts_work: Whether a peer's weight in either mean is its number of steps, instead of 1.
      counts_examples: Whether it is the size of the peer's dataset instead.
      tuning: Is given if the local steps and the delay follow the group.
      first_steps: The local steps with which the run began, if they have changed since.
      checkpoint_seconds: The time between two checkpoints, if that replaces `checkpoint_every`.
      join_warmup_steps: Is given if joiners start their inner optimizer afresh.
      has_changed_inner: Whether earlier protocols' checkpoints hold other arrays for it.

    >>> plan = Plan(steps=25, nodes=2, node_batch_size=8, lengths=(10,))
    >>> [(plan.node(block), plan.batches(block)) for block in (1, 2, 5, 6)]
    [(1, range(0, 10)), (0, range(10, 20)), (1, range(20, 25)), (0, range(30, 25))]
    >>> plan.step(block=3, taken=4, members=2), plan.step(block=3, taken=4, members=1)
    (14, 17)
    """

    steps: int
    nodes: int
    node_batch_size: int
    lengths: tuple[int, ...]
    delay: int = 0
    log_every: int = 10
    checkpoint_every: int = 500
    is_sparse: bool = False
    is_exact: bool = False
    counts_work: bool = True
    counts_examples: bool = False
    tuning: Tuning | None = None
    first_steps: int | None = None
    checkpoint_seconds: float | None = None
    join_warmup_steps: int | None = None
    has_changed_inner: bool = False

    @property
    def kind(self) -> Kind:
        """How the peers average."""
        if self.is_exact:
            return "exact"
        return "sparse" if self.is_sparse else "gossip"

    @property
    def local_steps(self) -> int:
        return sum(self.lengths)

    @property
    def block_steps(self) -> int:
        """The batches in a block of data, which never change."""
        return self.first_steps or self.local_steps

    @property
    def awaits_all(self) -> bool:
        """Whether rounds wait for slow members, whose own data is the reason for the weights."""
        return self.counts_examples or (self.is_exact and not self.counts_work)

    @property
    def copies_inner(self) -> bool:
        """Whether joiners and the hub's checkpoints get the inner optimizer's state too."""
        return self.join_warmup_steps is None

    @property
    def fragments(self) -> int:
        return len(self.lengths)

    @property
    def delay_rounds(self) -> int:
        """The number of rounds after which nobody waits for a fetch any more."""
        return min(max(1, math.ceil(self.delay / min(self.lengths))), self.fragments)

    @property
    def open_rounds(self) -> int:
        """The number of rounds whose updates a peer that keeps up may still need."""
        return self.fragments + LAG + 1

    def with_timing(self, timing: Timing | None) -> "Plan":
        """Returns the plan with other local steps and another delay, if `timing` has any.

        >>> Plan(25, 2, 8, lengths=(2, 2)).with_timing(Timing(7, delay=3)).lengths
        (3, 4)
        """
        if timing is None:
            return self
        count = self.fragments
        ends = [max(timing.local_steps, count) * i // count for i in range(count + 1)]
        lengths = tuple(end - start for start, end in itertools.pairwise(ends))
        return dataclasses.replace(
            self, lengths=lengths, delay=timing.delay, first_steps=self.block_steps
        )

    def weight(self, steps: int, examples: int) -> int:
        """Returns the weight of `steps` steps of a peer with so many examples, if they are fresh.

        An update of several cycles is larger by as much, so it gets the weight of only one.
        """
        if self.counts_examples:
            return examples
        return min(steps, self.local_steps) if self.counts_work and self.kind != "gossip" else 1

    def cycles(self, steps: int) -> float:
        """Returns how many cycles of all fragments `steps` steps make, and at least 1."""
        return max(steps / self.local_steps, 1)

    def scale(self, taken: int) -> float:
        """Returns the factor on the change in a step that follows `taken` of a new inner optimizer.

        >>> [Plan(25, 2, 8, (10,), join_warmup_steps=4).scale(taken) for taken in (0, 2, 9)]
        [0.25, 0.75, 1.0]
        """
        return min((taken + 1) / (self.join_warmup_steps or 1), 1.0)

    def length(self, round_: int) -> int:
        """Returns the most steps that a peer takes in a round."""
        return self.lengths[(round_ - 1) % self.fragments] if round_ else 0

    def fragment(self, round_: int) -> int:
        """Returns the fragment that is exchanged at the start of a round, from round 2 on."""
        return (round_ - 2) % self.fragments

    def node(self, block: int) -> int:
        """Returns the node of the simulated run to which a block belongs."""
        return block % self.nodes

    def batches(self, block: int) -> range:
        """Returns the steps of the simulated run whose batches a block holds."""
        first = block // self.nodes * self.block_steps
        return range(first, min(first + self.block_steps, self.steps))

    def first_block(self, step: int) -> int:
        """Returns the block with which a run resumes at `step`."""
        return min(step, self.steps - 1) // self.block_steps * self.nodes

    def step(self, block: int, taken: int, members: int) -> int:
        """Estimates the run's step for a peer that has taken `taken` batches of a block.

        It assumes that `members` peers work on consecutive blocks at the same speed.
        """
        first = block - block % members
        batches = self.batches(first)
        done = batches.start * self.nodes + self.node(first) * len(batches) + taken * members
        return min(done // self.nodes, self.steps - 1)

    def saves(self, before: int, step: int, seconds: float) -> bool:
        """Returns whether a checkpoint is due after `before`, and `seconds` after the last one."""
        if self.checkpoint_seconds is not None:
            return seconds >= self.checkpoint_seconds
        return step // self.checkpoint_every > before // self.checkpoint_every

    def logs(self, before: int, step: int) -> bool:
        """Returns whether an entry of the history is due after `before` and until `step`."""
        every = max(self.log_every, self.steps // MAX_ENTRIES)
        return step // every > before // every
