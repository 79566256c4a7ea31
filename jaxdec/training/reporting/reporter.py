"""The reporter of a run, whichever engine drives it: logs, evaluates and saves when it is due."""

from typing import NamedTuple

from ml_collections import ConfigDict

from jaxdec.distributed import hosts
from jaxdec.training.reporting.metrics import StepClock, Window, finite
from jaxdec.training.run_context import RunContext
from jaxdec.training.state import TrainState

Entries = list[dict[str, list[float]]]


class Due(NamedTuple):
    """What a run does after a step."""

    logs: bool
    evaluates: bool
    saves: bool


def due(config: ConfigDict, step: int, since: int | None = None) -> Due:
    """What came due after `since` steps, by default the one before, up to `step`; at the end, all.

    >>> from jaxdec import default_config
    >>> config = default_config()
    >>> config.log_every, config.eval_every, config.checkpoint_every = 10, 20, 30
    >>> due(config, 20)
    Due(logs=True, evaluates=True, saves=False)
    >>> due(config, 31, since=21)
    Due(logs=True, evaluates=False, saves=True)
    """
    since = step - 1 if since is None else since
    intervals = (config.log_every, config.eval_every, config.checkpoint_every)
    return Due(*(step == config.steps or step // each > since // each for each in intervals))


class Reporter:
    """Logs, evaluates and saves the run of a session.

    Attributes:
      step: steps taken.
      due: what is due after the newest.
      saved: the step of the newest checkpoint.
      clock: times steps; who waits for something else pauses it.
      window: the training metrics that are not logged yet.
    """

    def __init__(self, session: RunContext):
        run = session.run
        self._session, self._run, self._evaluation = session, run, run.evaluation()
        self.step = self.saved = int(session.state.step)
        self.due = Due(False, False, False)
        self.clock = StepClock(skip=run.first_steps)
        self.window = Window(run.placement, session.window)

    def advance(self) -> None:
        """Count a step."""
        self.step += 1
        self.due = due(self._run.config, self.step)
        self.clock.step()
        self._session.log.advance()
        self._session.trace.step(self.step)

    def record(self) -> None:
        """Check the metrics of the window, and log them if that is due.

        Raises:
          TrainingDivergedError: one is not finite.
        """
        entries = finite(self.window.entries(), self.step)
        if self.due.logs:
            rate = self.clock.lap() * self._run.config.batch_size
            self._session.log.training(self.step, entries, rate)
            self.window.clear()

    def keep(self, state: TrainState, sent: float, stops: bool) -> None:
        """Save and evaluate the newest state, as is due, or as the run stops early.

        Saving comes first, so that a failed evaluation loses nothing. A node sends `sent` bytes a
        step.
        """
        if self.due.saves or stops:
            self.save(self.step, state, self.window.entries())
        if self.due.evaluates:
            self.evaluate(self.step, state, sent * self.step)

    def catch_up(self, sent: float) -> None:
        """Evaluates the resumed state, if the run stopped between saving and evaluating it."""
        session = self._session
        if (
            session.checkpoints.latest_step() != self.step
            or not due(self._run.config, self.step).evaluates
        ):
            return
        if hosts.any_process(not session.log.has_evaluation(self.step)):
            self.evaluate(self.step, session.state, sent)

    def evaluate(self, step: int, state: TrainState, sent: float) -> None:
        """Log the scores of a state, at the end the task's own too, and the bytes a node sent."""
        scores = self._evaluation(state.params, state.statistics)
        if step == self._run.config.steps:
            scores |= self._run.final_scores(self._evaluation, state)
        self._session.log.evaluation(step, scores | {"bytes_sent_per_node": sent})

    def save(self, step: int, state: TrainState, window: Entries) -> None:
        """Write a checkpoint of a state and, beside it, of what its records go on from."""
        self._session.log.flush()
        self._session.checkpoints.save(step, state, window, self._run.model.dtypes)
        self.saved = step
