"""Holds the states of one run or of several alike, loads their batches, and takes their steps."""

import contextlib
import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.console import if_slow
from jaxdec.errors import ConfigError
from jaxdec.loop import batched, device_data, step_loop
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.step_loop import Metrics, StepLoop
from jaxdec.run import device_memory, execution
from jaxdec.run.train_step import TrainStep
from jaxdec.workdir.state import TrainState
from jaxdec.xla import determinism


class Stepper:
    """Takes the steps of some runs, which are numbered from 0. It writes nothing.

    A call takes one step, or for a small model a `StepLoop` of several. Runs with shared programs
    are stacked under `jax.vmap` if they fit on the device together, and otherwise take turns. On a
    CPU, runs in a loop share the cores.

    Args:
      contexts: Runs at the same step, with the same model structure, loss and topology.
      programs: The jitted functions that simulated runs share, or None if each compiles its own.
      rates: Each run's learning rate, which the shared programs take as an argument.
      copies: The data on the devices, which the steppers of a study share.
      loop: A single run's loop, if that has been compiled already.

    Attributes:
      execution: How the steps execute.
      next_count: Returns the number of steps for a call that begins at a step.
    """

    def __init__(
        self,
        contexts: Sequence[RunContext],
        programs: batched.SharedPrograms | None = None,
        rates: Sequence[float] = (),
        copies: device_data.Copies | None = None,
        loop: StepLoop | None = None,
    ):
        self._runs = [context.run for context in contexts]
        self._program, self._say = self._runs[0].program, contexts[0].log.note
        self._states: Any = [context.state for context in contexts]
        self._loop, self._width, self._called = loop, 0, set[Hashable]()
        self._own: TrainStep | None = None  # The first run's step, unless it uses a shared one.
        if programs and all(batched.can_share_step(run.program) for run in self._runs):
            step_bytes = self._share_steps(programs, rates)
        else:
            step_bytes = self._use_own_steps()
        copies = {} if copies is None else copies
        self._loaders = self._make_loaders(contexts, functools.cache(step_bytes), copies)
        self.next_count = step_loop.StepsPerCall(self._program.settings, self._loop).next_count

    def _use_own_steps(self) -> Callable[[], int]:
        """Gives each run its own step. Returns a function that tells the memory of a call."""
        program, state = self._program, self._states[0]
        steps = [run.program.train_step() for run in self._runs]
        self._own = steps[0]
        self._steps: list[Callable[..., Any]] = list(steps)
        self._others: list[Sequence[Any]] = [step.others(int(state.step)) for step in steps]
        self.execution = self._choose(self._own.lifted, may_loop=len(steps) == 1)
        if self._loop is None and self.execution.steps == "loop":
            self._loop = StepLoop(self._own.lifted, program, self.execution.rounds)
            self._loop.prepare(state, *self._others[0])
        self._states = list(map(self._own.pack, self._states))
        return functools.partial(device_memory.first_step_bytes, program)

    def _share_steps(
        self, programs: batched.SharedPrograms, rates: Sequence[float]
    ) -> Callable[[], int]:
        """Gives all runs one step. Returns a function that tells the memory of a call."""
        runs, program = self._runs, self._program
        is_shared = batched.have_same_frozen(runs)
        frozen = [jax.device_put(x.program.model.frozen) for x in (runs[:1] if is_shared else runs)]
        own = [batched.rate_and_seed(x.settings, rate) for x, rate in zip(runs, rates, strict=True)]
        self._others = [(frozen[i % len(frozen)], x) for i, x in enumerate(jax.device_put(own))]
        is_alone = max(len(runs), programs.width) == 1
        may_loop = is_alone or program.placement.platform == "cpu"
        may_loop &= all(run.data.reads_table for run in runs)
        self.execution = self._choose(programs.step_one, may_loop=may_loop)
        if self.execution.steps == "loop":
            self._loop = programs.loop(self.execution.rounds)
        first = self._states[0], frozen[0], own[0]
        if (
            is_shared
            and not (is_alone or self._loop)
            and all(run.program.batch_shapes == 1 for run in runs)
            # Other generators draw different numbers under `vmap`.
            and jax.random.key_impl(jax.random.key(0)) == "threefry2x32"
            and self.execution.nodes == "vmap"
            and programs.fits(len(runs), *first)
        ):
            self._width = programs.width = max(len(runs), programs.width)
            self._states = batched.stack(self._padded(self._states))
            self._steps = [_bind(programs.step_all, frozen[0], batched.stack(self._padded(own)))]
            return functools.partial(programs.stacked_bytes, len(runs), *first)
        self._steps = [_bind(programs.step_one, *others) for others in self._others]
        arguments = self._states[0], program.abstract_batch(), *self._others[0]
        return functools.partial(programs.step_one.peak_memory, *arguments, phase=self.phase(0))

    def _choose(self, step: Any, *, may_loop: bool) -> execution.Execution:
        arguments = self._states[0], *self._others[0]
        run_data = self._runs[0].data
        return execution.choose(self._program, run_data, step, *arguments, may_loop=may_loop)

    def _make_loaders(
        self,
        contexts: Sequence[RunContext],
        step_bytes: Callable[[], int],
        copies: device_data.Copies,
    ) -> list[step_loop.Loader]:
        """Returns each run's loader. Runs with the same data and seed load each batch once."""

        def make(context: RunContext) -> step_loop.Loader:
            on_device = None if self._loop else device_data.loader(context, step_bytes, copies)
            start, position = int(context.state.step), context.position
            load = on_device or step_loop.loader(context.run.data, start, self._loop, position)
            return functools.lru_cache(1)(load) if len(contexts) > 1 else load

        keys = [
            (id(x.run.task.train), x.run.settings.seed, x.run.settings.skip_batches, x.position)
            for x in contexts
        ]
        loaders = {key: make(x) for key, x in dict(zip(keys, contexts, strict=True)).items()}
        return [loaders[key] for key in keys]

    @property
    def note(self) -> str | None:
        """What the log should say about the compiled step, after the first call."""
        return self._own.note if self._own else None

    def phase(self, step: int) -> Any:
        """Returns which compiled program a call at `step` runs."""
        return 0 if self._loop else self._program.phases[step % len(self._program.phases)]

    def load(self, run: int, step: int, count: int) -> data.Batch:
        """Returns a run's batches for a call. They are on the device if the data is."""
        return self._loaders[run](step, count)

    def load_ahead(self, step: int, count: int) -> None:
        """Prepares a likely call of `load`. Single batches are prefetched anyway."""
        if self._loop and len(self._runs) == 1:  # Several runs keep the cores busy.
            with contextlib.suppress(ConfigError):  # The call itself reports bad data.
                self.load(0, step, count)

    def put(self, batches: data.Batch) -> data.Batch:
        """Moves the result of `load` to where a call needs it."""
        is_placed = self._loop or self._width or _is_on_device(batches)
        return batches if is_placed else self._program.put_batch(batches)

    def __call__(self, batches: Mapping[int, data.Batch], step: int) -> Any:
        """Starts the steps of the runs in `batches`, and returns without waiting for them.

        The states of the other runs mean nothing from then on.
        """
        program, phase = self._program, self.phase(step)
        shapes = [x.shape for x in jax.tree.leaves(batches)] if program.batch_shapes > 1 else []
        if (kind := (phase, *shapes)) in self._called:
            return self._call(batches, phase)
        self._called.add(kind)
        count = 1 if self._loop else program.executables
        with if_slow(self._say, f"compiling step {len(self._called)} of {count}"):
            return self._call(batches, phase)

    def _call(self, batches: Mapping[int, data.Batch], phase: Any) -> Any:
        if self._width:
            # A run that has ended stays in the stack, which is cheaper than compiling another.
            filler = next(iter(batches.values()))
            filled = self._padded([batches.get(i, filler) for i in range(len(self._runs))])
            stack = batched.stack if _is_on_device(filler) else _stack_on_host
            self._states, stacked = self._steps[0](self._states, stack(filled), phase=phase)
            return stacked
        if self._loop:
            calls = [(self._states[i], own, *self._others[i]) for i, own in batches.items()]
            results = self._loop.of_runs(calls)
        else:
            results = [self._steps[i](self._states[i], x, phase=phase) for i, x in batches.items()]
        metrics = {}
        for i, result in zip(batches, results, strict=True):
            self._states[i], metrics[i] = result
        return metrics

    def metrics(self, result: Any) -> Mapping[int, Metrics]:
        """Returns each run's metrics from the result of a call."""
        if self._program.placement.mesh is None:  # This copies all arrays at once.
            result = jax.device_get(result)
        if not self._width:
            return result
        return {i: {name: x[i] for name, x in result.items()} for i in range(len(self._runs))}

    def state(self, run: int) -> TrainState:
        """Returns a run's current state. Its next step may delete these arrays by donation."""
        if self._width:
            return _select(self._states, run)
        return self._own.unpack(self._states[run]) if self._own else self._states[run]

    def _padded(self, values: Sequence[Any]) -> list[Any]:
        return [*values, *[values[-1]] * (self._width - len(values))]


def _bind(step: Callable[..., Any], frozen: PyTree, own: PyTree) -> Callable[..., Any]:
    """Binds a step of `SharedPrograms` to the frozen parameters, and the rate and seed in `own`."""
    return lambda state, batch, *, phase: step(state, batch, frozen, own, phase=phase)


def _is_on_device(batch: data.Batch) -> bool:
    return isinstance(jax.tree.leaves(batch)[0], jax.Array)


def _stack_on_host(batches: Sequence[data.Batch]) -> data.Batch:
    return jax.tree.map(lambda *leaves: np.stack(leaves), *batches)


@determinism.jit
def _select(tree: PyTree, index: int) -> PyTree:
    return jax.tree.map(lambda x: x[index], tree)
