"""Which round an update exchanges where nobody says so: its own count of steps decides."""

from typing import Any

import jax
import optax

from jaxdec.algorithms.accumulated import AccumulatedAdamState
from jaxdec.gossip import Gossip, stack_inspection

# States of optax that count every update; those of `apply_every` and others start again.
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


def round_of(gossip: Gossip, phase: Any, state: optax.OptState) -> Any:
    """The phase of an update: the caller's, or the steps that the optimizer's state has counted.

    `optax.MultiSteps` around an update undoes all but every k-th: there the steps that it has
    completed count, whatever the caller says.

    Args:
      gossip: of the update.
      phase: as the caller gave it; None: not at all, as by Flax's `TrainState`.
      state: of an optax optimizer.

    Raises:
      ValueError: there is no phase, the graph changes, and the state counts no steps.

    >>> import jax.numpy as jnp, jaxdec
    >>> gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(8))
    >>> int(round_of(gossip, None, optax.adam(0.1).init(jnp.ones(3))))
    0
    >>> round_of(gossip, None, optax.sgd(0.1).init(jnp.ones(3)))
    Traceback (most recent call last):
    ValueError: update got no phase, and one_peer_exponential(8) has 3 rounds; write ...
    """
    rounds = len(gossip.topology.distinct_phases)
    if rounds == 1:
        return 0 if phase is None else phase
    completed = stack_inspection.completed_steps()
    if completed is not None:
        return completed
    if phase is not None:
        return phase
    steps = _steps(state)
    if steps is None:
        raise ValueError(
            f"update got no phase, and {gossip.topology.name} has {rounds} rounds; write "
            "update(..., phase=step), or give the optimizer a schedule, whose state counts steps: "
            "learning_rate=optax.constant_schedule(0.1)"
        )
    return steps


def _steps(state: Any) -> jax.Array | None:
    """How often an optimizer was updated, where its state says so for certain."""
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
        case _ if type(state) is tuple:  # of a chain
            return next((steps for part in state if (steps := _steps(part)) is not None), None)
    return None
