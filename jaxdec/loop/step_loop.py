"""Takes several steps of a small model in one call, because a call takes longer than its step."""

import dataclasses
import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.config.settings import Settings
from jaxdec.data import changes
from jaxdec.loop.data_order import DataOrder, DataPosition
from jaxdec.loop.device_data import Take
from jaxdec.loop.reporter import intervals
from jaxdec.run import execution
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.workdir.state import AXES, TrainState
from jaxdec.xla.calls.dispatch import PhasedJit
from jaxdec.xla.compiled import footprint
from jaxdec.xla.simulation.per_node import SimulatedFunction
from jaxdec.xla.simulation.small_programs import Executables, SmallProgram

CALL_SECONDS = 0.25  # The time that a call should take at most.
LOGS_PER_CALL = 5  # The most logging intervals in a call, whose batches are in memory together.

Metrics = dict[str, jax.Array]
Loader = Callable[[int, int], data.Batch]


def loader(
    run_data: RunData,
    start: int,
    loop: "StepLoop | None",
    position: DataPosition | None = None,
    take: Take | None = None,
) -> Loader:
    """Returns a function that loads the batches of a call, given its first step and their number.

    The calls must follow each other from step `start` on. Without a loop, each takes one step.
    With a loop, it keeps the latest batches, so that they can be asked for ahead of time.
    `position` says how much of the data the steps before `start` have used. With `take`, the
    device makes the batches. Batches that were read ahead from arrays are dropped if those may have
    changed since.
    """
    order = DataOrder(run_data, start, position)

    def on_device(step: int, count: int) -> data.Batch:
        assert take is not None
        draws = order.draws(step, count)
        return take(loop.padded(draws) if loop else draws)

    if take or loop:
        latest = changes.cached(
            lambda: functools.lru_cache(1)(on_device if take else order.of_steps)
        )
        return lambda step, count: latest()(step, count)
    batches, version = order.batches(), changes.version()

    def read_ahead(step: int, count: int) -> data.Batch:
        nonlocal batches, version
        if version is not changes.version() and run_data.resident is not None:
            batches, version = order.batches(step), changes.version()
        return next(batches)

    return read_ahead


