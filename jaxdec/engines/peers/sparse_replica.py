"""A peer's model with SparseLoCo as its outer optimizer."""

import functools
import hashlib
import inspect
import itertools
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.algorithms import outer
from jaxdec.engines.peers.replica import Replica, add_in_place
from jaxdec.gossip.sparse import Codec
from jaxdec.peers.learner import Arrays
from jaxdec.peers.records import MessageError
from jaxdec.training import infinite_entries


class SparseReplica(Replica):
    """Implements `jaxdec.peers.learner.SparseLearner`, with the two halves of `outer.sparseloco`.

    It works on one array at a time, and in place.
    """

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        given = inspect.signature(outer.sparseloco).bind(None, **self._run.settings.outer.options)
        given.apply_defaults()
        _, self._rate, self._decay, keep = given.args
        self._codec = Codec(keep)

    def _try_exchange(self, fragment: int) -> None:
        (update,) = map(np.asarray, self.start_exchange(0, fragment))
        self.settle(fragment)
        self.apply_updates(fragment, [update], update)

    def update_bytes(self, fragment: int) -> int:
        return self._codec.message_bytes(self._fragments[fragment].anchor)

    def check_update(self, fragment: int, update: np.ndarray) -> None:
        if not self._codec.is_finite(self._fragments[fragment].anchor, update):
            raise MessageError("it has values that are not finite")

    def anchor_digest(self, fragment: int) -> str:
        digest = hashlib.sha256()
        for z in jax.tree.leaves(self._fragments[fragment].anchor):
            digest.update(np.ascontiguousarray(z).reshape(-1).view(np.uint8).data)
        return digest.hexdigest()[:16]

    def start_exchange(self, round_: int, fragment: int) -> Iterator[Any]:
        self._begin("exchange")
        pieces, distances = [np.zeros(0, np.uint8)], []
        unsent, structure = jax.tree.flatten(self._fragments[fragment].outer.inner.unsent)

        def corrections() -> Iterator[jax.Array]:
            for k, (x, z) in enumerate(self._arrays(fragment)):
                x = infinite_entries.zeroed(x) if self._run.algorithm.has_infinite else x
                piece, rest, correction, squares = _encode(
                    self._codec, self._decay, unsent[k], z, x
                )
                unsent[k] = self._placed(rest)
                pieces.append(np.asarray(piece))
                distances.append(float(squares))
                yield correction

        self._set_aside(fragment, corrections())
        self._set_unsent(fragment, jax.tree.unflatten(structure, unsent))
        self._distances[fragment] = 4 * sum(distances)  # A partner would be twice as far away.
        return iter([np.concatenate(pieces)])

    def apply_updates(self, fragment: int, counted: Arrays, returned: np.ndarray | None) -> None:
        unsent, structure = jax.tree.flatten(self._fragments[fragment].outer.inner.unsent)
        ends = [0, *itertools.accumulate(map(self._codec.message_bytes, unsent))]

        def decoded(k: int, updates: Arrays, scale: float) -> jax.Array:
            # Empty updates fill up the rows, so that a change of the members compiles nothing.
            count = len(updates) + -len(updates) % self._run.settings.nodes
            rows = np.zeros((count, ends[k + 1] - ends[k]), np.uint8)
            rows[: len(updates)] = [each[ends[k] : ends[k + 1]] for each in updates]
            return _decode(self._codec, unsent[k], rows, scale)

        if counted:
            self._change(fragment, lambda k, *xz: _add(decoded(k, counted, -self._rate), *xz))
        if returned is not None:
            for k in range(len(unsent)):
                unsent[k] = self._placed(*_add(decoded(k, [returned], 1.0), unsent[k]))
            self._set_unsent(fragment, jax.tree.unflatten(structure, unsent))

    def _set_unsent(self, fragment: int, unsent: PyTree) -> None:
        old = self._fragments[fragment]
        new = old.outer._replace(inner=outer.SparseLocoState(unsent))
        self._fragments[fragment] = old._replace(outer=new)


@functools.partial(jax.jit, static_argnums=0, donate_argnums=2)
def _encode(codec: Codec, decay: float, unsent: jax.Array, z: jax.Array, x: jax.Array) -> Any:
    gradient = z - x
    return *codec.encode(decay * unsent + gradient), gradient, jnp.sum(jnp.square(gradient))


@functools.partial(jax.jit, static_argnums=0)
def _decode(codec: Codec, like: jax.Array, updates: jax.Array, scale: float) -> jax.Array:
    return codec.add(jnp.zeros_like(like), updates, scale)


def _add(step: jax.Array, *arrays: jax.Array) -> list[jax.Array]:
    return [add_in_place(x, step) for x in arrays]
