"""The ways in which a `Stepper` calls the compiled steps of its runs. It chooses one at the start.

Each has an `init`, which gives the states the form that its `step` takes, and an `unpack`, which
returns one run's state.
"""

import abc
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.loop import batched
from jaxdec.loop.step_loop import Metrics, StepLoop
from jaxdec.run import device_memory
from jaxdec.run.program import Program
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import determinism

Batches = Mapping[int, data.Batch]  # By the number of the run.


class Calls(abc.ABC):
    """Takes steps of some runs. By default, the runs take turns, and a call takes one step.

    Attributes:
      loop: The loop, if a call takes several steps.
      width: The size of the stack, or 0 if the runs take turns.
    """

    loop: StepLoop | None = None
    width = 0

    def __init__(self, programs: Sequence[Program]):
        self._programs, self._program = programs, programs[0]

    def init(self, states: Sequence[TrainState]) -> list[Any]:
        """Returns the first argument of `step`."""
        return list(states)

    @abc.abstractmethod
    def step(self, states: list[Any], batches: Batches, step: int, count: int) -> Any:
        """Starts `count` steps, replaces the entries of `states`, and returns the metrics."""

    def unpack(self, states: list[Any], run: int) -> TrainState:
        """Returns a run's state."""
        return states[run]

    def unpack_metrics(self, metrics: Any) -> Mapping[int, Metrics]:
        """Returns each run's part of the result of `step`."""
        return metrics

    def put(self, batches: data.Batch) -> data.Batch:
        """Moves a run's batches to where `step` needs them."""
        return batches if _is_on_device(batches) else self._program.put_batch(batches)

    def phase(self, step: int) -> int:
        """Returns which compiled program a call at `step` runs."""
        return self._program.phases[step % len(self._program.phases)]

    @abc.abstractmethod
    def peak_memory(self) -> int:
        """Returns the bytes that a call takes on each device."""

    @property
    def note(self) -> str | None:
        """What the log should say about the compiled step, after the first call."""
        return None


class OwnSteps(Calls):
    """Calls the step that each run has compiled for itself."""

    def __init__(self, programs: Sequence[Program]):
        super().__init__(programs)
        self.steps = [program.train_step() for program in programs]

    def init(self, states: Sequence[TrainState]) -> list[Any]:
        return list(map(self.steps[0].pack, states))

    def step(self, states: list[Any], batches: Batches, step: int, count: int) -> Any:
        metrics = {}
        for i, batch in batches.items():
            states[i], metrics[i] = self.steps[i](states[i], batch, phase=self.phase(step))
        return metrics

    def unpack(self, states: list[Any], run: int) -> TrainState:
        return self.steps[0].unpack(states[run])

    def peak_memory(self) -> int:
        return device_memory.first_step_bytes(self._program)

    @property
    def note(self) -> str | None:
        return self.steps[0].note


class SharedStep(Calls):
    """Calls one step for all runs, and starts to compile it.

    Args:
      programs: The runs' programs.
      jitted: A step of `SharedPrograms`.
      state: A state that it takes, or its shapes.
      batch: The shapes of a batch.
      others: Each run's arguments after the batch, without its round.
    """

    def __init__(
        self,
        programs: Sequence[Program],
        jitted: Any,
        state: TrainState,
        batch: data.Batch,
        others: Sequence[Sequence[PyTree]],
    ):
        super().__init__(programs)
        self._jitted, self._others = jitted, others
        self._example = state, batch, *others[0], *self._program.round_arguments(0)
        self._phases = dict.fromkeys(self._program.phases[: self._program.settings.steps])
        if self._program.placement.platform != "cpu":  # There, compiling would only take its cores.
            for phase in self._phases:
                jitted.prepare(*self._example, phase=phase)

    def step(self, states: list[Any], batches: Batches, step: int, count: int) -> Any:
        metrics = {}
        for i, batch in batches.items():
            others = *self._others[i], *self._programs[i].round_arguments(step)
            states[i], metrics[i] = self._jitted(states[i], batch, *others, phase=self.phase(step))
        return metrics

    def peak_memory(self) -> int:
        return max(self._jitted.peak_memory(*self._example, phase=x) for x in self._phases)


class Loop(Calls):
    """Takes several steps of a run in each call. The arguments are like those of `SharedStep`."""

    loop: StepLoop

    def __init__(
        self,
        programs: Sequence[Program],
        loop: StepLoop,
        state: TrainState,
        batches: data.Batch,
        others: Sequence[Sequence[PyTree]],
    ):
        super().__init__(programs)
        self.loop, self._others = loop, others
        self._example: Any = state, batches, *others[0], *self._program.round_arguments(0)

    def prepare(self) -> None:
        """Starts to compile the loop."""
        self.loop.prepare(*self._example)

    def step(self, states: list[Any], batches: Batches, step: int, count: int) -> Any:
        calls, metrics = [], {}
        for i, own in batches.items():
            rounds = self.loop.rounds(self._programs[i], step, count)
            calls.append((states[i], own, *self._others[i], *rounds))
        for i, result in zip(batches, self.loop.of_runs(calls, count), strict=True):
            states[i], metrics[i] = result
        return metrics

    def put(self, batches: data.Batch) -> data.Batch:
        return jax.tree.map(self.loop.padded, batches)

    def phase(self, step: int) -> int:
        return 0

    def peak_memory(self) -> int:
        return self.loop.peak_memory(*self._example)


class Stack(Calls):
    """Steps all runs under one `jax.vmap`.

    Args:
      programs: The runs' programs.
      inner: Calls the stack as if it were one run.
      width: The size of the stack. The last run fills it up.
    """

    def __init__(self, programs: Sequence[Program], inner: Calls, width: int):
        super().__init__(programs)
        self._inner, self.loop, self.width = inner, inner.loop, width

    def init(self, states: Sequence[TrainState]) -> list[Any]:
        return [batched.stack(filled(states, self.width))]

    def step(self, states: list[Any], batches: Batches, step: int, count: int) -> Any:
        # A run that has ended stays in the stack, which is cheaper than compiling another.
        filler = next(iter(batches.values()))
        each = filled([batches.get(i, filler) for i in range(len(self._programs))], self.width)
        stack = batched.stack if _is_on_device(filler) else _stack_on_host
        return self._inner.step(states, {0: stack(each)}, step, count)[0]

    def unpack(self, states: list[Any], run: int) -> TrainState:
        return _select(states[0], run)

    def unpack_metrics(self, metrics: Any) -> Mapping[int, Metrics]:
        return {i: {name: x[i] for name, x in metrics.items()} for i in range(len(self._programs))}

    def put(self, batches: data.Batch) -> data.Batch:
        return self._inner.put(batches) if self.loop else batches

    def phase(self, step: int) -> int:
        return self._inner.phase(step)

    def peak_memory(self) -> int:
        return self._inner.peak_memory()


def filled(values: Sequence[Any], width: int) -> list[Any]:
    """Repeats the last of `values` until there are `width`."""
    return [*values, *[values[-1]] * (width - len(values))]


def _is_on_device(batch: data.Batch) -> bool:
    return isinstance(jax.tree.leaves(batch)[0], jax.Array)


def _stack_on_host(batches: Sequence[data.Batch]) -> data.Batch:
    return jax.tree.map(lambda *leaves: np.stack(leaves), *batches)


@determinism.jit
def _select(tree: PyTree, index: int) -> PyTree:
    return jax.tree.map(lambda x: x[index], tree)