class StepLoop:
    """A jitted loop over a run's training step.

    The number of steps is an argument, so the same code computes a step wherever a call begins.

    Args:
      step: The step of all nodes, `(state, batch, *others, phase=) -> (state, metrics)`.
      program: The run's program.
      rounds: See `Execution`. With "data", the last of `others` differs from step to step.
      stacked_axes: If the states and batches of several runs are stacked, the axis of the runs in
        each of `others`.
      known: See `SmallProgram`.

    Attributes:
      capacity: The most steps in one call.
    """

    def __init__(
        self,
        step: PhasedJit,
        program: Program,
        rounds: str,
        stacked_axes: Sequence[int | None] = (),
        known: Executables | None = None,
    ):
        assert isinstance(step, SimulatedFunction)
        settings = program.settings
        fitting = program.small_bytes // max(1, execution.input_bytes(program))
        # XLA would compile a different body for a loop of one step.
        log_every, *others = intervals(settings)
        self.capacity = max(2, min(fitting, settings.steps, LOGS_PER_CALL * log_every, *others))
        self._rows = self.capacity * settings.nodes
        self._takes_rounds = takes_rounds = rounds == "data"
        distinct, branches = np.unique(program.phases, return_inverse=True)

        def any_step(*like: Any) -> Callable[..., tuple[TrainState, Metrics]]:
            if len(distinct) == 1:
                return functools.partial(step, phase=program.phases[0])
            if rounds == "switch_gossip":  # All but gossip is traced and compiled once.
                return functools.partial(step, phase=program.phases)
            switch, indices = step.switch(distinct.tolist(), *like), jnp.asarray(branches)
            return lambda state, *rest: switch(indices[state.step % len(indices)], state, *rest)

        def train_steps(
            state: TrainState, batches: data.Batch, count: int, *others: Any
        ) -> tuple[TrainState, Metrics]:
            def inputs(i: Any) -> tuple[Any, ...]:
                n = settings.nodes
                batch = jax.tree.map(lambda x: lax.dynamic_slice_in_dim(x, i * n, n), batches)
                if takes_rounds:
                    return batch, *others[:-1], jax.tree.map(lambda x: x[i], others[-1])
                return batch, *others

            chosen = any_step(state, *inputs(0))

            def take_step(state: TrainState, i: Any) -> tuple[TrainState, Metrics]:
                return chosen(state, *inputs(i))

            def body(i: jax.Array, carry: tuple[TrainState, Metrics]) -> Any:
                state, metrics = take_step(carry[0], i)
                put = functools.partial(lax.dynamic_update_index_in_dim, index=i, axis=0)
                return state, jax.tree.map(put, carry[1], metrics)

            shapes = jax.eval_shape(take_step, state, 0)[1]
            metrics = jax.tree.map(lambda x: jnp.zeros((self.capacity, *x.shape), x.dtype), shapes)
            return lax.fori_loop(0, count, body, (state, metrics))

        def train_runs(states: TrainState, *rest: Any) -> tuple[TrainState, Metrics]:
            # With a step for each run, `vmap` would compute all rounds and select one.
            common = dataclasses.replace(states, step=states.step[0])
            of_runs = jax.vmap(train_steps, (AXES, 0, None, *stacked_axes), (AXES, 0))
            new, metrics = of_runs(common, *rest)
            return dataclasses.replace(new, step=jnp.full_like(states.step, new.step)), metrics

        placement, f = program.placement, train_runs if stacked_axes else train_steps
        self._program = SmallProgram(f, placement.platform, placement.compiler_options, known)

    def padded(self, x: Any) -> Any:
        """Fills up an array of the batches [steps × nodes, ...] to the `capacity`."""
        if len(x) == self._rows:
            return x
        padded = np.zeros((self._rows, *x.shape[1:]), x.dtype)
        padded[: len(x)] = x
        return padded

    def abstract(self, batch: data.Batch) -> data.Batch:
        """Returns the shapes of a run's `padded` batches, given those of a step."""
        return jax.tree.map(lambda x: x.update(shape=(self._rows, *x.shape[1:])), batch)

    def rounds(self, program: Program, step: int, count: int) -> list[PyTree]:
        """Returns a run's `Program.round_arguments` for `count` steps, filled up and stacked."""
        if not self._takes_rounds:
            return []
        return self._stacked([program.round_arguments(step + i) for i in range(count)])

    def _stacked(self, rounds: Sequence[PyTree]) -> PyTree:
        def stack(*arrays: Any) -> np.ndarray:
            stacked = np.zeros((self.capacity, *arrays[0].shape), arrays[0].dtype)
            stacked[: len(arrays)] = arrays
            return stacked

        return jax.tree.map(stack, *rounds)

    def _example(self, state: TrainState, batches: data.Batch, *others: Any) -> tuple[Any, ...]:
        if self._takes_rounds:
            zeros = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), others[-1])
            others = *others[:-1], self._stacked([zeros])
        return state, batches, np.int32(1), *others

    def prepare(self, state: TrainState, batches: data.Batch, *others: Any) -> None:
        """Starts to compile the loop, without waiting for that. `others` are those of one step."""
        self._program.prepare(*self._example(state, batches, *others))

    def peak_memory(self, state: TrainState, batches: data.Batch, *others: Any) -> int:
        """Returns the bytes on the device during a call, which reuses what this compiles."""
        compiled = self._program.compiled(*self._example(state, batches, *others))
        return footprint.peak(footprint.buffers(compiled))

    def of_runs(
        self, calls: Sequence[tuple[Any, ...]], count: int
    ) -> list[tuple[TrainState, Metrics]]:
        """Takes `count` steps, and returns each run's new state and metrics [capacity, nodes].

        Each of `calls` holds a state, its `padded` batches, and the further arguments of the step,
        which end with its `rounds`. On a CPU, the calls share the cores.
        """
        calls = [(state, batches, np.int32(count), *others) for state, batches, *others in calls]
        if len(calls) == 1:  # Handing a small model's call to a thread takes a quarter of its time.
            return [self._program(*calls[0])]
        started = [self._program.start_on_next_core(*each) for each in calls]
        return [results() for results in started]


class StepsPerCall:
    """Chooses how many steps each call takes.

    A call ends where the run evaluates or saves. It also ends after about `CALL_SECONDS`, so that
    Ctrl-C and SIGTERM act promptly.

    Args:
      settings: The settings of a run.
      loop: Its loop, or None if each call takes one step.
      clock: Returns the time in seconds.
    """

    def __init__(
        self,
        settings: Settings,
        loop: StepLoop | None,
        clock: Callable[[], float] = time.perf_counter,
    ):
        self._steps = settings.steps
        _, *self._intervals = intervals(settings)
        # A profile shows calls, not the steps within them.
        self._capacity = loop.capacity if loop and not settings.profile_steps else 1
        self._clock = clock
        self._began = clock()
        self._finished = 0  # The steps before the latest call, which may still be running.
        self._latest = 0

    def next_count(self, step: int) -> int:
        """Returns the number of steps for a call that starts now, after `step` steps."""
        if not self._finished:  # The first call compiles.
            self._began = self._clock()
        in_time = int(self._finished * CALL_SECONDS / max(self._clock() - self._began, 1e-6))
        until_due = min(each - step % each for each in self._intervals)
        self._finished += self._latest
        self._latest = max(1, min(in_time, until_due, self._steps - step, self._capacity))
        return self._latest
