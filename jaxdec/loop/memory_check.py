"""Compiles a run's step before it trains, and makes its nodes take turns if they do not fit."""

import dataclasses
import math
from collections.abc import Callable

import jax

from jaxdec._arrays import tree_bytes
from jaxdec.errors import DeviceMemoryError
from jaxdec.loop.step_loop import StepLoop
from jaxdec.run import device_memory, execution
from jaxdec.run.run import Run
from jaxdec.xla.simulation.per_node import SimulatedFunction

_STATE_COPIES = 3  # A step may hold this many, however few nodes it computes at once.


def check(
    run: Run, group: int | None = None, meanwhile: Callable[[], None] | None = None
) -> tuple[Run, StepLoop | None]:
    """Returns a version of a run that fits on its devices, and its compiled loop if it has one.

    Args:
      run: A run on devices that have a `device_memory.limit`.
      group: The nodes that it has computed at once so far, if it continues and those were not all.
      meanwhile: Is called while the step compiles, if it computes all nodes at once on one device.

    Raises:
      DeviceMemoryError: A step does not fit, however few nodes are computed at once.
    """
    limit, sizes = device_memory.limit() or math.inf, _group_sizes(run)
    state_bytes = tree_bytes(run.program.abstract_state()) * sizes[0] // run.settings.nodes
    if state_bytes > limit:
        sizes = sizes[:1]
    elif group in sizes:
        sizes = sizes[sizes.index(group) :]
    activation_bytes_per_node = 0.0  # A lower bound, from the latest group that did not fit.
    for size in sizes:
        is_last = size == sizes[-1]
        if not is_last and state_bytes + size * activation_bytes_per_node > limit:
            continue
        try:
            grouped = _in_groups(run, size)
            needed, loop = _compile(grouped, meanwhile if grouped is run else None)
        except DeviceMemoryError:  # The compiler itself has run out.
            if is_last:
                raise
            continue
        if needed <= limit:
            break
        activation_bytes = needed - _STATE_COPIES * state_bytes
        activation_bytes_per_node = activation_bytes / size
    device_memory.check(grouped.program, size=needed)
    return grouped, loop


def _group_sizes(run: Run) -> list[int]:
    """Returns how many nodes a device may compute at once, in descending order."""
    program, nodes = run.program, run.program.placement.nodes_per_device
    may_take_turns = program.placement.vmapped is None and jax.process_count() == 1
    may_take_turns &= "node_by_node" not in run.settings.disable_passes
    if not may_take_turns or program.objective.spans_nodes:
        return [nodes]
    return [size for size in range(nodes, 0, -1) if nodes % size == 0]


def _in_groups(run: Run, size: int) -> Run:
    if size == run.program.placement.nodes_per_device:
        return run
    return run.with_program(placement=dataclasses.replace(run.program.placement, group=size))


def _compile(run: Run, meanwhile: Callable[[], None] | None) -> tuple[int, StepLoop | None]:
    """Returns the bytes of a call, and the run's loop if it has one."""
    program = run.program
    step, state = program.train_step(), program.abstract_state()
    others, phases = step.abstract_others(), program.phases[: program.settings.steps]
    chosen = execution.choose(program, run.data, step.lifted, state, *others)
    with device_memory.explaining_step(program):
        if chosen.steps == "loop":
            loop = StepLoop(step.lifted, program, chosen.rounds)
            batches = loop.abstract(program.abstract_batch())
            if meanwhile:
                loop.prepare(state, batches, *others)
                meanwhile()
            with device_memory.report_compilation():
                return loop.peak_memory(state, batches, *others), loop
        if meanwhile and chosen.nodes == "vmap" and jax.process_count() == 1:
            assert isinstance(step.lifted, SimulatedFunction)
            batch = program.step_batch(program.batch_shapes - 1)
            for phase in sorted(set(phases)):
                step.lifted.prepare(state, batch, *others, phase=phase)
            meanwhile()
        return device_memory.largest_step_bytes(program, phases), None
