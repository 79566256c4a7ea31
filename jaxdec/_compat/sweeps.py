"""The former interfaces for training several runs at once."""

import copy
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from ml_collections import ConfigDict

from jaxdec import engines
from jaxdec.errors import TrainingDivergedError
from jaxdec.tools.compare import rows, together
from jaxdec.tools.compare.outcome import Outcome
from jaxdec.training.build import build
from jaxdec.training.console import silenced
from jaxdec.training.evaluation.evaluate import Evaluation
from jaxdec.training.loop import batched
from jaxdec.training.loop.run_context import RunContext
from jaxdec.training.loop.store import Store
from jaxdec.training.reporting.metrics import history_of
from jaxdec.training.run import Run
from jaxdec.training.state import TrainState


class AlikeRuns:
    """Trains the runs of several configs on one device, without workdirs."""

    def __init__(self, members: Sequence[ConfigDict]):
        self._runs = []
        for config in map(copy.deepcopy, members):
            config.lift = "simulate"
            config.log_every = 1
            self._runs.append(build(config))

    def train(self, *, quiet: bool = False) -> tuple[list[TrainState], list[dict[str, jax.Array]]]:
        """Returns each run's final state and the metrics of its last step."""
        states, metrics = [], []
        for run in self._runs:
            store = _trained(run, quiet)
            checkpoints: Any = store.checkpoints
            states.append(checkpoints.restore(run.settings.steps, run.abstract_state())[0])
            last = next(x for x in reversed(store.records) if "train/loss" in x)
            metrics.append({k: jnp.asarray(x) for k, x in last.items() if k.endswith("_nodes")})
        return states, metrics

    def results(self, *, quiet: bool = False) -> Iterator[dict[str, Any]]:
        """Trains, and yields each run's final test metrics and last training loss."""
        for run in self._runs:
            try:
                store = _trained(run, quiet)
                outcome = Outcome(run.config, history_of(store.records), store.summary)
            except TrainingDivergedError as error:
                outcome = Outcome(run.config, {}, {}, diverged=str(error))
            yield rows.final_metrics(outcome, list(run.objective.metrics))


def _trained(run: Run, quiet: bool) -> Store:
    with silenced(quiet):
        return engines.train(run, None)


def train_together(
    contexts: Sequence[RunContext],
    rates: Sequence[float],
    optimizer: batched.AtRate,
    after_step: Callable[[int], bool],
) -> list[together.Ending]:
    """Trains runs in lockstep, and returns each run's error or its speed and traffic."""
    group = together.Lockstep(contexts, rates, batched.Programs(contexts[0].run, optimizer))
    together.train_all([group], after_step)
    return group.endings()


def evaluations(runs: Sequence[Run]) -> list[Evaluation]:
    """Returns an evaluator for each run."""
    return [run.evaluation() for run in runs]
