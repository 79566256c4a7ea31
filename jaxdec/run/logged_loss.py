"""Advances `reduce_on_plateau` by the logged mean loss, in runs whose nodes share no steps.

Every node sees the same means in the same order, so all take the same decisions at any speed. In
between, the updates hold the schedule fixed. See `run.plateau`.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.gossip import Gossip
from jaxdec.models.adapters.base import by_name, replace_leaves
from jaxdec.run import plateau
from jaxdec.run.program import Program
from jaxdec.topology import isolated
from jaxdec.xla.calls import determinism

# (optimizer state, logged loss) → optimizer state. The state may be stacked over nodes.
Follow = Callable[[PyTree, float], PyTree]


def is_followed(program: Program) -> bool:
    """Returns whether the run's optimizer has a schedule that needs the nodes' mean loss."""
    reads_loss = "value" in program.algorithm.extra_args
    return reads_loss and bool(plateau.names(program.abstract_state().opt_state))


def follower(program: Program) -> Follow:
    """Returns a function that gives the schedules a logged loss.

    They see it once for each step that it covers, but only until they have taken a decision. A loss
    that is repeated would otherwise pass for a plateau.
    """
    settings, algorithm = program.settings, program.algorithm.inner
    steps = max(settings.log_every, settings.sync.every if settings.sync else 1)
    tx = algorithm(Gossip(isolated(1)))

    @determinism.jit
    def advance(old: list[jax.Array], loss: jax.Array) -> list[jax.Array]:
        # The compiler keeps only the schedules of this optimizer for a model of zeros.
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), program.model.params)
        state, extra = tx.init(zeros), algorithm.example_args(zeros) | {"value": loss}
        first = dict(zip(plateau.names(state), old, strict=True))

        def step(state: PyTree, _: None) -> tuple[PyTree, None]:
            _, new = tx.update(zeros, state, zeros, phase=0, key=jax.random.key(0), **extra)
            return optax.tree.where(plateau.has_decided(first, by_name(state)), state, new), None

        last = by_name(jax.lax.scan(step, replace_leaves(state, first), length=steps)[0])
        return [last[name] for name in first]

    def follow(opt_state: PyTree, loss: float) -> PyTree:
        if not math.isfinite(loss):
            return opt_state
        every: dict[str, Any] = by_name(opt_state)
        old = {name: every[name] for name in plateau.names(opt_state)}
        new = advance([np.ravel(jax.device_get(x))[0] for x in old.values()], np.float32(loss))
        placed = {
            name: jax.device_put(np.full(x.shape, y, x.dtype), x.sharding)
            for (name, x), y in zip(old.items(), jax.device_get(new), strict=True)
        }
        return replace_leaves(opt_state, placed)

    return follow
