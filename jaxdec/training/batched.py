"""Trains several single-device runs that differ only in seed and learning rate, compiling once."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec import data, nodes
from jaxdec._typing import PyTree
from jaxdec.data.sources import UserData
from jaxdec.data.streams import Stream
from jaxdec.training.build import Run
from jaxdec.training.communication import deterministic_options
from jaxdec.training.evaluate import Evaluation
from jaxdec.training.state import AXES, TrainState
from jaxdec.training.step import make_node_step

# Creates the runs' optimizer for a learning rate, which may be traced.
AtRate = Callable[[Any], optax.GradientTransformationExtraArgs]


def can_batch(run: Run) -> bool:
    """Returns whether a run can be trained together with other runs in this process.

    Its nodes must be simulated on one device. The run must not read from a data iterator, because
    an iterator cannot always be shared. It must not use the profiler or Weights & Biases, because
    both are global to the process.
    """
    settings, dataset = run.settings, run.dataset
    if not settings.traits.is_one_program or settings.lift != "simulate":
        return False
    if isinstance(dataset, UserData):
        sources = dataset.named_sources(run.placement.own, settings.node_batch_size)
        if any(isinstance(source, Stream) for source in sources.values()):
            return False
    return not (settings.profile_steps or settings.wandb)


def builtin_at_rate(run: Run) -> AtRate:
    """Returns a function from a peak learning rate to the optimizer that the run's config names."""
    shape = run.settings.unit_schedule
    return lambda rate: run.algorithm(run.gossip, lambda step: rate * shape(step))


def evaluations(runs: Sequence[Run]) -> list[Evaluation]:
    """Returns an evaluator for each run.

    The runs normally share one evaluator. Each run gets its own if the frozen parameters differ
    between runs, or if evaluation recomputes batch statistics from a run's training data.
    """
    if _have_same_frozen(runs) and not runs[0].settings.recalibrate_batches:
        return [runs[0].evaluation()] * len(runs)
    return [run.evaluation() for run in runs]


def _have_same_frozen(runs: Sequence[Run]) -> bool:
    """Returns whether all runs have the same values for their frozen (untrained) parameters.

    The values can differ if the runs initialized their models with different seeds.
    """
    leaves = zip(*(jax.tree.leaves(run.model.frozen) for run in runs), strict=True)
    return all(x is first or (x == first).all() for first, *others in leaves for x in others)


class BatchedRuns:
    """Trains several runs with one compiled step that takes seed and learning rate as arguments.

    For a small model, the step is vectorized over nodes and over runs with `jax.vmap`. For a model
    so large that its nodes are computed one at a time, the runs also take turns. So do runs whose
    frozen parameters differ. They still share the compiled step.

    Args:
      runs: Simulated runs with the same model structure, loss and topology.
      states: Each run's current state.
      rates: Each run's learning rate.
      optimizer: Creates the optimizer for one of `rates`.
    """

    def __init__(
        self,
        runs: Sequence[Run],
        states: Sequence[TrainState],
        rates: Sequence[float],
        optimizer: AtRate,
    ):
        run = runs[0]
        # Runs that get their graphs or masses as data take turns, each with its own step.
        self._own_steps = [x.train_step() for x in runs if x.given_rounds is not None]

        def node_step(
            state: TrainState, batch: data.Batch, frozen: PyTree, own: Any, *, phase: int
        ) -> Any:
            rate, seed = own
            return make_node_step(
                run.objective,
                optimizer(rate),
                accumulate=run.settings.accumulate,
                seed=seed,
                extra_args=run.algorithm.extra_args,
            )(state, batch, frozen, phase=phase)

        one = nodes.simulate(
            node_step,
            (AXES, 0, None, None),
            (AXES, 0),
            vmapped=run.settings.vmapped,
            compiler_options=deterministic_options(run.settings, run.placement.platform),
            disable_passes=run.settings.disable_passes,
        )

        def step_all(*arguments: Any, phase: int) -> Any:
            return jax.vmap(functools.partial(one, phase=phase), (0, 0, None, 0))(*arguments)

        self._step_one = one
        self._step_all = jax.jit(
            step_all,
            static_argnames="phase",
            donate_argnums=0,
            compiler_options=run.placement.compiler_options,
        )
        is_shared = _have_same_frozen(runs)
        self._frozen = [jax.device_put(x.model.frozen) for x in (runs[:1] if is_shared else runs)]
        own = [(float(r), np.uint32(x.settings.seed)) for r, x in zip(rates, runs, strict=True)]
        batch = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), run.abstract_batch())
        self._is_vmapped = (
            is_shared
            and not self._own_steps
            and one.is_one_program(states[0], batch, self._frozen[0], own[0], phase=run.phases[0])
        )
        self._states: Any = _stack(states) if self._is_vmapped else list(states)
        self._own: Any = _stack(own) if self._is_vmapped else jax.device_put(own)

    def step(self, batches: Sequence[data.Batch], phase: int) -> dict[str, jax.Array]:
        """Trains each run on its batch, and returns the metrics with shape [runs, nodes].

        `phase` selects the step's mixing matrix.
        """
        if self._is_vmapped:
            batch = jax.tree.map(lambda *leaves: np.stack(leaves), *batches)
            arguments = self._states, batch, self._frozen[0], self._own
            self._states, stacked = self._step_all(*arguments, phase=phase)
            return stacked
        metrics = []
        for i, batch in enumerate(batches):
            arguments = self._states[i], batch, self._frozen[i % len(self._frozen)], self._own[i]
            if self._own_steps:
                self._states[i], outputs = self._own_steps[i](*arguments[:2], phase=phase)
            else:
                self._states[i], outputs = self._step_one(*arguments, phase=phase)
            metrics.append(outputs)
        return _stack(metrics)

    def state(self, index: int) -> TrainState:
        """Returns one run's current state. The next step may delete these arrays by donation."""
        return _select(self._states, index) if self._is_vmapped else self._states[index]


@jax.jit
def _stack(trees: Sequence[PyTree]) -> PyTree:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *trees)


@jax.jit
def _select(tree: PyTree, index: int) -> PyTree:
    return jax.tree.map(lambda x: x[index], tree)
