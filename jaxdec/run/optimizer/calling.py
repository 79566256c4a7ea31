"""Finds out how to call an optimizer that a user has written.

An optax transform declares neither the pytree structure that it expects, nor what it does with
`phase`, and it may hide its keywords. Its `update` is therefore traced in each way that its
signature allows, until one works.
"""

import dataclasses
import itertools
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.algorithms.keywords import STEP
from jaxdec.algorithms.local_updates import LocalStepsState
from jaxdec.config.settings import Settings
from jaxdec.distributed import engine_table
from jaxdec.distributed.engine_table import Feature
from jaxdec.errors import ConfigError, setting, warn
from jaxdec.gossip import Gossip
from jaxdec.run.optimizer import optimizer_noise
from jaxdec.run.optimizer.algorithm import Algorithm, Factory
from jaxdec.run.optimizer.optimizer_layout import OptimizerLayout, layouts
from jaxdec.run.optimizer.phases import LaterStepError, Pattern
from jaxdec.run.tasks.objective import Objective
from jaxdec.topology import isolated
from jaxdec.workdir import evaluation_point
from jaxdec.workdir.array_names import named_leaves
from jaxdec.workdir.state import state_shapes


def find(given: Algorithm, objective: Objective, gossip: Gossip, batch_shapes: int) -> Algorithm:
    """Returns `given` with the layout, the keywords and the pattern that its optimizers need.

    Raises:
      ConfigError: No combination works, or the engine cannot supply a required keyword.
    """
    settings, sync, own_outer = given.settings, given.sync, given.own_outer
    params = objective.pure.params
    weighted = dict.fromkeys([given.extra_args, ()])
    has_own_outer = own_outer is not None or (sync is not None and settings.outer.is_method)
    choices = _keyword_choices(given, gossip)
    combinations = list(itertools.product(weighted, choices, {False, has_own_outer}))
    candidates = [
        dataclasses.replace(
            given,
            layout=layout,
            own_outer=outer,
            extra_args=tuple(dict.fromkeys(weight_args + args + (STEP,) * outer_takes_step)),
            takes_step=STEP in args,
            outer_takes_step=outer_takes_step,
        )
        for layout, outer in _structures(settings, given.own, own_outer, objective)
        for weight_args, args, outer_takes_step in combinations
    ]
    usual = len(combinations) // len(weighted) - 1  # The usual layout, and every keyword.
    algorithm, draws = _first_that_works(candidates, usual, gossip, params, batch_shapes)
    if algorithm.evaluates_loss:
        what = "an optimizer that needs value_fn to evaluate the loss again"
        engine_table.require(settings.engine, Feature.LINE_SEARCH, what, "pass another")
    algorithm.check_stability(gossip)
    if settings.algorithm.is_method:
        _check_method(algorithm, gossip, params)
    algorithm = _with_settled_dtypes(algorithm, gossip, params).adapted(objective, gossip, draws)
    _check_default_step(algorithm, gossip)
    _check_evaluation_point(algorithm, gossip, params)
    _warn_of_estimates(algorithm, gossip, params)
    return algorithm


def _keyword_choices(given: Algorithm, gossip: Gossip) -> tuple[tuple[str, ...], ...]:
    """Returns the sets of keywords that the signature of the (inner) optimizer leaves open."""
    gossip = gossip if given.sync is None else Gossip(isolated(1))
    gossip = dataclasses.replace(gossip, specs=None, explicit_phase=True, safeguards=False)
    try:
        return keywords.choices(given.unwrapped(gossip))
    except keywords.MISMATCHES:  # The trial fails in the same way, and reports it.
        return keywords.CHOICES


def _first_that_works(
    candidates: Sequence[Algorithm], usual: int, gossip: Gossip, params: PyTree, batch_shapes: int
) -> tuple[Algorithm, bool]:
    """Returns `_inspect_algorithm` for the first candidate that can be traced.

    If there is none, the error describes the failure of `candidates[usual]`.
    """
    errors: list[Exception] = []
    for candidate in candidates:
        try:
            return _inspect_algorithm(candidate, gossip, params, batch_shapes)
        except ConfigError:
            raise
        except keywords.MISMATCHES as error:
            errors.append(error)
    if later := next((x for x in errors if isinstance(x, LaterStepError)), None):
        raise ConfigError(str(later)) from later
    raise ConfigError(
        f"optimizer cannot update this model: {textwrap.shorten(str(errors[usual]), 250)} "
        "(check that optax masks and labels have the structure of the parameters, and that "
        "update() requires no keywords other than step, node_key, value, grad, value_fn and "
        "obj_fn)"
    ) from errors[usual]


