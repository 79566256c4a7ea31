"""Selects which mixing matrix of a time-varying topology an optimizer update uses."""

from typing import Any

import jax
import optax

from jaxdec.algorithms.accumulated import AccumulatedAdamState
from jaxdec.algorithms.blocks import common_step
from jaxdec.gossip import Gossip, stack_inspection
from jaxdec.gossip.stacked import NodesGossip

# Optax states whose `count` is the number of updates. Others, such as `apply_every`, reset it.
COUNTING = (
    optax.EmaState,
    optax.FactoredState,
    optax.ScaleByAdamState,
    optax.ScaleByAmsgradState,
    optax.ScaleByBeliefState,
    optax.ScaleByLionState,
    optax.ScaleByNovogradState,
    optax.ScaleByScheduleState,
    optax.InjectStatefulHyperparamsState,
)


def round_of(
    gossip: Gossip, phase: int | jax.Array | None, state: optax.OptState
) -> int | jax.Array:
    """Returns the step number that selects the mixing matrix for an optimizer update.

    This is `phase` if given, and otherwise the step count in `state`. The exception is an optimizer
    wrapped in `optax.MultiSteps`, which keeps only every k-th update. The number of kept updates
    then overrides both `phase` and `state`, unless `gossip.explicit_phase` is set. Of counts that
    differ between nodes, all nodes use the largest.

    Args:
      gossip: The gossip operator.
      phase: The caller's step number, or None.
      state: The state of an optax optimizer.

    Raises:
      ValueError: If the graph is time-varying and no step number is available.

    Examples:
      >>> import jax.numpy as jnp, optax, jaxdec
      >>> from jaxdec.algorithms.rounds import round_of
      >>> gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(8))
      >>> int(round_of(gossip, None, optax.adam(0.1).init(jnp.ones(3))))
      0
    """
    rounds = len(gossip.topology.distinct_phases)
    if rounds == 1:
        return 0 if phase is None else phase
    completed = None if gossip.explicit_phase else stack_inspection.completed_steps()
    if completed is not None:
        return common_step(gossip, completed)
    if phase is not None:
        return phase
    if isinstance(gossip, NodesGossip):
        return gossip.phase
    steps = _steps(state)
    if steps is None:
        raise ValueError(
            f"update needs a step number, because {gossip.topology.name} has {rounds} "
            "mixing matrices; call update(..., phase=step), or give the optimizer a schedule, "
            "whose state counts steps: learning_rate=optax.constant_schedule(0.1)"
        )
    return common_step(gossip, steps)


def _steps(state: Any) -> jax.Array | None:
    """Returns the number of updates recorded in an optax state, or None if it has no counter."""
    match state:
        case AccumulatedAdamState():
            return state.steps
        case optax.contrib.ScheduleFreeState():
            return state.step_count - 1
        case optax.MaskedState():
            return _steps(state.inner_state)
        case optax.PartitionState():
            return _steps(tuple(state.inner_states.values()))
        case _ if isinstance(state, COUNTING):
            return state.count
        case _ if type(state) is tuple:  # The state of `optax.chain`.
            return next((steps for part in state if (steps := _steps(part)) is not None), None)
    return None
