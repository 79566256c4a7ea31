"""The compiled training step of all nodes, with the arguments that a caller need not pass."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.distributed.placement import REPLICATED, Placement
from jaxdec.run.optimizer.dynamic_rounds import DynamicRounds
from jaxdec.run.packed_state import PackedState, Packing
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls.dispatch import PhasedJit
from jaxdec.xla.simulation.per_node import SimulatedFunction


class TrainStep:
    """The jitted training step, bound to the run's frozen parameters and to its given rounds."""

    def __init__(
        self,
        lifted: PhasedJit,
        frozen: PyTree,
        placement: Placement,
        specs: PyTree = REPLICATED,
        given: DynamicRounds | None = None,
        phases: Sequence[int] = (),
        packing: Packing | None = None,
    ):
        self._packing = packing
        self.lifted, self._placement, self._phases = lifted, placement, phases
        self._frozen, self._specs, self._given = frozen, specs, given
        # The latest step, as a device array and as a Python int.
        self._counter: tuple[jax.Array | None, int] = None, 0

    @property
    def note(self) -> str | None:
        """A log message on how many simulated nodes run at once, and how much memory they use.

        There is a message only if the nodes are simulated on one device node by node, rather than
        with `jax.vmap`. Otherwise, and before the first step, the value is None.
        """
        return self.lifted.note if isinstance(self.lifted, SimulatedFunction) else None

    def pack(self, state: TrainState) -> TrainState | PackedState:
        """Joins the state's small arrays into flat buffers, which cuts the dispatch overhead.

        Returns the state itself if packing is off. A step returns a packed state if it gets one.
        """
        return state if self._packing is None else self._packing.pack(state)

    def unpack(self, state: Any) -> TrainState:
        """Undoes `pack`. On a mesh of several processes, all of them must call this."""
        return state if self._packing is None else self._packing.unpack(state)

    def jitted_for(self, state: TrainState | PackedState) -> PhasedJit:
        """Returns the jitted function that takes a state of this form."""
        if self._packing is not None and isinstance(state, PackedState):
            return self._packing.step
        return self.lifted

    def __call__(self, state: TrainState | PackedState, batch: data.Batch, *, phase: int) -> Any:
        """Runs one step, and returns the new state and each node's metrics.

        `phase` is the step's position in the repeating communication schedule.
        """
        if self._phases and isinstance(phase, int | np.integer):
            phase = self._phases[phase % len(self._phases)]
        jitted = self.jitted_for(state)
        if self._given is None:
            return jitted(state, batch, self.placed_frozen, phase=phase)
        # Reading the step from the device would wait for the previous one to finish.
        step = self._counter[1] if state.step is self._counter[0] else int(state.step)
        state, metrics = jitted(state, batch, *self.others(step), phase=phase)
        self._counter = state.step, step + 1
        return state, metrics

    @functools.cached_property
    def placed_frozen(self) -> PyTree:
        """The frozen parameters on the run's devices."""
        return self._placement.replicate(self._frozen, self._specs)

    def others(self, step: int) -> list[PyTree]:
        """Returns the arguments of `lifted` that follow the batch, for one step."""
        given = [] if self._given is None else [self._given.at(step)]
        if given and self._placement.mesh is not None:  # For one device, the call copies faster.
            given = self._placement.replicate(given)
        return [self.placed_frozen, *given]

    def abstract_others(self) -> list[PyTree]:
        """Returns `ShapeDtypeStruct`s for `others`."""
        frozen = self._placement.abstract_shared(self._frozen, self._specs)
        given = [] if self._given is None else [self._placement.abstract_shared(self._given.at(0))]
        return [frozen, *given]

    def trace(self, state: Any, batch: Any, *, phase: int) -> jax.stages.Traced:
        """Traces the step for the shapes and shardings of the arguments."""
        return self.jitted_for(state).trace(state, batch, *self.abstract_others(), phase=phase)

    def lower(self, state: Any, batch: Any, *, phase: int) -> jax.stages.Lowered:
        """Lowers the step for the shapes and shardings of the arguments."""
        return self.trace(state, batch, phase=phase).lower()
