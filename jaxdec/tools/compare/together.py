"""Trains several runs at once on one device, with separate metrics, checkpoints and callbacks."""

from collections.abc import Callable, Sequence

import jax
import numpy as np

from jaxdec.errors import TrainingDivergedError, TrainingInterruptedError
from jaxdec.training import batched
from jaxdec.training.reporting.reporter import Reporter
from jaxdec.training.run_context import RunContext


def train(
    contexts: Sequence[RunContext],
    rates: Sequence[float],
    optimizer: batched.AtRate,
    after_step: Callable[[int], bool],
) -> list[dict[str, float] | TrainingDivergedError]:
    """Trains several runs in lockstep until each has finished, stopped or diverged.

    All runs must start from the same step number.

    Args:
      contexts: Each run's training state, log and checkpoints.
      rates: Each run's learning rate.
      optimizer: Creates the optimizer for a learning rate.
      after_step: Receives the number of runs that took a step, and returns whether to stop.

    Returns:
      One entry per run: a `TrainingDivergedError` if the run diverged, or else a dict with
      "steps_per_second" (counting the steps of all runs) and "bytes_sent_per_node_per_step".
    """
    runs = [context.run for context in contexts]
    first, start = runs[0], int(contexts[0].state.step)
    # Runs with other seeds have other nodes absent, and so send other messages.
    sent = [(run if run.given_rounds else first).mean_bytes_sent() for run in runs]
    reporters = list(map(Reporter, contexts, batched.evaluations(runs)))
    for reporter, each in zip(reporters, sent, strict=True):
        reporter.catch_up(each * start)
    together = batched.BatchedRuns(runs, [each.state for each in contexts], rates, optimizer)
    drawn = zip(*(run.batches(start) for run in runs), strict=True)
    diverged: dict[int, TrainingDivergedError] = {}
    pending: list[dict[str, jax.Array]] = []

    def active() -> dict[int, Reporter]:
        # The others stay in the batch, which is cheaper than compiling a smaller one.
        return {i: x for i, x in enumerate(reporters) if i not in diverged and not x.is_stopped}

    def record() -> None:
        """Logs each run's buffered training metrics if due, and marks the runs that diverged."""
        steps = jax.tree.map(np.asarray, pending)
        pending.clear()
        for reporter in reporters:
            reporter.clock.pause()
        for i, reporter in active().items() if steps else ():
            reporter.window.extend({k: x[i].tolist() for k, x in each.items()} for each in steps)
            try:
                reporter.record()
            except TrainingDivergedError as error:
                diverged[i] = error

    try:
        for step, batches in enumerate(drawn, start):
            if not active():
                break
            pending.append(together.step(batches, first.phases[step % len(first.phases)]))
            jax.block_until_ready(pending[-2:-1])  # Stay at most one step ahead of the device.
            for reporter in active().values():
                reporter.advance()
                due = reporter.due
            if any(due):
                record()
            if due.evaluates or due.saves:
                for i, reporter in active().items():
                    reporter.keep(together.state(i), sent[i], stops=False)
            if after_step(len(runs)):
                raise TrainingInterruptedError(step + 1)
    except Exception:  # A signal, bad data or one run's callback must not cost any run its steps.
        record()
        for i, reporter in active().items():
            if reporter.saved != reporter.step:
                reporter.save(reporter.step, together.state(i), reporter.window.entries())
        raise
    speed = len(runs) * max(reporters, key=lambda x: x.step).clock.steps_per_second
    measured = ({"steps_per_second": speed, "bytes_sent_per_node_per_step": x} for x in sent)
    return [diverged.get(i, each) for i, each in enumerate(measured)]
