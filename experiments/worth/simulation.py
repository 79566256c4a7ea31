"""Trains a setting on simulated nodes, with the step and the optimizers that `jaxdec.fit` uses.

`fit` would compile a whole training step for each hyperparameter, fragment and partner, which takes
longer than these runs. Here, all runs share one local step, and exchanges compile on their own.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from experiments.slow_links.setting import recipe
from experiments.worth.setting import Cell, Setting, schedule, steps
from jaxdec import Gossip, algorithms, data, nodes, topology
from jaxdec.algorithms.local_updates import FragmentState, LocalSteps, SyncSchedule
from jaxdec.training.build import Run, build
from jaxdec.training.state import AXES
from jaxdec.training.step import make_node_step


def _run(cell: Cell, setting: Setting, seed: int, is_tuning: bool) -> Run:
    # An exact all-reduce equals one node that gets all batches, which is faster to simulate.
    config = recipe(1 if cell.method == "all-reduce" else cell.nodes)
    config.seed, config.steps = seed, steps(cell, setting)
    config.batch_size = 4 * cell.nodes * setting.accumulate
    config.schedule.warmup_steps = round(setting.warmup * config.steps)
    config.algorithm.name, config.algorithm.learning_rate = cell.optimizer, setting.rate
    if is_tuning:
        config.data.validation_split = 0.1
    return build(config)


@functools.cache
def _example() -> Run:
    return build(recipe(1))


@functools.cache
def _local_step(optimizer: str) -> Callable[..., Any]:
    run, field = _example(), "momentum" if optimizer == "muon_adamw" else "b1"

    def node_step(state: Any, batch: Any, rate: jax.Array, momentum: jax.Array) -> Any:
        options = {field: momentum, "clip_norm": run.config.algorithm.clip_norm}
        tx = algorithms.by_name(optimizer, Gossip(topology.isolated(1)), lambda _: rate, **options)
        return make_node_step(run.objective, tx)(state, batch, run.model.frozen, phase=0)[0]

    return nodes.simulate(node_step, (AXES, 0, None, None), AXES, vmapped=True)


def _local_steps(method: str, n: int, fragments: int, values: Any) -> LocalSteps:
    if method == "gossip":
        gossip = Gossip(topology.one_peer_exponential(n), wire_dtype="int8")
    else:
        gossip = Gossip(topology.complete(n), wire_dtype="int8" if method == "exact" else None)
    name = {"exact": "diloco", "sparse": "sparseloco"}.get(method, "nesterov")
    unused = optax.with_extra_args_support(optax.identity())
    outer = algorithms.outer.NAMES[name](gossip, *values)
    return LocalSteps(unused, outer, SyncSchedule(fragments, 1, fragments))


@functools.partial(jax.jit, static_argnums=0)
def _start(kind: tuple[str, int, int], params: Any) -> tuple[FragmentState, ...]:
    return jax.vmap(_local_steps(*kind, (0.0, 0.0)).init)(params).fragments


@functools.partial(jax.jit, static_argnums=0)
def _exchange(
    kind: tuple[str, int, int], state: FragmentState, values: Any, round_: int, step: int
) -> Any:
    key = jax.random.fold_in(jax.random.key(0), step)
    exchange = functools.partial(_local_steps(*kind, values).exchange, round_=round_, key=key)
    return jax.vmap(exchange, axis_name="node")(state)


@jax.jit
def _add(params: Any, correction: Any) -> Any:
    return jax.tree.map(lambda x, y: x if y is None else x + y, params, correction)


def _copy(x: jax.Array, anchor: jax.Array | None) -> jax.Array | None:
    return None if anchor is None else x.copy()


@jax.jit
def _loss(params: Any, batch: Any) -> jax.Array:
    run = _example()
    model = run.model.bind(params, run.model.statistics, run.model.frozen)
    return run.task.loss(model, batch, None, False)[0]


def final_loss(cell: Cell, setting: Setting, seed: int, is_tuning: bool) -> float:
    """Returns the loss of the nodes' final mean model, on the test or the validation split."""
    run, sync = _run(cell, setting, seed, is_tuning), schedule(cell, setting)
    assert sync is not None
    state, batches = run.initial_state(), run.node_batches(None)
    rates = np.float32(run.settings.schedule(np.arange(len(batches))))
    values = np.float32([setting.outer_rate, setting.outer_momentum])
    kind = cell.method, run.settings.nodes, setting.fragments
    has_outer = run.settings.nodes > 1 or list(values) != [1, 0]
    fragments = list(_start(kind, state.params)) if has_outer else []
    local_step = _local_step(cell.optimizer)

    for step, rate in enumerate(rates):
        state = local_step(state, batches[step], rate, np.float32(setting.momentum))
        events = [("start", sync.started(step)), ("finish", sync.finished(step))]
        for what, due in events[:: -1 if sync.delay else 1] if has_outer else []:
            if due is None or due.round < 0:
                continue
            fragment = fragments[due.fragment]
            if what == "start":
                now = jax.tree.map(_copy, state.params, fragment.anchor)
                fragments[due.fragment] = fragment._replace(snapshot=now)
            else:
                change, fragments[due.fragment] = _exchange(kind, fragment, values, due.round, step)
                state = dataclasses.replace(state, params=_add(state.params, change))

    test, mean = (
        data.EvenlySpaced(run.dataset.test, run.config.eval_examples),
        nodes.mean(state.params),
    )
    held_out = (test.take(rows) for rows in np.arange(len(test)).reshape(-1, 32))
    return float(np.mean([_loss(mean, batch) for batch in held_out]))
