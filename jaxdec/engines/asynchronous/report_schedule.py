"""The evaluations, checkpoints and milestones that an asynchronous run has yet to make."""

import math

from jaxdec.config.settings import Settings


class ReportSchedule:
    """Tells which reports are due, and how far the workers may go before these are made.

    Workers do not stop for a report, so it is made at a multiple of its interval or somewhat later.
    They wait before the next multiple, or else that report would replace this one.

    Args:
      settings: The run's settings.
      start: The step at which the run starts or resumes.
      owes_evaluation: Whether the evaluation of the latest multiple up to `start` is still missing.

    Attributes:
      reported: The step of the latest report, or else `start`.

    >>> from jaxdec import default_config
    >>> from jaxdec.config.settings import resolve
    >>> config = default_config()
    >>> config.steps, config.eval_every, config.checkpoint_every = 70, 20, 50
    >>> schedule = ReportSchedule(resolve(config), 0)
    >>> schedule.evaluates(22), schedule.saves(22), schedule.last_step
    (True, False, 39)
    >>> schedule.note_report(41)
    >>> schedule.last_step
    69
    """

    def __init__(self, settings: Settings, start: int, owes_evaluation: bool = False):
        self._steps, self._nodes = settings.steps, settings.nodes
        milestones = [] if settings.keep_every is None else [settings.keep_every]
        self._intervals = [settings.eval_every, settings.checkpoint_every, *milestones]
        self.note_report(start)
        self._due_at[0] -= settings.eval_every * owes_evaluation

    def note_report(self, step: int) -> None:
        """Records that all reports that were due at `step` have been made."""
        self.reported = step
        self._due_at = [(step // each + 1) * each for each in self._intervals]

    def evaluates(self, step: int) -> bool:
        """Returns whether an evaluation is due at `step`."""
        return step >= self._due_at[0]

    def saves(self, step: int) -> bool:
        """Returns whether a checkpoint or a milestone is due at `step`."""
        return step >= min(self._due_at[1:])

    @property
    def last_step(self) -> int:
        """The latest step that the next report may have."""
        pending = zip(self._due_at, self._intervals, strict=True)
        ends = (min(due + each, self._steps) - 1 for due, each in pending if due < self._steps)
        return min(ends, default=self._steps)

    @property
    def limit(self) -> float:
        """The number of applied gradients at which the workers wait for the next report."""
        return self.last_step * self._nodes if self.last_step < self._steps else math.inf
