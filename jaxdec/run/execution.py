"""Chooses how the steps of a run execute. docs/design.md has a table of the choices."""

import dataclasses
from typing import Any, Literal

import jax
import numpy as np

from jaxdec._arrays import tree_bytes
from jaxdec.run.program import Program, weight_bytes
from jaxdec.run.run_data import RunData
from jaxdec.xla.calls.dispatch import PhasedJit
from jaxdec.xla.simulation.per_node import SimulatedFunction
from jaxdec.xla.tracing.jaxprs import has_convolution, work_of

MIN_LOOP_STEPS = 8  # If fewer batches fit into a call, the cost of a call no longer matters.
# The most weights of all nodes that an event buffer, or a study on a CPU, holds several times.
MAX_COPIED_BYTES = 2**28
# On a CPU, a convolution takes up to ten times as long in a loop. Buffering pays if a gradient
# has fewer FLOPs than this, and the run has enough gradients to repay compiling it.
MAX_BUFFERED_FLOPS, MIN_BUFFERED_GRADIENTS = 4e6, 900


@dataclasses.dataclass(frozen=True)
class Execution:
    """How the steps of a run execute.

    Attributes:
      nodes: How the code of one node is mapped over all nodes.
      steps: Whether a call takes one step, a loop of steps, or a buffer of asynchronous
        events, which workdirs store as "tape".
      rounds: How a step selects its mixing matrix.
    """

    nodes: Literal["shard_map", "vmap", "node_by_node"]
    steps: Literal["single", "loop", "tape"]
    rounds: Literal["static", "switch_gossip", "switch_step", "data"]


def input_bytes(program: Program) -> int:
    """Returns the size of what a loop needs for each step: the batch, and any round as data."""
    return tree_bytes((program.abstract_batch(), program.round_arguments(0)))


def has_small_batches(program: Program) -> bool:
    """Returns whether it pays to merge the calls for several batches into one."""
    return MIN_LOOP_STEPS * input_bytes(program) <= program.small_bytes


def choose_for_workers(is_buffered: bool) -> Execution:
    """Returns the record for asynchronous workers on the virtual clock."""
    return Execution("node_by_node", "tape" if is_buffered else "single", "data")


def choose(
    program: Program,
    run_data: RunData,
    step: PhasedJit | jax.stages.Wrapped,
    state: Any,
    *others: Any,
    may_loop: bool = True,
) -> Execution:
    """Returns how a run executes. A resumed run gets the same answer, and so the same bits.

    Args:
      program: The run's program.
      run_data: Its data.
      step: The step of all nodes, `(state, batch, *others, phase=)`. For asynchronous workers on
        the virtual clock, it is the jitted update of one, `(state, batch, *others)`.
      state: The step's first argument, or its shapes.
      *others: The arguments after the batch, or their shapes.
      may_loop: False if the caller can take only single steps.
    """
    settings, is_cpu = program.settings, program.placement.platform == "cpu"
    is_in_memory = run_data.reads_table or run_data.resident is not None
    may_loop &= is_in_memory and "step_loop" not in settings.disable_passes
    if not isinstance(step, PhasedJit):
        fits = weight_bytes(program.model, settings.nodes) <= MAX_COPIED_BYTES
        buffers = may_loop and fits and settings.mesh.data == 1
        if buffers and is_cpu:
            equations = step.trace(state, program.batches[0], *others).jaxpr.eqns
            is_long = settings.steps * settings.nodes >= MIN_BUFFERED_GRADIENTS
            is_light = sum(map(work_of, equations)) < MAX_BUFFERED_FLOPS
            buffers = (is_long and is_light) or not has_convolution(equations)
        return choose_for_workers(buffers)
    rounds: Any = "data" if program.dynamic_rounds else "static"
    if not isinstance(step, SimulatedFunction):
        return Execution("shard_map", "single", rounds)
    batch = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), program.step_batch())
    arguments, phase = (state, batch, *others), program.phases[0]
    if not step.is_one_program(*arguments, phase=phase):
        return Execution("node_by_node", "single", rounds)
    is_plain = not (program.shares or jax.process_count() > 1)
    may_loop &= run_data.reads_table or not is_cpu
    loops = may_loop and is_plain and program.is_small and has_small_batches(program)
    # On a CPU, the convolutions of vmapped nodes take twice as long inside a loop.
    if not loops or (is_cpu and has_convolution(step.trace(*arguments, phase=phase).jaxpr.eqns)):
        return Execution("vmap", "single", rounds)
    if rounds == "static" and len(set(program.phases)) > 1:
        only_gossip_reads_phase = not (settings.sync or program.algorithm.has_method)
        rounds = "switch_gossip" if only_gossip_reads_phase else "switch_step"
    return Execution("vmap", "loop", rounds)
