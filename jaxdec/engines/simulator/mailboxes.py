"""A `Gossip` for one wait-free worker, which reads and writes mailboxes instead of waiting."""

import dataclasses
from functools import cached_property, partial
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError, setting
from jaxdec.gossip import Gossip, edges, wire
from jaxdec.gossip.packing import map_leaves
from jaxdec.topology import Topology
from jaxdec.xla.internals import trace_state

# For one call of gossip, each slot's newest arrays and its weight, which is 0 until they arrive.
Mailbox = tuple[list[Any], Any]
EMPTY = -1  # Stands for the message of a slot at which none has arrived.


def refuse(what: str, remedy: str, *args: Any, **kwargs: Any) -> NoReturn:
    """Raises the `ConfigError` for something that wait-free workers cannot do."""
    raise ConfigError(f"{setting('clock.method')}='wait_free' does not support {what}; {remedy}")


@dataclasses.dataclass(frozen=True)
class MailboxCall:
    """One call of gossip in a traced update."""

    topology: Topology
    sources: np.ndarray  # [workers, slots]: who fills each slot of each worker.
    size: int  # The bytes of one message.
    is_due: Any  # Whether it sends in this update.
    arrays: list[jax.Array]  # The decoded arrays, with a row per slot, or one for all.

    @property
    def slots(self) -> int:
        return self.sources.shape[1]

    @cached_property
    def weights(self) -> np.ndarray:
        """[workers, slots]: the mixing weight of each slot, which is 0 if nobody sends to it."""
        left, weights = self.topology.matrix(0), np.zeros(self.sources.shape)
        np.fill_diagonal(left, 0)
        for slot, sources in enumerate(self.sources.T):  # A neighbour with two slots counts once.
            links = np.arange(len(left)), sources
            weights[:, slot], left[links] = left[links], 0
        return weights

    @cached_property
    def rows(self) -> np.ndarray:
        """[workers, slots]: the row of its sender's arrays that each slot gets, if they differ."""
        of_sender = [{peer: row for row, peer in enumerate(x)} for x in self.sources.tolist()]
        rows = [[of_sender[j].get(i, 0) for j in x] for i, x in enumerate(self.sources.tolist())]
        return np.array(rows, np.int32)


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class MailboxGossip(Gossip):
    """Appends each call to `calls`, and returns at once with what is in that call's mailbox.

    A message cannot leave a trace inside `trace`, such as a loop's. Calls in there use the
    collectives of `Gossip`, which the caller must refuse.
    """

    mailboxes: list[Mailbox] | None = dataclasses.field(default=None, compare=False)
    calls: list[MailboxCall] = dataclasses.field(default_factory=list, compare=False)
    trace: Any = dataclasses.field(default_factory=trace_state, compare=False)

    # Their messages must add up, but a mailbox drops some and repeats others.
    push = staticmethod(partial(refuse, "gossip.push", "use gossip(...)"))
    compressed = staticmethod(partial(refuse, "gossip.compressed", "use wire_dtype"))

    def __call__(self, tree: PyTree, phase: Any = None, key: Any = None, *, every: int = 1) -> Any:
        if phase is None or trace_state() != self.trace:
            return super().__call__(tree, phase, key, every=every)
        is_due = every == 1 or phase % every == every - 1
        own, theirs, weights = self._broadcast(tree, key, is_due)

        def delta(own: jax.Array, theirs: jax.Array) -> jax.Array:
            change = jnp.tensordot(weights.astype(own.dtype), theirs - own, 1, precision="highest")
            return jnp.where(is_due, change, 0)

        return _cast_like(jax.tree.map(delta, own, theirs), tree)

    def mixed(self, tree: PyTree, phase: Any, key: Any = None, piece: Any = (0, 1)) -> PyTree:
        if piece[1] > 1:
            refuse("gossip.mixed with a piece", "send whole arrays")
        return jax.tree.map(jnp.add, tree, self(tree, phase, key))

    def neighbours(self, tree: PyTree, phase: Any, key: Any = None) -> tuple[PyTree, jax.Array]:
        if trace_state() != self.trace:
            return super().neighbours(tree, phase, key)
        _, theirs, weights = self._broadcast(tree, key)
        return _cast_like(theirs, tree), weights

    def send(self, tree: PyTree, phase: Any, key: Any = None) -> tuple[PyTree, jax.Array]:
        if trace_state() != self.trace:
            return super().send(tree, phase, key)
        _, theirs, weights = self._post(tree, key, edges.peers(self.topology))
        return _cast_like(theirs, tree), weights

    def _broadcast(self, tree: PyTree, key: Any, is_due: Any = True) -> tuple[PyTree, PyTree, Any]:
        sources = np.array([each.source for each in self.topology.rounds[0]], int)
        row = jax.tree.map(lambda x: jnp.asarray(x)[None], tree)
        return self._post(row, key, sources.reshape(-1, self.topology.n).T, is_due)

    def _post(self, rows: PyTree, key: Any, sources: np.ndarray, is_due: Any = True) -> Any:
        """Returns the decoded `rows`, each slot's arrays (ours if it is empty), and the weights."""

        def decoded(x: jax.Array, key: jax.Array | None) -> jax.Array:
            def of_row(row: jax.Array) -> jax.Array:
                message, decode = self.format(row.dtype).encode(row, key)
                return decode(message)

            return jax.vmap(of_row)(x) if x.size else x

        own = map_leaves(decoded, rows, key if self.is_quantized else None)
        shapes = [jax.ShapeDtypeStruct(x.shape[1:], x.dtype) for x in jax.tree.leaves(rows)]
        size = sum(wire.message_bytes(self.format(x.dtype), x) for x in shapes)
        leaves, structure = jax.tree.flatten(own)
        empty = leaves, jnp.zeros(sources.shape[1])
        arrays, weights = empty if self.mailboxes is None else self.mailboxes[len(self.calls)]
        self.calls.append(MailboxCall(self.topology, sources, size, is_due, leaves))
        theirs = [
            jnp.where(jnp.expand_dims(weights == 0, range(1, x.ndim)), x, arrived)
            for x, arrived in zip(leaves, arrays, strict=True)
        ]
        return own, jax.tree.unflatten(structure, theirs), weights


def _cast_like(tree: PyTree, like: PyTree) -> PyTree:
    return jax.tree.map(lambda x, y: x.astype(jnp.result_type(y)), tree, like)
