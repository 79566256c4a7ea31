"""Trains a setting on simulated nodes, with the loss and the optimizers that `jaxdec.fit` uses.

`fit` would compile a whole training step for each hyperparameter, fragment and partner, which takes
longer than these runs. Here, all runs share one node's step, and exchanges compile on their own.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.worth import tasks
from experiments.worth.setting import GROUPS, Cell, Setting, schedule, steps
from jaxdec import Gossip, algorithms, data, topology
from jaxdec.algorithms.local_updates import FragmentState, LocalSteps, SyncSchedule
from jaxdec.training.build import Run, build

Arrays = list[jax.Array]  # The leaves of one node's parameters, or of one fragment.
INNER = ("momentum", "weight_decay", "b1", "b2", "adam_scale", "embedding_scale")


def _run(cell: Cell, setting: Setting, seed: int, is_tuning: bool) -> Run:
    config = tasks.config_of(cell.task)
    # An exact all-reduce equals one node that gets all batches, which is faster to simulate.
    config.nodes = 1 if cell.method == "all-reduce" else cell.nodes
    config.seed, config.steps = seed, steps(cell, setting)
    config.batch_size *= cell.nodes * setting.accumulate
    config.schedule.name = setting.decay
    config.schedule.warmup_steps = round(setting.warmup * config.steps)
    config.algorithm.learning_rate = setting.rate
    if is_tuning:
        config.data.validation_split = 0.1
    return build(config)


@functools.cache
def _example(task: str) -> Run:
    return build(tasks.config_of(task))


def _loss(task: str, params: Arrays, frozen: Any, batch: Any) -> tuple[jax.Array, Any]:
    run = _example(task)
    model = run.model.bind(_tree(task, params), run.model.statistics, frozen)
    loss, metrics = run.task.loss(model, batch, None, False)
    return loss, metrics.get("weight", 1.0)


def _tree(task: str, leaves: Arrays) -> Any:
    return jax.tree.unflatten(jax.tree.structure(_example(task).model.params), leaves)


def _inner(optimizer: str, rate: Any, values: Any) -> optax.GradientTransformationExtraArgs:
    options = dict(zip(INNER, values, strict=True), clip_norm=1.0)
    if optimizer != "muon_adamw":
        options["b1"] = options.pop("momentum")
        del options["adam_scale"], options["embedding_scale"]
    return algorithms.by_name(optimizer, Gossip(topology.isolated(1)), lambda _: rate, **options)


@functools.cache
def _local_step(task: str, optimizer: str) -> Callable[..., Any]:
    gradient = jax.jit(jax.grad(functools.partial(_loss, task), has_aux=True))

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def update(params: Arrays, state: Any, grads: Arrays, rate: Any, values: Any) -> Any:
        tx = _inner(optimizer, rate, values)
        updates, state = tx.update(_tree(task, grads), state, _tree(task, params), phase=0)
        return optax.apply_updates(params, jax.tree.leaves(updates)), state

    def step(params: Arrays, state: Any, frozen: Any, batch: Any, rate: Any, values: Any) -> Any:
        return update(params, state, gradient(params, frozen, batch)[0], rate, values)

    return step


def _outer(method: str, wire: str, n: int, values: Any) -> LocalSteps:
    if method == "gossip":
        gossip = Gossip(topology.one_peer_exponential(n), wire_dtype="int8")
    else:
        gossip = Gossip(topology.complete(n), wire_dtype=wire if method == "exact" else None)
    name = {"exact": "diloco", "sparse": "sparseloco"}.get(method, "nesterov")
    unused = optax.with_extra_args_support(optax.identity())
    return LocalSteps(unused, algorithms.outer.NAMES[name](gossip, *values), SyncSchedule(1, 1))


@jax.jit
def _stack(parts: Sequence[Arrays]) -> Arrays:
    return [jnp.stack(each) for each in zip(*parts, strict=True)]


@functools.partial(jax.jit, static_argnums=(0, 1))
def _start(method: str, wire: str, stacked: Arrays) -> FragmentState:
    return jax.vmap(_outer(method, wire, len(stacked[0]), (0.0, 0.0)).init)(stacked).fragments[0]


@functools.partial(jax.jit, static_argnums=(0, 1))
def _exchange(
    method: str,
    wire: str,
    state: Any,
    parts: Sequence[Arrays],
    shares: Any,
    values: Any,
    round_: int,
    key: Any,
) -> tuple[list[Arrays], FragmentState]:
    """Returns each node's corrected fragment. `shares` are the nodes' weights, with a mean of 1."""

    def exchange(state: FragmentState, now: Arrays, share: jax.Array) -> Any:
        sent = jax.tree.map(lambda x, z: x + (share - 1) * (x - z), state.snapshot, state.anchor)
        outer = _outer(method, wire, len(parts), values)
        new = outer.exchange(state._replace(snapshot=sent), round_, jax.random.key(key))[1]
        return jax.tree.map(lambda x, z, old: x + (z - old), now, new.anchor, state.snapshot), new

    corrected, state = jax.vmap(exchange, axis_name="node")(state, _stack(parts), shares)
    return [[x[i] for x in corrected] for i in range(len(parts))], state


def train(cell: Cell, setting: Setting, run: Run) -> Arrays:
    """Returns the final mean model. A slow node skips steps, and its schedule follows the time."""
    sync, n = schedule(cell, setting), run.settings.nodes
    assert sync is not None
    first = jax.tree.map(lambda x: x[0], run.initial_state().params)
    inner = jnp.float32([getattr(setting, name) for name in INNER])
    outer = np.float32([setting.outer_rate, setting.outer_momentum])
    params = [[jnp.array(x) for x in jax.tree.leaves(first)] for _ in range(n)]
    fresh = _inner(cell.optimizer, 0.0, inner).init(first)
    states = [jax.tree.map(jnp.array, fresh) for _ in range(n)]
    speeds, in_time = np.transpose(GROUPS.get(cell.group, [(1.0, True)] * n))
    owners = sync.assign(first)
    indices = [[i for i in sorted(owners) if owners[i] == j] for j in range(sync.fragments)]

    def parts(fragment: int) -> list[Arrays]:
        return [[own[i] for i in indices[fragment]] for own in params]

    has_outer = n > 1 or list(outer) != [1, 0]
    fragments = [_start(cell.method, setting.wire, _stack(parts(j))) for j in range(sync.fragments)]
    work, shares = np.zeros((2, sync.fragments, n), np.float32)
    batches, frozen = run.node_batches(None), _example(cell.task).model.frozen
    rates = np.array(run.settings.schedule(np.arange(len(batches))), np.float32)
    local_step = _local_step(cell.task, cell.optimizer)
    for step, rate in enumerate(rates):
        batch, works = batches[step], np.floor((step + 1) * speeds) > np.floor(step * speeds)
        for i in np.flatnonzero(works):
            own = {name: x[i] for name, x in batch.items()}
            own = tasks.as_last_node_has_it(cell.task, own) if i == n - 1 else own
            params[i], states[i] = local_step(params[i], states[i], frozen, own, rate, inner)
        work += works * in_time
        events = [("start", sync.started(step)), ("finish", sync.finished(step))]
        for what, due in events[:: -1 if sync.delay else 1] if has_outer else []:
            if due is None or due.round < 0:
                continue
            j = due.fragment
            if what == "start":
                weights = work[j] if cell.weights == "work" else np.minimum(work[j], 1)
                shares[j], work[j] = weights / weights.mean(), 0
                fragments[j] = fragments[j]._replace(snapshot=_stack(parts(j)))
                continue
            given = fragments[j], parts(j), shares[j].copy(), outer, due.round, step
            corrected, fragments[j] = _exchange(cell.method, setting.wire, *given)
            for own_params, new in zip(params, corrected, strict=True):
                for i, x in zip(indices[j], new, strict=True):
                    own_params[i] = x
    last = shares[-1] if has_outer else None
    return [jnp.float32(np.average(x, 0, last)) for x in _stack(params)]


_held_out_loss = jax.jit(_loss, static_argnums=0)


def final_loss(cell: Cell, setting: Setting, seed: int, is_tuning: bool) -> float:
    """Returns the final model's loss on the test or the validation split.

    If nodes have different data, it is the loss on data like the last node's.
    """
    run = _run(cell, setting, seed, is_tuning)
    params, frozen = train(cell, setting, run), _example(cell.task).model.frozen
    test = data.EvenlySpaced(run.dataset.test, run.config.eval_examples or len(run.dataset.test))
    rows = np.arange(len(test))
    if run.config.data.partition == "by_class":
        classes = run.dataset.train.take(run.parts[-1])["labels"]
        rows = rows[np.isin(test.take(rows)["labels"], classes)]
    chunks = (test.take(x) for x in np.split(rows, range(32, len(rows), 32)))
    held_out = (tasks.as_last_node_has_it(cell.task, x) for x in chunks)
    losses, weights = np.transpose([_held_out_loss(cell.task, params, frozen, x) for x in held_out])
    return float(np.average(losses, weights=weights))
