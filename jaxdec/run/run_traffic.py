"""The part of a run that counts the bytes which its nodes send."""

import dataclasses
import functools

import numpy as np

from jaxdec.run.program import Program


@dataclasses.dataclass(frozen=True)
class Traffic:
    """The bytes that the steps of a program send."""

    program: Program

    def bytes_sent(self, phase: int) -> float:
        """Returns the bytes that a node sends in one training step, averaged over nodes.

        `phase` is the step's position in the repeating communication schedule. In hierarchical
        gossip, only the bytes between hosts count.
        """
        gossip, params = self.program.gossip, self.program.model.params
        sent = self.program.algorithm.bytes_by_call(gossip, params, phase, np.array([phase]))
        return float(sum(size for _, (size,) in sent))

    def mean_bytes_sent(self) -> float:
        """Returns the bytes that a node sends per step, averaged over nodes and steps."""
        return float(self._bytes_so_far[-1] / len(self.bytes_by_step))

    def bytes_until(self, steps: int) -> float:
        """Returns the bytes that a node sends in the first `steps` steps, averaged over nodes."""
        periods, rest = divmod(steps, len(self.bytes_by_step))
        return float(periods * self._bytes_so_far[-1] + self._bytes_so_far[rest])

    def relative_traffic(self, steps: int) -> float:
        """Returns the bytes sent in the first `steps` steps, relative to as many average steps.

        It differs from 1 if those steps end within a period, such as between two exchanges.
        """
        average = self.mean_bytes_sent() * steps
        return self.bytes_until(steps) / average if average else 1.0

    @functools.cached_property
    def _bytes_so_far(self) -> np.ndarray:
        return np.cumsum([0.0, *(size for _, size in self.bytes_by_step)])

    @functools.cached_property
    def bytes_by_step(self) -> list[tuple[int, float]]:
        """The phase of each step of a period, and the bytes that a node sends in that step."""
        program = self.program
        phases = range(program.topology.period) if program.settings.is_bucketed else program.phases
        params = program.model.params
        return program.algorithm.bytes_by_step(
            program.gossip, params, phases, program.dynamic_rounds
        )
