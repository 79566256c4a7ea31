"""Holds the states of one run or of several alike, loads their batches, and takes their steps."""

import contextlib
import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import jax

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec.console import if_slow
from jaxdec.errors import ConfigError
from jaxdec.loop import batched, calls, step_loop
from jaxdec.loop.device_data import DeviceData
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.step_loop import Metrics, StepLoop
from jaxdec.run import device_memory, execution
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.run import Run
from jaxdec.workdir.state import TrainState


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
        self._contexts, self._say = contexts, contexts[0].log.note
        self._set_runs([context.run for context in contexts], [x.state for x in contexts])
        can_share = all(batched.can_share_step(run.program) for run in self._runs)
        self._shared = programs if can_share else None
        if self._shared:
            self._calls = self._shared_calls(self._shared, rates)
        else:
            self._calls = self._own_calls(loop, may_loop=len(contexts) == 1)

    def _set_runs(self, runs: Sequence[Run], states: list[Any]) -> None:
        self._runs, self._states, self._called = runs, states, set[Hashable]()
        self._programs, self._program = [run.program for run in runs], runs[0].program

    def _own_calls(self, loop: StepLoop | None, *, may_loop: bool) -> calls.Calls:
        own, program = calls.OwnSteps(self._programs), self._program
        step, state = own.steps[0], self._states[0]
        self.execution = self._choose(step.lifted, step.others(int(state.step)), may_loop=may_loop)
        if loop is None and self.execution.steps != "loop":
            return own
        used = loop or StepLoop(step.lifted, program, self.execution.rounds)
        batches = used.abstract(program.abstract_batch())
        looped = calls.Loop([program], used, state, batches, [[step.placed_frozen]])
        if loop is None:
            looped.prepare()
        return looped

    def _shared_calls(self, shared: batched.SharedPrograms, rates: Sequence[float]) -> calls.Calls:
        runs, is_shared = self._runs, batched.have_same_frozen(self._runs)
        frozen = [jax.device_put(x.program.model.frozen) for x in (runs[:1] if is_shared else runs)]
        own = [shared.own_argument(x.settings, rate) for x, rate in zip(runs, rates, strict=True)]
        self._others = [(frozen[i % len(frozen)], x) for i, x in enumerate(jax.device_put(own))]
        kinds = {"table" if x.data.reads_table else x.data.resident is None for x in runs}
        may_loop = len(kinds) == 1  # The first run decides for all.
        others = *self._others[0], *self._program.round_arguments(0)
        self.execution = self._choose(shared.step_one, others, may_loop=may_loop)
        width = max(len(runs), shared.width)
        can_stack = is_shared and width > 1 and batched.can_stack(runs, self.execution)
        return self._calls_of_width(shared, width if can_stack else 0)

    def _calls_of_width(self, shared: batched.SharedPrograms, width: int) -> calls.Calls:
        """Starts to compile for a stack of `width` runs, or with 0 for runs that take turns."""
        state, batch, others = self._states[0], self._program.abstract_batch(), self._others
        loop = None
        if self.execution.steps == "loop":
            loop = shared.loop(self.execution.rounds, is_stacked=width > 0)
            batch = loop.abstract(batch)
        if width:
            state, batch = jax.eval_shape(batched.stack, [(state, batch)] * width)
            others = [(others[0][0], batched.stack(calls.filled([x for _, x in others], width)))]
        chosen: calls.Calls
        if loop:
            chosen = calls.Loop(self._programs, loop, state, batch, others)
            chosen.prepare()
        else:
            step = shared.step_all if width else shared.step_one
            chosen = calls.SharedStep(self._programs, step, state, batch, others)
        return calls.Stack(self._programs, chosen, width) if width else chosen

    def _choose(self, step: Any, others: Sequence[Any], *, may_loop: bool) -> execution.Execution:
        arguments: Any = self._runs[0].data, step, self._states[0], *others
        return execution.choose(self._program, *arguments, may_loop=may_loop)

    def start(self, on_device: DeviceData, evaluations: Sequence[Evaluation]) -> None:
        """Puts the states and the data where the calls and the runs' `evaluations` need them."""
        call_bytes = functools.cache(self._calls.peak_memory)
        if self._shared and self._calls.width:
            limit = device_memory.limit()
            if limit and call_bytes() + tree_bytes(self._states) > limit:  # Runs keep their first.
                self._calls = self._calls_of_width(self._shared, 0)
                call_bytes = functools.cache(self._calls.peak_memory)
            else:
                self._shared.width = self._calls.width
        self._loaders = self._make_loaders(on_device, call_bytes)
        for run, evaluation in zip(self._runs, evaluations, strict=True):
            on_device.move_tests(run, evaluation, call_bytes)
        self._states = self._calls.init(self._states)
        settings = self._program.settings
        self.next_count = step_loop.StepsPerCall(settings, self._calls.loop).next_count

    def replace_runs(self, runs: Sequence[Run]) -> None:
        """Takes the further steps with other versions of the runs. Their batches stay the same."""
        self._set_runs(runs, [self.state(i) for i in range(len(runs))])
        self._calls = self._own_calls(None, may_loop=False)
        self._states = self._calls.init(self._states)

    def _make_loaders(
        self, on_device: DeviceData, call_bytes: Callable[[], int]
    ) -> list[step_loop.Loader]:
        """Returns each run's loader. Runs with the same data and seed load each batch once."""
        contexts = self._contexts

        def make(context: RunContext) -> step_loop.Loader:
            run, start = context.run, int(context.state.step)
            take = on_device.train(run, call_bytes)
            load = step_loop.loader(run.data, start, self._calls.loop, context.position, take)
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
        return self._calls.note

    def phase(self, step: int) -> int:
        """Returns which compiled program a call at `step` runs."""
        return self._calls.phase(step)

    def load(self, run: int, step: int, count: int) -> data.Batch:
        """Returns a run's batches for a call. They are on the device if the data is."""
        return self._loaders[run](step, count)

    def load_ahead(self, step: int, count: int) -> None:
        """Prepares a likely call of `load`. Single batches are prefetched anyway."""
        if self._calls.loop and len(self._runs) == 1:  # Several runs keep the cores busy.
            with contextlib.suppress(ConfigError):  # The call itself reports bad data.
                self.load(0, step, count)

    def put(self, batches: Mapping[int, data.Batch]) -> dict[int, data.Batch]:
        """Moves each run's result of `load` to where a call needs it. Runs may share theirs."""
        distinct = {id(own): own for own in batches.values()}
        moved = {key: self._calls.put(own) for key, own in distinct.items()}
        return {run: moved[id(own)] for run, own in batches.items()}

    def __call__(self, batches: Mapping[int, data.Batch], step: int, count: int) -> Any:
        """Starts `count` steps of the runs in `batches`, and returns without waiting for them.

        The states of the other runs mean nothing from then on.
        """
        program, phase = self._program, self.phase(step)
        shapes = [x.shape for x in jax.tree.leaves(batches)] if program.batch_shapes > 1 else []
        if (kind := (phase, *shapes)) in self._called:
            return self._calls.step(self._states, batches, step, count)
        self._called.add(kind)
        total = 1 if self._calls.loop else program.executables
        with if_slow(self._say, f"compiling step {len(self._called)} of {total}"):
            return self._calls.step(self._states, batches, step, count)

    def metrics(self, result: Any) -> Mapping[int, Metrics]:
        """Returns each run's metrics from the result of a call."""
        if self._program.placement.mesh is None:  # This copies all arrays at once.
            result = jax.device_get(result)
        return self._calls.unpack_metrics(result)

    def state(self, run: int) -> TrainState:
        """Returns a run's current state. Its next step may delete these arrays by donation."""
        return self._calls.unpack(self._states, run)
