"""The steps of a node, bucket by bucket: gossip that overlaps the gradient, or all-reduce."""

import functools
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import ArrayLike

from jaxdec import topology
from jaxdec._typing import PyTree
from jaxdec.algorithms.allreduce import divided_by_weight
from jaxdec.engines.host import buckets
from jaxdec.engines.host.buckets import Buckets
from jaxdec.engines.host.compression import Compressor
from jaxdec.engines.host.exchange import Exchange
from jaxdec.engines.host.rounds import Rounds, Weight
from jaxdec.gossip import Delivered, difference, wire
from jaxdec.training.build import Run
from jaxdec.training.configuration import factories


class Stepper(Protocol):
    """Takes the steps of a run's algorithm on one node."""

    @property
    def params(self) -> PyTree: ...

    @property
    def opt_state(self) -> PyTree: ...

    @property
    def wire_share(self) -> float:
        """The bytes sent, divided by those of the messages before compression."""
        ...

    def begin(self, exchange: Exchange, step: int) -> None:
        """Start the exchange that a step needs."""

    def take(self, step: int, gradients: PyTree, weight: ArrayLike = 1.0) -> None:
        """Take a step, with the gradients of `params` on a batch of some weight."""


def _delivered(run: Run, delta: PyTree = None) -> Delivered:
    return Delivered(topology.isolated(run.config.nodes), delta=delta)


def _clipping(norm: float) -> Callable[[PyTree], PyTree]:
    """Clips gradients by their global norm."""
    clip = optax.clip_by_global_norm(norm)
    return jax.jit(lambda gradients: clip.update(gradients, optax.EmptyState())[0])


