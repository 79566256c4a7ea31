"""Takes several steps of a small model in one call, because a call takes longer than its step."""

import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec.config.settings import Settings
from jaxdec.loop.data_order import DataOrder, DataPosition
from jaxdec.loop.reporter import intervals
from jaxdec.run import device_memory, execution
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.workdir.state import TrainState
from jaxdec.xla import footprint
from jaxdec.xla.dispatch import PhasedJit
from jaxdec.xla.per_node import SimulatedFunction
from jaxdec.xla.small_programs import SmallProgram

# The most that the batches of one call hold, and the time that it should take at most.
CALL_BYTES = 2**23
CALL_SECONDS = 0.25

Metrics = dict[str, jax.Array]
Loader = Callable[[int, int], data.Batch]


def check_memory(program: Program, run_data: RunData) -> "StepLoop | None":
    """Compiles what will train a run, and returns its loop if it has one.

    Raises:
      ConfigError: A program does not fit on the device.
    """
    step, state = program.train_step(), program.abstract_state()
    others = step.abstract_others()
    chosen = execution.choose(program, run_data, step.lifted, state, *others)
    if chosen.steps != "loop":
        size = device_memory.largest_step_bytes(program, program.phases[: program.settings.steps])
        device_memory.check(program, size=size)
        return None
    loop = StepLoop(step.lifted, program, chosen.rounds)
    with device_memory.report_compilation():
        size = loop.peak_memory(state, *others)
    device_memory.check(program, size=size)
    return loop


def loader(
    run_data: RunData, start: int, loop: "StepLoop | None", position: DataPosition | None = None
) -> Loader:
    """Returns a function that loads the batches of a call, given its first step and their number.

    The calls must follow each other from step `start` on. Without a loop, each takes one step.
    With a loop, it keeps the latest batches, so that they can be asked for ahead of time.
    `position` says how much of the data the steps before `start` have used.
    """
    order = DataOrder(run_data, start, position)
    if loop:
        return functools.lru_cache(1)(order.of_steps)
    batches = order.batches()
    return lambda step, count: next(batches)


class StepLoop:
    """A jitted loop over a run's training step.

    The number of steps is an argument, so the same code computes a step wherever a call begins.

    Args:
      step: The step of all nodes, `(state, batch, *others, phase=) -> (state, metrics)`.
      program: The run's program.
      rounds: See `Execution`.

    Attributes:
      capacity: The most steps in one call.
    """

    def __init__(self, step: PhasedJit, program: Program, rounds: str):
        assert isinstance(step, SimulatedFunction)
        settings = program.settings
        fitting = CALL_BYTES // max(1, tree_bytes(program.abstract_batch()))
        # XLA would compile a different body for a loop of one step.
        self.capacity = max(2, min(fitting, *intervals(settings)))
        self._nodes = settings.nodes
        self._batch = program.abstract_batch()
        distinct, branches = np.unique(program.phases, return_inverse=True)

        def any_step(*like: Any) -> Callable[..., tuple[TrainState, Metrics]]:
            if rounds == "static":
                return functools.partial(step, phase=program.phases[0])
            if rounds == "switch_gossip":  # All but gossip is traced and compiled once.
                return functools.partial(step, phase=program.phases)
            switch, indices = step.switch(distinct.tolist(), *like), jnp.asarray(branches)
            return lambda state, *rest: switch(indices[state.step % len(indices)], state, *rest)

        def train_steps(
            state: TrainState, batches: data.Batch, count: int, *others: Any
        ) -> tuple[TrainState, Metrics]:
            chosen = any_step(state, jax.tree.map(lambda x: x[0], batches), *others)

            def take_step(state: TrainState, i: Any) -> tuple[TrainState, Metrics]:
                return chosen(state, jax.tree.map(lambda x: x[i], batches), *others)

            def body(i: jax.Array, carry: tuple[TrainState, Metrics]) -> Any:
                state, metrics = take_step(carry[0], i)
                put = functools.partial(lax.dynamic_update_index_in_dim, index=i, axis=0)
                return state, jax.tree.map(put, carry[1], metrics)

            shapes = jax.eval_shape(take_step, state, 0)[1]
            metrics = jax.tree.map(lambda x: jnp.zeros((self.capacity, *x.shape), x.dtype), shapes)
            return lax.fori_loop(0, count, body, (state, metrics))

        placement = program.placement
        self._train_steps = SmallProgram(
            train_steps, placement.platform, placement.compiler_options
        )

    def prepare(self, state: TrainState, *others: Any) -> None:
        """Starts to compile the loop for such arguments, without waiting for that."""
        batch = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), self._batch)
        self._train_steps.prepare(*self._arguments(state, batch, *others))

    def peak_memory(self, state: TrainState, *others: Any) -> int:
        """Returns the bytes on the device during a call, which reuses what this compiles."""
        batch = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), self._batch)
        compiled = self._train_steps.compiled(*self._arguments(state, batch, *others))
        return footprint.peak(footprint.buffers(compiled))

    def of_runs(self, calls: Sequence[tuple[Any, ...]]) -> list[tuple[TrainState, Metrics]]:
        """Takes one step per batch, and returns each run's new state and metrics [capacity, nodes].

        Each of `calls` holds a run's state, the batches of consecutive steps as [steps × nodes,
        examples, ...], and the further arguments of the step. On a CPU, the runs share the cores.
        """
        if len(calls) == 1:  # Handing a small model's call to a thread takes a quarter of its time.
            return [self._train_steps(*self._arguments(*calls[0]))]
        started = [self._train_steps.start_on_next_core(*self._arguments(*each)) for each in calls]
        return [results() for results in started]

    def _arguments(self, state: TrainState, batches: data.Batch, *others: Any) -> tuple[Any, ...]:
        count = len(jax.tree.leaves(batches)[0]) // self._nodes
        return state, jax.tree.map(self._padded, batches), np.int32(count), *others

    def _padded(self, x: np.ndarray) -> np.ndarray:
        x = x.reshape(len(x) // self._nodes, self._nodes, *x.shape[1:])
        if len(x) == self.capacity:
            return x
        padded = np.zeros((self.capacity, *x.shape[1:]), x.dtype)
        padded[: len(x)] = x
        return padded


class StepsPerCall:
    """Chooses how many steps each call takes.

    A call ends where the run logs, evaluates or saves. It also ends after about `CALL_SECONDS`, so
    that Ctrl-C and SIGTERM act promptly.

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
        self._intervals = intervals(settings)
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
