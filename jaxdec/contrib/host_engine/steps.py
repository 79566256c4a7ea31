"""Optimizer steps for one node that communicates over MPI.

One variant averages gradients by all-reduce. The other gossips the parameters while the gradient is
being computed.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import ArrayLike

from jaxdec import topology
from jaxdec._typing import PyTree
from jaxdec.algorithms.averaging import divided_by_weight
from jaxdec.config.settings import AlgorithmSettings, Settings
from jaxdec.contrib.host_engine import buckets
from jaxdec.contrib.host_engine.buckets import Buckets
from jaxdec.contrib.host_engine.compression import Compressor
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.contrib.host_engine.rounds import NeighbourTable
from jaxdec.engines import encoding
from jaxdec.engines.encoding import Weight
from jaxdec.gossip import PrecomputedGossip
from jaxdec.gossip.packing import unravel
from jaxdec.run.node_step import shared_key
from jaxdec.run.optimizer import infinite_entries
from jaxdec.run.program import Program
from jaxdec.xla.calls import determinism, donation


def _delivered(settings: Settings, delta: PyTree = None) -> PrecomputedGossip:
    return PrecomputedGossip(topology.isolated(settings.nodes), delta=delta)


def _clipping(norm: float) -> Callable[[PyTree], PyTree]:
    """Returns a function that clips gradients by their global norm."""
    clip = optax.clip_by_global_norm(norm)
    return determinism.jit(lambda gradients: clip.update(gradients, optax.EmptyState())[0])


class GossipStepper:
    """Takes gossip steps, and sends the parameters while their gradient is being computed.

    A step is X ← W X + u, with parameters X and mixing matrix W. The optimizer computes its update
    u from the gradient at X and from the averaged parameters W X.

    Parameters are sent in groups called buckets. A bucket is updated as soon as the neighbours'
    values for it have arrived. The result is sent at once for the next step, which keeps the
    network busy. Any clipping uses the norm of the whole gradient, before the first bucket is
    updated.

    Args:
      program: A run whose gossip does not depend on the current gradient.
      node: The index of this node.
      params: The node's parameters.
      opt_state: The node's optimizer state.
    """

    def __init__(self, program: Program, node: int, params: PyTree, opt_state: PyTree):
        self._program, self._rounds = program, NeighbourTable(program.topology, node)
        self._buckets = Buckets(params)
        states = self._buckets.split_state(program.tx, opt_state)
        parts = list(zip(states, self._buckets.split(params), strict=True))
        self._structures: list[Any] = [jax.tree.structure(part) for part in parts]
        # Lists of leaves dispatch faster than trees. Steps donate them, so they are copied: the
        # caller keeps its arrays, and no two buckets share one.
        self._leaves = [jax.tree.leaves(jax.tree.map(jnp.copy, part)) for part in parts]
        self._settings, self._algorithm = program.settings, program.algorithm
        clip = (program.settings.scaled or program.settings.algorithm).clip_norm
        self._clip = None if clip is None else _clipping(clip)
        if clip is not None:  # Keeps the state's structure, without clipping each bucket again.
            named = program.settings.algorithm
            unclipped = AlgorithmSettings(named.name, {**named.options, "clip_norm": float("inf")})
            settings = dataclasses.replace(program.settings, algorithm=unclipped)
            self._algorithm = dataclasses.replace(program.algorithm, settings=settings)
        self._message = determinism.jit(self._make_message, static_argnames=("number", "is_mean"))
        static = ("number", "weights", "is_mean")
        self._step = donation.CheckedJit(
            self._take_bucket, static_argnames=static, donate_argnums=1
        )
        self._own: list[list[jax.Array]] = []
        self._arrived: list[Future[list[np.ndarray]]] = []
        self._compressor = Compressor() if program.settings.wire_compression else None
        self._rows = self._empty_rows()

    @property
    def params(self) -> PyTree:
        of_buckets = zip(self._leaves, self._buckets.members, strict=True)
        return self._buckets.tree([x for leaves, own in of_buckets for x in leaves[-len(own) :]])

    @property
    def opt_state(self) -> PyTree:
        return buckets.join([state for state, _ in self._parts()])

    def _parts(self) -> Iterator[tuple[PyTree, PyTree]]:
        for structure, leaves in zip(self._structures, self._leaves, strict=True):
            yield structure.unflatten(leaves)

    @property
    def wire_share(self) -> float:
        return 1.0 if self._compressor is None else self._compressor.share

    @property
    def like(self) -> list[np.ndarray]:
        """Templates for the receive buffers, one for each group of parameters that is sent."""
        if self._compressor is None:
            return self._rows
        return [self._compressor.longest(row) for row in self._rows]

    def _empty_rows(self) -> list[np.ndarray]:
        make = functools.partial(self._make_message, step=0, is_mean=False)
        made = [
            jax.eval_shape(functools.partial(make, number=number), part)
            for number, (_, part) in enumerate(self._parts())
        ]
        return [buckets.ravel([np.empty(x.shape, x.dtype) for x in pieces]) for pieces in made]

    def begin(self, exchange: BackgroundExchange, step: int) -> None:
        self._exchange = exchange
        self._own, self._arrived = [], []
        is_mean = self._rounds.is_mean(step)
        for number, (_, part) in enumerate(self._parts()):
            self._send(step, number, self._message(part, step, number=number, is_mean=is_mean))

    def take(self, step: int, gradients: PyTree, weight: ArrayLike = 1.0) -> None:
        del weight  # Gossip weights all nodes equally.
        if self._clip is not None:
            gradients = self._clip(gradients)
        weights, is_mean = self._rounds.weights(step), self._rounds.is_mean(step + 1)
        own, arrived = self._own, self._arrived
        self._own, self._arrived = [], []
        for number, gradient in enumerate(self._buckets.leaves(gradients)):
            theirs = self._exchange.get(arrived[number])
            if self._compressor is not None and weights is not None:
                theirs = [self._compressor.restore(each, self._rows[number]) for each in theirs]
            self._leaves[number], message = self._step(
                gradient,
                self._leaves[number],
                own.pop(0),
                theirs,
                step,
                number=number,
                weights=weights,
                is_mean=is_mean,
            )
            if step + 1 < self._program.settings.steps:
                self._send(step + 1, number, message)

    def _send(self, step: int, number: int, pieces: list[jax.Array]) -> None:
        self._own.append(pieces)
        message = buckets.ravel(pieces)
        if self._compressor is not None and self._rounds.has_receivers(step):
            message = self._compressor.compress(message)
        self._arrived.append(self._exchange.start(step, number, message))

    def _make_message(self, part: PyTree, step: Any, number: int, is_mean: bool) -> list[jax.Array]:
        """Encodes `part`, the `number`-th group of parameters, in the dtype used for sending.

        `is_mean` says that the step averages all nodes by all-reduce, which cannot sum encoded
        arrays. In that case, the arrays are encoded and then decoded, which only rounds them.
        """
        shared = shared_key(self._settings.seed, step, self._settings.nodes)
        if self._settings.has_infinite:
            part = infinite_entries.zeroed(part)
        leaves = jax.tree.leaves(part)
        form = self._program.gossip.format(leaves[0].dtype)
        indexed = zip(self._buckets.members[number], leaves, strict=True)
        messages = encoding.encode(form, indexed, shared)
        decode = functools.partial(encoding.decode, form)
        return jax.tree.map(decode, leaves, messages) if is_mean else messages

    def _take_bucket(
        self,
        gradient: list[jax.Array],
        old: list[jax.Array],
        own: list[jax.Array],
        theirs: list[jax.Array],
        step: jax.Array,
        number: int,
        weights: tuple[Weight, ...] | None,
        is_mean: bool,
    ) -> tuple[list[jax.Array], list[jax.Array]]:
        """Applies gossip and the optimizer update to bucket `number`, one group of the parameters.

        Args:
          gradient: The gradient of the bucket's parameters.
          old: The bucket's optimizer state and parameters, flattened.
          own: The encoded parameters that this node sent.
          theirs: The encoded parameters received from each neighbour. If this step takes a global
            average, it holds one array instead, the sum over all nodes.
          step: The current step.
          number: The index of the bucket.
          weights: The neighbours' mixing weights, or None if this step takes a global average.
          is_mean: Whether step `step + 1` takes a global average. This affects only the format of
            the message that is returned for that step.

        Returns:
          The updated version of `old`, and the encoded parameters to send in the next step.
        """
        state, part = self._structures[number].unflatten(old)
        leaves = jax.tree.leaves(part)
        structure: Any = jax.tree.structure(part)
        if weights is None:
            means = unravel(theirs[0] / self._settings.nodes, leaves)
            deltas = jax.tree.map(lambda x, q, mean: (mean - q).astype(x.dtype), leaves, own, means)
        else:
            form = self._program.gossip.format(leaves[0].dtype)
            delta = functools.partial(encoding.mixing_delta, form, weights)
            deltas = jax.tree.map(delta, leaves, own, *(unravel(x, own) for x in theirs))
        delivered = _delivered(self._program.settings, structure.unflatten(deltas))
        tx = self._algorithm(delivered)
        updates, state = tx.update(structure.unflatten(gradient), state, part, phase=0)
        part = optax.apply_updates(part, updates)
        return jax.tree.leaves((state, part)), self._make_message(part, step + 1, number, is_mean)


class AllReduceStepper:
    """Takes data-parallel steps: applies the optimizer to the mean gradient of all nodes.

    Args:
      program: A run of the algorithm "allreduce".
      params: The node's parameters.
      opt_state: The node's optimizer state.
    """

    like: tuple[np.ndarray, ...] = ()
    wire_share = 1.0

    def __init__(self, program: Program, params: PyTree, opt_state: PyTree):
        self._program, self._buckets = program, Buckets(params)
        self.params, self.opt_state = jax.tree.map(jnp.copy, (params, opt_state))
        self._update = donation.CheckedJit(self._step, donate_argnums=(1, 2))

    def begin(self, exchange: BackgroundExchange, step: int) -> None:
        del step
        self._exchange = exchange

    def take(self, step: int, gradients: PyTree, weight: ArrayLike = 1.0) -> None:
        arrived = []
        for number, leaves in enumerate(self._buckets.leaves(gradients)):
            # The last entry of each message sums the weights.
            message = buckets.ravel([*leaves, np.ones(1, leaves[0].dtype)])
            message *= np.asarray(weight, message.dtype)
            arrived.append(self._exchange.start(step, number, message))
        sums = [self._exchange.get(each)[0] for each in arrived]
        self.params, self.opt_state = self._update(sums, self.opt_state, self.params)

    def _step(self, sums: list[jax.Array], opt_state: PyTree, params: PyTree) -> Any:
        parts = [
            jax.tree.unflatten(
                jax.tree.structure(part),
                unravel(divided_by_weight(total[:-1], total[-1]), jax.tree.leaves(part)),
            )
            for total, part in zip(sums, self._buckets.split(params), strict=True)
        ]
        tx = self._program.algorithm(_delivered(self._program.settings))
        updates, opt_state = tx.update(buckets.join(parts), opt_state, params, phase=0)
        return optax.apply_updates(params, updates), opt_state


def stepper(
    program: Program, node: int, params: PyTree, opt_state: PyTree
) -> tuple[AllReduceStepper | GossipStepper, NeighbourTable]:
    """Creates the two objects that the node with index `node` needs to take optimizer steps.

    The first holds `params` and `opt_state`, and applies updates to them. The second, a
    `NeighbourTable`, tells which neighbours the node sends to and receives from at each step.
    """
    if program.settings.algorithm.name == "allreduce":
        complete = topology.complete(program.settings.nodes)
        return AllReduceStepper(program, params, opt_state), NeighbourTable(complete, node)
    return GossipStepper(program, node, params, opt_state), NeighbourTable(program.topology, node)