def _check_evaluation_point(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> None:
    state = algorithm.traits(gossip, params, algorithm.pattern.phases[0]).state
    if not evaluation_point.is_known(named_leaves({"params": params, "opt_state": state})):
        raise ConfigError(
            "optimizer gives schedule_free other arrays than the model's parameters, so the "
            "weights to evaluate cannot be computed; remove optax.flatten or a similar wrapper"
        )


def _with_settled_dtypes(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> Algorithm:
    """Returns `algorithm` with a state that begins with the dtypes that updates give it."""
    sync = algorithm.sync
    phases = [0] if sync is None else [x + sync.delay for x in sync.offsets[::-1]]
    tried = [algorithm.state_dtypes]
    for phase in phases:
        while changed := algorithm.traits(gossip, params, phase).new_dtypes:
            if (wanted := algorithm.state_dtypes | changed) in tried:
                raise ConfigError(
                    f"optimizer changes the dtype of its state {min(changed)} in every step; keep "
                    "one dtype"
                )
            tried.append(wanted)
            algorithm = dataclasses.replace(algorithm, state_dtypes=wanted)
    return algorithm


def _structures(
    settings: Settings, own: Factory | None, own_outer: Factory | None, objective: Objective
) -> Iterator[tuple[OptimizerLayout | None, Factory | None]]:
    """Yields the values of `Algorithm.layout` and `Algorithm.own_outer` to try.

    A registered method gets jaxdec's own pytree if it can use that, as in the states of saved runs,
    and otherwise the structure of the user's model.
    """
    if own is None and own_outer is None:
        yield None, None
    else:
        yield from ((layout, own_outer) for layout in layouts(objective.pure))
    if own_outer is None and settings.sync is not None and settings.outer.is_method:
        yield from ((layout, settings.outer.make) for layout in layouts(objective.pure))
    elif own is None and own_outer is None:
        yield from ((layout, None) for layout in layouts(objective.pure))


def _inspect_algorithm(
    algorithm: Algorithm, gossip: Gossip, params: PyTree, batch_shapes: int
) -> tuple[Algorithm, bool]:
    """Returns `algorithm` with its pattern, and whether it draws random numbers.

    It traces the steps that communicate, and refuses optimizers that need per-example gradients.
    """
    sync, plain = algorithm.sync, dataclasses.replace(gossip, wire_dtype=None)
    shown = params if algorithm.layout is None else algorithm.layout.show(params)
    phase = 0 if sync is None else sync.every - 1 + sync.delay
    draws = None
    try:
        traced = {phase}
        if algorithm.has_method:
            algorithm = _with_pattern(algorithm, gossip, params, batch_shapes)
            traced = set(algorithm.pattern.phases)
        draws = any(algorithm.traits(gossip, params, each).draws for each in traced)
    finally:  # A private optimizer draws noise, or fails on the gradient of a whole batch.
        for own in filter(None, (algorithm.own, algorithm.own_outer)):
            if draws is not False:
                optimizer_noise.check_not_per_example(
                    own(gossip), shown, lambda: algorithm.trace(plain, params, phase)
                )
    return algorithm, draws


def _with_pattern(
    algorithm: Algorithm, gossip: Gossip, params: PyTree, batch_shapes: int
) -> Algorithm:
    """Returns `algorithm` with phases for which the user's method does what it would for the step.

    If that takes too many programs, the method gets the traced step as `phase` instead.
    """
    settings = algorithm.settings
    limit = max(settings.max_executables // batch_shapes, len(set(settings.phases)))
    if not settings.traits.is_synchronous:  # One program takes all local steps.
        is_static = algorithm.inner.static_phases(Gossip(isolated(1)), params, limit=1)
        return algorithm if is_static else _with_traced_phase(algorithm, gossip, params)
    found = algorithm.static_phases(gossip, params, limit)
    if found is not None:
        return algorithm.with_pattern(Pattern(found), gossip, params)
    algorithm = _with_traced_phase(algorithm, gossip, params)
    algorithm = algorithm.with_pattern(algorithm.pattern, gossip, params)
    clock = settings.config.clock  # Wait-free workers get a traced phase anyway.
    if algorithm.pattern.branches and not (clock.enabled and clock.method == "wait_free"):
        warn(
            f"the optimizer's use of phase and every= needs more than max_executables="
            f"{settings.max_executables} compiled steps, so it gets a traced phase, with which "
            "gossip cannot overlap with computation; raise max_executables, use periods that "
            "divide each other, or compute with the keyword step instead of phase"
        )
    return algorithm


def _with_traced_phase(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> Algorithm:
    """Returns `algorithm` with the traced step as the `phase` of the user's method."""
    settings, sync = algorithm.settings, algorithm.sync
    static: tuple[int, ...] = (0,)
    if sync is not None:
        static = sync.phases(static) if settings.outer.is_method else settings.phases
    extra_args = tuple(dict.fromkeys((*algorithm.extra_args, STEP)))
    pattern = Pattern(static, is_traced=True)
    algorithm = dataclasses.replace(algorithm, extra_args=extra_args, found=pattern)
    try:
        for phase in set(static):
            algorithm.traits(gossip, params, phase)
    except ConfigError:
        raise
    except keywords.MISMATCHES as error:
        remedy = "use gossip(..., every=K), or jnp.where or jnp.take on the keyword step"
        cause = f"{setting('engine')}={settings.engine!r} compiles only one"
        if settings.traits.is_synchronous:
            cause = f"that takes more than {setting('max_executables')}={settings.max_executables}"
        raise ConfigError(
            "the optimizer uses phase as a Python int, so steps that differ in it need their own "
            f"compiled programs, but {cause}; {remedy}"
        ) from error
    return algorithm


def _check_method(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> None:
    """Refuses a user's method that conflicts with local steps, or rounds models to 2 or 4 bits."""
    inner, alone = algorithm.inner, Gossip(isolated(1))
    traits = [algorithm.traits(gossip, params, each) for each in set(algorithm.pattern.phases)]
    if any(each.init_uses_axis for each in traits):
        what = "an optimizer whose init uses gossip.peers or the axis 'node'"
        remedy = "use them in its update"
        engine_table.require(algorithm.settings.engine, Feature.NODE_COLLECTIVES, what, remedy)
    if algorithm.settings.has_references and any(each.calls.is_coarse for each in traits):
        raise ConfigError(
            f"{setting('wire_dtype')}={gossip.wire_dtype!r} is too coarse for the optimizer's "
            "plain calls of gossip; use 'int8', or gossip only through algorithms.decentralize"
        )
    if algorithm.own is not None and algorithm.layout is not None:
        shown = algorithm.layout.show(params)
        _reject_local_steps(state_shapes(algorithm.own(gossip), shown, gossip))
    if algorithm.sync is not None and (found := inner.traits(alone, params, 0).collectives):
        raise ConfigError(
            f"{setting('local_steps')}={algorithm.sync.every} needs an inner optimizer that works "
            f"without communication, but the optimizer calls {min(found)}; communicate only "
            "through gossip, or leave out local_steps"
        )


def _reject_local_steps(state: optax.OptState) -> None:
    """Raises `ConfigError` if the user wrapped their optimizer in `algorithms.local_steps`.

    The wrapper is detected from the optimizer's `state`. The wrapped optimizer communicates only
    every few steps, and the trainer would not know which steps those are.
    """

    def is_local_steps(x: Any) -> bool:
        return isinstance(x, LocalStepsState)

    if any(map(is_local_steps, jax.tree.leaves(state, is_leaf=is_local_steps))):
        raise ConfigError(
            "optimizer contains algorithms.local_steps(inner, outer, every), which is for custom "
            "training loops; pass its parts to fit as optimizer=inner, outer=outer and "
            "local_steps=every"
        )


def _check_default_step(algorithm: Algorithm, gossip: Gossip) -> None:
    gossip = dataclasses.replace(gossip, explicit_phase=True, safeguards=False)
    local = None if algorithm.sync is None else algorithm.local_steps(gossip)
    if not algorithm.takes_step:
        keywords.check_default_step(algorithm(gossip) if local is None else local.inner)
    if local is not None and not algorithm.outer_takes_step:
        keywords.check_default_step(local.outer)


def _warn_of_estimates(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> None:
    """Warns if the rounds that a user's method runs, or its count of bytes, may be inexact."""
    if not algorithm.settings.mixes_by_method:
        return
    traits = [algorithm.traits(gossip, params, each) for each in set(algorithm.pattern.phases)]
    messages = {x for each in traits for x in (*each.calls.warnings(), *each.traffic.warnings())}
    for message in sorted(messages):
        warn(message)
