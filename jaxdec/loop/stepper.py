"""Holds the states of one run or of several alike, loads their batches, and takes their steps."""

import contextlib
import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.console import if_slow
from jaxdec.errors import ConfigError
from jaxdec.loop import batched, step_loop
from jaxdec.loop.device_data import DeviceData
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.step_loop import Metrics, StepLoop
from jaxdec.run import device_memory, execution
from jaxdec.run.compiled_step import TrainStep
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import determinism


class Stepper:
    """Takes the steps of some runs, which are numbered from 0. It writes nothing.

    A call takes one step, or for a small model a `StepLoop` of several. Runs with shared programs
    are stacked under `jax.vmap` if they fit on the device together, and otherwise take turns. On a
    CPU, runs in a loop share the cores instead.

    A new stepper begins to compile, so that others can train meanwhile. `start` waits for that.

    Args:
      contexts: Runs at the same step, with the same model structure, loss and topology.
      programs: The jitted functions that simulated runs share, or None if each compiles its own.
      rates: Each run's learning rate, which the shared programs take as an argument.
      loop: A single run's loop, if that has been compiled already.

    Attributes:
      execution: How the steps execute.
      next_count: Returns the number of steps for a call that begins at a step, after `start`.
    """

    def __init__(
        self,
        contexts: Sequence[RunContext],
        programs: batched.SharedPrograms | None = None,
        rates: Sequence[float] = (),
        loop: StepLoop | None = None,
    ):
        self._contexts, self._runs = contexts, [context.run for context in contexts]
        self._program, self._say = self._runs[0].program, contexts[0].log.note
        self._states: Any = [context.state for context in contexts]
        self._loop, self._called = loop, set[Hashable]()
        self._width = 0  # The size of the stack, or 0 if the runs take turns.
        self._own: TrainStep | None = None  # The first run's step, unless it uses a shared one.
        can_share = all(batched.can_share_step(run.program) for run in self._runs)
        self._shared = programs if can_share else None
        if self._shared:
            self._share_steps(self._shared, rates)
        else:
            self._use_own_steps()

    def _use_own_steps(self) -> None:
        program, state = self._program, self._states[0]
        steps = [run.program.train_step() for run in self._runs]
        self._own = steps[0]
        self._steps: list[Callable[..., Any]] = list(steps)
        self._others: list[Sequence[Any]] = [step.others(int(state.step)) for step in steps]
        self.execution = self._choose(self._own.lifted, may_loop=len(steps) == 1)
        if self._loop is None and self.execution.steps == "loop":
            self._loop = StepLoop(self._own.lifted, program, self.execution.rounds)
            self._loop.prepare(*self._example())
        self._states = list(map(self._own.pack, self._states))

    def _share_steps(self, programs: batched.SharedPrograms, rates: Sequence[float]) -> None:
        runs, is_shared = self._runs, batched.have_same_frozen(self._runs)
        frozen = [jax.device_put(x.program.model.frozen) for x in (runs[:1] if is_shared else runs)]
        own = [batched.rate_and_seed(x.settings, rate) for x, rate in zip(runs, rates, strict=True)]
        self._others = [(frozen[i % len(frozen)], x) for i, x in enumerate(jax.device_put(own))]
        kinds = {"table" if x.data.reads_table else x.data.resident is None for x in runs}
        may_loop = len(kinds) == 1  # The first run decides for all.
        self.execution = self._choose(programs.step_one, may_loop=may_loop)
        width = max(len(runs), programs.width)
        can_stack = is_shared and width > 1 and batched.can_stack(runs, self.execution)
        self._use_shared(programs, width if can_stack else 0)

    def _use_shared(self, programs: batched.SharedPrograms, width: int) -> None:
        """Selects the programs for a stack of `width` runs, and starts to compile them."""
        self._width, program = width, self._program
        step = programs.step_all if width else programs.step_one
        self._steps = [_bind(step, *others) for others in self._others]
        if self.execution.steps == "loop":
            self._loop = programs.loop(self.execution.rounds, is_stacked=width > 0)
            self._loop.prepare(*self._example())
        elif program.placement.platform != "cpu":  # There, compiling would only take its cores.
            for phase in self._phases:
                step.prepare(*self._example(), phase=phase)

    def _choose(self, step: Any, *, may_loop: bool) -> execution.Execution:
        arguments = self._states[0], *self._others[0]
        run_data = self._runs[0].data
        return execution.choose(self._program, run_data, step, *arguments, may_loop=may_loop)

    def _example(self) -> tuple[Any, ...]:
        """Returns arguments like those of a call, before the states are stacked."""
        batch, state, others = self._program.abstract_batch(), self._states[0], self._others[0]
        batch = self._loop.abstract(batch) if self._loop else batch
        if not self._width:
            return state, batch, *others
        frozen, own = others
        states, batches, owns = jax.eval_shape(batched.stack, [(state, batch, own)] * self._width)
        return states, batches, frozen, owns

    @property
    def _phases(self) -> list[int]:
        return list(dict.fromkeys(self._program.phases[: self._program.settings.steps]))

    def _call_bytes(self) -> int:
        """Returns the memory that a call takes on each device."""
        if self._loop:
            return self._loop.peak_memory(*self._example())
        if not self._shared:
            return device_memory.first_step_bytes(self._program)
        step = self._shared.step_all if self._width else self._shared.step_one
        return max(step.peak_memory(*self._example(), phase=phase) for phase in self._phases)

    def start(self, on_device: DeviceData, evaluations: Sequence[Evaluation]) -> None:
        """Puts the states and the data where the calls and the runs' `evaluations` need them."""
        call_bytes = functools.cache(self._call_bytes)
        limit = device_memory.limit() if self._width else None
        # The runs keep their initial states.
        if self._shared and limit and call_bytes() + tree_bytes(self._states) > limit:
            self._use_shared(self._shared, 0)
            call_bytes.cache_clear()
        self._loaders = self._make_loaders(on_device, call_bytes)
        for run, evaluation in zip(self._runs, evaluations, strict=True):
            on_device.move_tests(run, evaluation, call_bytes)
        if self._shared and self._width:
            self._shared.width, (frozen, _) = self._width, self._others[0]
            self._states = batched.stack(self._padded(self._states))
            self._others = [(frozen, batched.stack(self._padded([x for _, x in self._others])))]
            self._steps = [_bind(self._shared.step_all, *self._others[0])]
        self.next_count = step_loop.StepsPerCall(self._program.settings, self._loop).next_count

    def _make_loaders(
        self, on_device: DeviceData, call_bytes: Callable[[], int]
    ) -> list[step_loop.Loader]:
        """Returns each run's loader. Runs with the same data and seed load each batch once."""
        contexts = self._contexts

        def make(context: RunContext) -> step_loop.Loader:
            run, start = context.run, int(context.state.step)
            take = on_device.train(run, call_bytes)
            load = step_loop.loader(run.data, start, self._loop, context.position, take)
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
        if self._loop:
            return jax.tree.map(self._loop.padded, batches)
        is_placed = self._width or _is_on_device(batches)
        return batches if is_placed else self._program.put_batch(batches)

    def __call__(self, batches: Mapping[int, data.Batch], step: int, count: int) -> Any:
        """Starts `count` steps of the runs in `batches`, and returns without waiting for them.

        The states of the other runs mean nothing from then on.
        """
        program, phase = self._program, self.phase(step)
        shapes = [x.shape for x in jax.tree.leaves(batches)] if program.batch_shapes > 1 else []
        if (kind := (phase, *shapes)) in self._called:
            return self._call(batches, phase, count)
        self._called.add(kind)
        total = 1 if self._loop else program.executables
        with if_slow(self._say, f"compiling step {len(self._called)} of {total}"):
            return self._call(batches, phase, count)

    def _call(self, batches: Mapping[int, data.Batch], phase: Any, count: int) -> Any:
        states = self._states
        if self._width:  # The stack is like one run.
            # A run that has ended stays in it, which is cheaper than compiling another.
            filler = next(iter(batches.values()))
            filled = self._padded([batches.get(i, filler) for i in range(len(self._runs))])
            stack = batched.stack if _is_on_device(filler) else _stack_on_host
            states, batches = [states], {0: stack(filled)}
        if self._loop:
            calls = [(states[i], own, *self._others[i]) for i, own in batches.items()]
            results = self._loop.of_runs(calls, count)
        else:
            results = [self._steps[i](states[i], x, phase=phase) for i, x in batches.items()]
        if self._width:
            self._states, stacked = results[0]
            return stacked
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
