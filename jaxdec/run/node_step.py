"""One node's training step: the gradient, and then the optimizer's update."""

import dataclasses
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms.keywords import FUNCTIONS, NODE_KEY, STEP, node_key
from jaxdec.gossip import Gossip, PrecomputedGossip
from jaxdec.models.adapters.base import by_name, replace_leaves
from jaxdec.run import plateau
from jaxdec.run.gradient import VALUE, Interleave, Mix, make_gradient, make_value_fn
from jaxdec.run.shares import Shares
from jaxdec.run.tasks.assignments import ASSIGNED
from jaxdec.run.tasks.objective import MODEL_STATE, WEIGHT, MeshObjective, Objective
from jaxdec.workdir.state import NODE, TrainState
from jaxdec.xla.scheduling.sequential import with_sequential_products

# (state, batch, frozen, phase=) → (state, metrics) for one node.
NodeStep = Callable[..., tuple[TrainState, dict[str, jax.Array]]]


@dataclasses.dataclass(frozen=True)
class OverlappedGossip:
    """Overlaps the gossip of the parameters with the computation of the gradient.

    Attributes:
      gossip: The gossip operator.
      algorithm: The factory of an algorithm that gossips the parameters once per step. The values
        sent must not depend on that step's gradient.
      replaces_params: Whether the update only needs the parameters after gossip, so that the
        original ones can be freed.
      interleave: Transforms the body of the microbatch loop to alternate collectives with
        computation. See `overlap.interleave_collectives`.
    """

    gossip: Gossip
    algorithm: Callable[[Gossip], optax.GradientTransformationExtraArgs]
    replaces_params: bool
    interleave: Interleave

    def mix(self, phase: int, key: jax.Array) -> Mix:
        """Returns a function `(params, i, pieces)` that gossips one chunk of the parameters.

        The function divides each array into `pieces` chunks and gossips chunk `i`. `phase` is the
        index of the mixing matrix, and `key` is the PRNG key for gossip.
        """
        return lambda params, i, pieces: self.gossip.mixed(params, phase, key, (i, pieces))

    def exchanged(
        self, params: PyTree, mixed: PyTree
    ) -> tuple[PyTree, optax.GradientTransformationExtraArgs]:
        """Prepares the optimizer update for a step whose gossip has already run.

        `params` and `mixed` are the parameters before and after gossip. Returns the parameters to
        pass to the optimizer, and an optax transform that reuses `mixed` instead of communicating.
        """
        if self.replaces_params:
            params, delta = mixed, jax.tree.map(jnp.zeros_like, mixed)
        else:
            delta = jax.tree.map(jnp.subtract, mixed, params)
        return params, self.algorithm(PrecomputedGossip(self.gossip.topology, delta=delta))