class GossipStepper:
    """Gossip steps X⁺ = W X + u(G; W X): models travel while the gradient is computed.

    A bucket is stepped, and its next model sent, as soon as the gradients and its neighbours' are
    there: the link does not wait for the rest. Gradients are clipped by their norm over all.

    Args:
      run: of a config whose gossip does not wait for gradients.
      node: its number.
      params: of the node.
      opt_state: likewise.
    """

    def __init__(self, run: Run, node: int, params: PyTree, opt_state: PyTree):
        self._run, self._rounds = run, Rounds(run.topology, node)
        self._buckets = Buckets(params)
        states = self._buckets.split_state(run.tx, opt_state)
        parts = list(zip(states, self._buckets.split(params), strict=True))
        self._structures: list[Any] = [jax.tree.structure(part) for part in parts]
        # The leaves of each, which are quicker to dispatch than trees. Steps overwrite them; the
        # caller's stay, and no two buckets share one.
        self._leaves = [jax.tree.leaves(jax.tree.map(jnp.copy, part)) for part in parts]
        self._config = run.config.copy_and_resolve_references()
        clip = run.config.algorithm.clip_norm
        self._clip = None if clip is None else _clipping(clip)
        if clip is not None:  # which has a state of its own, and is done for all buckets at once
            self._config.algorithm.clip_norm = float("inf")
        self._message = jax.jit(self._make_message, static_argnames=("number", "is_mean"))
        static = ("number", "weights", "is_mean")
        self._step = jax.jit(self._take_bucket, static_argnames=static, donate_argnums=1)
        self._own: list[list[jax.Array]] = []
        self._arrived: list[Future[list[np.ndarray]]] = []
        self._compressor = Compressor() if run.config.wire_compression else None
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
        """Arrays of the shapes and dtypes of the neighbours' messages."""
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

    def begin(self, exchange: Exchange, step: int) -> None:
        self._exchange = exchange
        self._own, self._arrived = [], []
        is_mean = self._rounds.is_mean(step)
        for number, (_, part) in enumerate(self._parts()):
            self._send(step, number, self._message(part, step, number=number, is_mean=is_mean))

    def take(self, step: int, gradients: PyTree, weight: ArrayLike = 1.0) -> None:
        del weight  # gossip weights all nodes equally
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
                own[number],
                theirs,
                step,
                number=number,
                weights=weights,
                is_mean=is_mean,
            )
            if step + 1 < self._run.config.steps:
                self._send(step + 1, number, message)

    def _send(self, step: int, number: int, pieces: list[jax.Array]) -> None:
        self._own.append(pieces)
        message = buckets.ravel(pieces)
        if self._compressor is not None and self._rounds.has_receivers(step):
            message = self._compressor.compress(message)
        self._arrived.append(self._exchange.start(step, number, message))

    def _make_message(self, part: PyTree, step: Any, number: int, is_mean: bool) -> list[jax.Array]:
        """Encode the leaves of a bucket for the wire; for an exact mean, decode them again."""
        key = jax.random.fold_in(jax.random.key(self._config.seed), step)
        shared = jax.random.fold_in(key, self._config.nodes)
        pieces = []
        for at, leaf in zip(self._buckets.members[number], jax.tree.leaves(part), strict=True):
            message, decode = self._encode(leaf, jax.random.fold_in(shared, at))
            pieces.append(decode(message) if is_mean else message)
        return pieces

    def _encode(self, leaf: jax.Array, key: jax.Array) -> tuple[jax.Array, wire.Decode]:
        return self._run.gossip.format(leaf.dtype).encode(leaf, key)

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
        """Update a bucket; returns its leaves, in the order of the old ones, and its message."""
        state, part = self._structures[number].unflatten(old)
        leaves = jax.tree.leaves(part)
        structure: Any = jax.tree.structure(part)
        if weights is None:
            means = buckets.unravel(theirs[0] / self._config.nodes, leaves)
            mixed = [mean - x for mean, x in zip(means, own, strict=True)]
        else:
            mixed = self._deltas(leaves, own, theirs, weights)
        deltas = [delta.astype(x.dtype) for delta, x in zip(mixed, leaves, strict=True)]
        delivered = _delivered(self._run, structure.unflatten(deltas))
        tx = factories.make_algorithm(self._config, delivered)
        updates, state = tx.update(structure.unflatten(gradient), state, part, phase=0)
        part = optax.apply_updates(part, updates)
        return jax.tree.leaves((state, part)), self._make_message(part, step + 1, number, is_mean)

    def _deltas(
        self,
        leaves: list[jax.Array],
        own: list[jax.Array],
        theirs: list[jax.Array],
        weights: tuple[Weight, ...],
    ) -> list[jax.Array]:
        # Only what reads messages is used, which no key has part in.
        encoded = [self._encode(x, jax.random.key(0)) for x in leaves]
        heard = [buckets.unravel(row, [like for like, _ in encoded]) for row in theirs]
        found = []
        for x, (_, decode), *messages in zip(leaves, encoded, own, *heard, strict=True):
            q, *others = map(decode, messages)
            received = [
                (other, mine, whole) for other, (whole, mine) in zip(others, weights, strict=True)
            ]
            is_lossy = self._run.gossip.format(x.dtype).rounds(x.dtype)
            found.append(difference(q, received, is_lossy=is_lossy))
        return found


class AllReduceStepper:
    """All-reduce steps, the baseline: any optimizer on the mean gradient, summed by buckets.

    Args:
      run: of algorithm "allreduce".
      params: of the node.
      opt_state: likewise.
    """

    like: tuple[np.ndarray, ...] = ()
    wire_share = 1.0

    def __init__(self, run: Run, params: PyTree, opt_state: PyTree):
        self._run, self._buckets = run, Buckets(params)
        self.params, self.opt_state = params, opt_state
        self._update = jax.jit(self._step)

    def begin(self, exchange: Exchange, step: int) -> None:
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
                buckets.unravel(divided_by_weight(total[:-1], total[-1]), jax.tree.leaves(part)),
            )
            for total, part in zip(sums, self._buckets.split(params), strict=True)
        ]
        tx = factories.make_algorithm(self._run.config, _delivered(self._run))
        updates, opt_state = tx.update(buckets.join(parts), opt_state, params, phase=0)
        return optax.apply_updates(params, updates), opt_state


def stepper(
    run: Run, node: int, params: PyTree, opt_state: PyTree
) -> tuple[AllReduceStepper | GossipStepper, Rounds]:
    """The stepper of a run's algorithm on a node, and the node's rounds."""
    if run.config.algorithm.name == "allreduce":
        complete = topology.complete(run.config.nodes)
        return AllReduceStepper(run, params, opt_state), Rounds(complete, node)
    return GossipStepper(run, node, params, opt_state), Rounds(run.topology, node)
