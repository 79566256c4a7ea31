"""A peer's compiled step. It runs the inner optimizer, and knows nothing of exchanges."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.algorithms.local_updates import LocalStepsState
from jaxdec.gossip import Gossip
from jaxdec.run import logged_loss, plateau, schedules
from jaxdec.run.node_step import make_node_step
from jaxdec.run.program import Program
from jaxdec.topology import isolated
from jaxdec.workdir.state import AXES, TrainState
from jaxdec.xla.calls.dispatch import PhasedJit

ALONE = Gossip(isolated(1))


def make_peer_step(program: Program, identity: int) -> PhasedJit:
    """Returns `(state, batch, frozen, seed, scale) -> (state, metrics)`, which donates the state.

    `scale` multiplies the change of the parameters, in runs whose joiners warm up.
    """
    placement = program.placement
    shardings = dataclasses.replace(
        placement.shardings(program.state_specs), step=placement.replicated
    )
    return placement.lift(
        functools.partial(_node_step, program, identity),
        in_axes=(AXES, 0, None, None, None),
        out_axes=(AXES, 0),
        out_shardings=(shardings, None),
    )


def lower(program: Program) -> jax.stages.Lowered:
    """Lowers the step for the run's longest batches. Its weights may be shapes."""
    state = program.abstract_state()
    state = dataclasses.replace(state, opt_state=state.opt_state._replace(fragments=()))
    batch = program.abstract_batch(program.batch_shapes - 1)
    shared = program.placement.abstract_shared((program.model.frozen, np.uint32(0), np.float32(1)))
    return make_peer_step(program, 0).lower(state, batch, *shared)


def _node_step(
    program: Program,
    identity: int,
    state: TrainState,
    batch: data.Batch,
    frozen: PyTree,
    seed: Any,
    scale: jax.Array,
) -> Any:
    updates = state.opt_state.steps
    algorithm = dataclasses.replace(program.algorithm, sync=None)
    algorithm = schedules.with_step_schedule(algorithm, state.step, updates)
    tx = algorithm.with_schedule(lambda _: program.settings.schedule(state.step))(ALONE)

    def update(grads: PyTree, outer: LocalStepsState, params: PyTree, **extra: Any) -> Any:
        own = plateau.held(tx.update) if logged_loss.is_followed(program) else tx.update
        changes, inner = own(grads, outer.inner, params, **extra)
        changes = jax.tree.map(lambda u, x: jnp.asarray(u, x.dtype), changes, params)
        if program.settings.config.outer.join_warmup_steps:
            changes = jax.tree.map(lambda u: u * scale.astype(u.dtype), changes)
        return changes, LocalStepsState(optax.safe_increment(updates), inner, ())

    return make_node_step(
        program.mesh_objective,
        optax.GradientTransformationExtraArgs(tx.init, update),
        accumulate=program.settings.accumulate,
        seed=seed,
        extra_args=algorithm.extra_args,
        identity=np.uint32(identity),  # A joiner has copied the keys from which it draws.
    )(state, batch, frozen, phase=0)
