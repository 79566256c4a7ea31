"""Trains a setting on simulated nodes, as `jaxdec.fit` does except for the seed of int8 rounding.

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

from experiments.slow_links import baselines, setting
from experiments.slow_links.setting import Setting
from jaxdec import Gossip, data, nodes, topology
from jaxdec.algorithms.local_updates import FragmentState, LocalSteps, SyncSchedule
from jaxdec.training import batched
from jaxdec.training.build import Run, build
from jaxdec.training.state import AXES
from jaxdec.training.step import make_node_step


@functools.lru_cache(4)
def _run(count: int, accumulated: int, seed: int, is_tuning: bool) -> Run:
    config = setting.recipe(count)
    config.seed, config.steps = seed, config.steps // accumulated
    config.batch_size = config.batch_size * accumulated
    config.schedule.warmup_steps = config.schedule.warmup_steps // accumulated
    if is_tuning:
        config.data.validation_split = 0.1
    return build(config)


@functools.cache
def _step(count: int, accumulated: int, all_reduce: str | None) -> Callable[..., Any]:
    """Returns the step of all nodes. `all_reduce` is the format of gradients, if they are sent."""
    run = _run(count, accumulated, 0, True)

    def node_step(state: Any, batch: Any, rate: jax.Array) -> Any:
        tx = inner = batched.builtin_at_rate(run)(rate)
        if all_reduce is not None:
            mean = baselines.mean_over_nodes(count, all_reduce)

            def update(gradients: Any, *rest: Any, **extra: Any) -> Any:
                return inner.update(mean.update(gradients, *rest, **extra)[0], *rest, **extra)

            tx = optax.GradientTransformationExtraArgs(inner.init, update)
        step = make_node_step(run.objective, tx, extra_args=run.algorithm.extra_args)
        return step(state, batch, run.model.frozen, phase=0)[0]

    return nodes.simulate(node_step, (AXES, 0, None), AXES, vmapped=True)


def _local_steps(own: Setting, values: Any) -> LocalSteps:
    gossip = Gossip(getattr(topology, own.topology)(own.nodes), wire_dtype=own.wire_dtype)
    unused = optax.with_extra_args_support(optax.identity())
    return LocalSteps(unused, own.outer(gossip, *values), SyncSchedule(8, 1, own.fragments))


@functools.partial(jax.jit, static_argnums=0)
def _start(own: Setting, params: Any) -> tuple[FragmentState, ...]:
    return jax.vmap(_local_steps(own, (0.0, 0.0)).init)(params).fragments


@functools.partial(jax.jit, static_argnums=0)
def _exchange(own: Setting, state: FragmentState, values: Any, round_: int, step: int) -> Any:
    key = jax.random.fold_in(jax.random.key(0), step)
    exchange = functools.partial(_local_steps(own, values).exchange, round_=round_, key=key)
    return jax.vmap(exchange, axis_name="node")(state)


@jax.jit
def _add(params: Any, correction: Any) -> Any:
    return jax.tree.map(lambda x, y: x if y is None else x + y, params, correction)


@functools.cache
def _loss_of_mean() -> Callable[[Any, Any], jax.Array]:
    run = _run(4, 1, 0, True)

    def loss(params: Any, batch: Any) -> jax.Array:
        model = run.model.bind(nodes.mean(params), run.model.statistics, run.model.frozen)
        return run.task.loss(model, batch, None, False)[0]

    return jax.jit(loss)


def curve(own: Setting, seed: int, is_tuning: bool, evaluations: int) -> list[float]:
    """Returns the mean model's loss at evenly spaced steps, on the test or validation split."""
    is_local, sync = own.method != "all-reduce", own.sync
    accumulated = 1 if is_local else sync.every
    run = _run(own.nodes, accumulated, seed, is_tuning)
    # An exact all-reduce equals one node that gets all batches, which is faster to simulate.
    count = 1 if not is_local and own.form == "float32" else own.nodes
    step_all = _step(count, accumulated, None if is_local or count == 1 else str(own.form))
    state = _run(count, accumulated, seed, is_tuning).initial_state()
    batches, losses = run.node_batches(None), []
    test = data.EvenlySpaced(run.dataset.test, run.config.eval_examples)
    held_out = [test.take(rows) for rows in np.arange(len(test)).reshape(-1, 32)]
    values = np.float32([own.outer_rate, own.momentum])
    shared = dataclasses.replace(own, link="", rate=0, outer_rate=0, momentum=0)
    fragments = list(_start(shared, state.params)) if is_local else []

    for step in range(len(batches)):
        batch = jax.tree.map(lambda x: x.reshape(count, -1, *x.shape[2:]), batches[step])
        state = step_all(state, batch, np.float32(own.rate))
        events = [("start", sync.started(step)), ("finish", sync.finished(step))]
        for what, due in events[:: -1 if sync.delay else 1] if is_local else []:
            if due is None or due.round < 0:
                continue
            fragment = fragments[due.fragment]
            if what == "start":
                now = jax.tree.map(_copy, state.params, fragment.anchor)
                fragments[due.fragment] = fragment._replace(snapshot=now)
            else:
                change, fragments[due.fragment] = _exchange(
                    shared, fragment, values, due.round, step
                )
                state = dataclasses.replace(state, params=_add(state.params, change))
        if (step + 1) % (len(batches) // evaluations) == 0:
            losses.append(float(np.mean([_loss_of_mean()(state.params, x) for x in held_out])))
    return losses


def _copy(x: jax.Array, anchor: jax.Array | None) -> jax.Array | None:
    return None if anchor is None else x.copy()
