"""Matches what tracing has found out about a model with the run's settings, or refuses the two."""

import dataclasses

import jax.numpy as jnp

from jaxdec.algorithms import outer
from jaxdec.config import factories
from jaxdec.config.settings import Settings
from jaxdec.distributed import engine_table
from jaxdec.distributed.engine_table import Feature
from jaxdec.errors import ConfigError, setting
from jaxdec.models.adapters.base import by_name
from jaxdec.run.optimizer.shared_state import StateSharing
from jaxdec.run.tasks.objective import Objective


def match_settings_and_model(
    settings: Settings, objective: Objective
) -> tuple[Settings, Objective]:
    """Returns the settings for this model, and the objective for this algorithm."""
    params = by_name(objective.pure.params)
    if names := [
        name for name, x in params.items() if jnp.issubdtype(x.dtype, jnp.complexfloating)
    ]:
        _check_complex(settings, names[0].removesuffix(".value"))
        # As in any optax loop, a user's optimizer conjugates the gradient itself.
        is_own = settings.algorithm.name in (factories.DECENTRALIZED, factories.ALLREDUCED)
        is_builtin = not (is_own or settings.algorithm.is_method)
        objective = dataclasses.replace(objective, conjugates=is_builtin)
    shared = objective.learned if settings.config.learned_state == "shared" else frozenset[str]()
    if shared:
        _check_shared(settings, objective)
    has_maxima = objective.overwritten and settings.algorithm.name in factories.ALL_REDUCING
    needs_whole_step = bool(objective.assigned or shared or has_maxima)
    if needs_whole_step and settings.wire_compression:
        raise ConfigError(
            f"{setting('wire_compression')}=True sends only parameters, and before the loss runs, "
            "but the loss assigns to trained parameters or the nodes share state; set it to False"
        )
    settings = dataclasses.replace(
        settings,
        needs_whole_step=needs_whole_step,
        shared_state=shared,
        has_infinite=objective.has_infinite,
    )
    return settings, objective


def exchange(settings: Settings, objective: Objective) -> StateSharing | None:
    """Returns the state that a step exchanges. Asynchronous workers do so between their steps."""
    if not (settings.shared_state and settings.traits.is_synchronous):
        return None
    return StateSharing(objective.state_shapes(settings.shared_state), {})


def _check_shared(settings: Settings, objective: Objective) -> None:
    what, remedy = f"{setting('learned_state')}='shared'", "set it to 'local'"
    engine_table.require(settings.engine, Feature.SHARED_STATE, what, remedy)
    clock = settings.config.clock
    if clock.enabled and clock.method in ("parameter_server", "wait_free"):
        raise ConfigError(
            f"{what} is not supported by {setting('clock.method')}={clock.method!r}; {remedy}, or "
            "use another method"
        )
    if settings.wire_dtype is not None and not settings.traits.is_synchronous:
        raise ConfigError(
            f"{setting('wire_dtype')}={settings.wire_dtype!r} would round the state that "
            f"asynchronous workers send with {what}; set it to None"
        )
    for name, x in objective.state_shapes(objective.learned).items():
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            raise ConfigError(
                f"{what} averages {name.removesuffix('.value')}, which has the dtype {x.dtype}; "
                f"make that a float, or {remedy}"
            )


def _check_complex(settings: Settings, name: str) -> None:
    """Refuses the ways of sending parameters that hold only real numbers."""
    what, remedy = f"the complex parameter {name}", "store its two parts as real arrays"
    engine_table.require(settings.engine, Feature.COMPLEX, what, remedy)
    row = outer.TABLE.get(settings.outer.name) if settings.sync else None
    for field, value in (
        ("wire_dtype", settings.wire_dtype),
        ("wire_compression", settings.wire_compression),
        ("gossip_momentum", settings.gossip_momentum),
        ("algorithm.compressor", settings.algorithm.options.get("compressor")),
        ("algorithm.delayed", settings.config.algorithm.get("delayed")),
        ("outer.name", row and row.compresses and settings.outer.name),
    ):
        if value:
            raise ConfigError(
                f"{setting(field)}={value!r} cannot send {what}; leave it out, or {remedy}"
            )