def make_node_step(
    objective: Objective,
    tx: optax.GradientTransformationExtraArgs,
    *,
    accumulate: int = 1,
    seed: int | jax.Array = 0,
    axes: str | tuple[str, ...] = "node",
    unrolled_ends: bool = False,
    in_halves: bool = False,
    overlapped: OverlappedGossip | None = None,
    extra_args: Collection[str] = (),
    shares: Shares | None = None,
    may_search: bool = False,
    identity: np.uint32 | None = None,
    mass: jax.Array | None = None,
) -> NodeStep:
    """Returns a function that runs one node's training step.

    The function is `(state, batch, frozen, *, phase) -> (state, metrics)`. `frozen` holds the
    parameters that are not trained, and `phase` is the number of a step that communicates as this
    one does. Given a tuple of those for a whole period, the optimizer gets a traced phase.

    Args:
      objective: The model and its loss.
      tx: The decentralized optimizer.
      accumulate: The number of equal microbatches per step.
      seed: The seed for the PRNG keys of the model and of gossip.
      axes: The names of the mapped axes that enumerate the nodes.
      unrolled_ends: Whether the first and last microbatches run outside the accumulation loop, so
        that communication can overlap with them.
      in_halves: Whether the microbatches run in two loops, with a transfer beside each.
      overlapped: Overlaps gossip with the gradient. If None, gossip happens inside `tx.update`.
      extra_args: Which of "value", "grad", "value_fn", "obj_fn" and "weight" to pass to
        `tx.update`. The first four are as in optax. "weight" is a metric of the loss, such as the
        batch's token count. It may also list `STEP`, the run's step, `NODE`, the node's index,
        `ASSIGNED`, the changes that the loss made to the parameters, `NODE_KEY` and `MODEL_STATE`.
      shares: Each node's own number of microbatches. The batch then comes from `shares.deal`.
        If the loss reports no "weight", that is the node's share.
      may_search: Whether `tx` may call "value_fn" in a loop or branch that differs between nodes.
      identity: The index of the node, if the mapped axes do not enumerate all nodes.
      mass: A factor on this node's weight in the mean loss, which `reduce_on_plateau` gets.
    """
    sharing: Any = {"shares": shares, "axes": axes}
    if objective.assigned or objective.has_infinite or MODEL_STATE in extra_args:
        overlapped = None  # It would send only the parameters, and before `tx` has prepared them.
    interleave: Any = {} if overlapped is None else {"interleave": overlapped.interleave}
    gradient = make_gradient(
        objective,
        accumulate=accumulate,
        unrolled_ends=unrolled_ends,
        in_halves=in_halves,
        with_value="value" in extra_args,
        **interleave,
        **sharing,
    )
    of_value_fn = dataclasses.replace(objective, in_lockstep=not may_search)
    value = make_value_fn(of_value_fn, accumulate, **sharing)

    def node_step(
        state: TrainState, batch: PyTree, frozen: PyTree, *, phase: Any
    ) -> tuple[TrainState, dict[str, jax.Array]]:
        if isinstance(phase, tuple):
            phase = jnp.asarray(phase)[state.step % len(phase)]
        own, shared = _keys(seed, state.step, axes)
        key = own if shares is None else _microbatch_keys(seed, state.step, axes, shares)
        node: Any = identity
        if identity is None and (NODE in extra_args or objective.advanced_keys):
            node = jax.lax.axis_index(axes)
        statistics = objective.reseeded(state.statistics, node, seed)
        given = state.params, statistics, objective.at_step(frozen, state.step), batch, key
        if overlapped is None:
            (metrics, grads), statistics, params = gradient(*given)
            update = tx.update
        else:
            (metrics, grads), statistics, mixed = gradient(*given, overlapped.mix(phase, shared))
            params, after_exchange = overlapped.exchanged(state.params, mixed)
            update = after_exchange.update
        if shares is not None:  # An all-reduce and the logged means count each microbatch once.
            metrics.setdefault(WEIGHT, shares.count(axes) / accumulate)
        offered = {
            "value": metrics.pop(VALUE, None),
            "grad": grads,
            **dict.fromkeys(FUNCTIONS, lambda params: value(params, given[1:])),
            MODEL_STATE: by_name(statistics),
            STEP: state.step,
            WEIGHT: metrics.get(WEIGHT),
            ASSIGNED: metrics.pop(ASSIGNED, None),
            NODE: node,
            NODE_KEY: node_key(own) if NODE_KEY in extra_args else None,
        }
        extra = {"phase": phase, "key": shared} | {name: offered[name] for name in extra_args}
        if isinstance(objective, MeshObjective) and objective.orders_products:
            update = with_sequential_products(update)
        if "value" in extra and plateau.names(state.opt_state) and jax.lax.axis_size(axes) > 1:
            weight = metrics.get(WEIGHT) if mass is None else mass * metrics.get(WEIGHT, 1)
            update = plateau.with_mean_loss(update, axes, weight)
        updates, opt_state = update(grads, state.opt_state, params, **extra)
        if MODEL_STATE in extra_args:
            updates, exchanged = updates
            statistics = replace_leaves(statistics, exchanged)
        outputs = {f"train/{name}_nodes": x for name, x in metrics.items()}
        outputs["train/gradient_norm_nodes"] = _norm(grads)
        params = optax.apply_updates(params, updates)
        statistics = objective.reseeded(statistics, node, seed, back=True)
        return TrainState(state.step + 1, params, statistics, opt_state), outputs

    return node_step


def _norm(tree: PyTree) -> jax.Array:
    """Computes `optax.tree.norm`, without compiling a zero imaginary part for each array."""
    return jnp.sqrt(sum((x * x.conj()).real.sum() for x in jax.tree.leaves(tree)))


def shared_key(seed: int | jax.Array, step: jax.Array, nodes: int) -> jax.Array:
    """Returns the PRNG key that the optimizers of all nodes get in a step."""
    return jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), step), nodes)


def _microbatch_keys(
    seed: int | jax.Array, step: jax.Array, axes: Any, shares: Shares
) -> jax.Array:
    """Returns the PRNG keys that this node's microbatches would have with equal shares."""
    key = jax.random.fold_in(jax.random.key(seed), step)

    def of_microbatch(number: jax.Array) -> jax.Array:
        node, index = jnp.divmod(number, shares.mean)
        return jax.random.split(jax.random.fold_in(key, node), shares.mean)[index]

    return jax.vmap(of_microbatch)(jnp.asarray(shares.numbers)[jax.lax.axis_index(axes)])


def _keys(seed: int | jax.Array, step: jax.Array, axes: Any) -> tuple[jax.Array, jax.Array]:
    """Returns two independent PRNG keys for a step: this node's, and one that all nodes share."""
    key = jax.random.fold_in(jax.random.key(seed), step)
    return (
        jax.random.fold_in(key, jax.lax.axis_index(axes)),
        jax.random.fold_in(key, jax.lax.axis_size(axes)),
    )
