"""A peer's model and optimizers, as the `Learner` that the protocol's loop drives."""

import abc
import collections
import dataclasses
import functools
import hashlib
import inspect
import math
import tempfile
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec import data
from jaxdec._arrays import weighted_mean
from jaxdec._typing import PyTree
from jaxdec.algorithms import outer
from jaxdec.contrib.peers.engine import fragments, states
from jaxdec.contrib.peers.engine.fragments import ArraySpan
from jaxdec.contrib.peers.protocol import PROTOCOL, messages
from jaxdec.contrib.peers.protocol.dense import checksum, chunks
from jaxdec.contrib.peers.protocol.learner import PARTS, Arrays, Part
from jaxdec.distributed.placement import uncached_to_host
from jaxdec.loop.divergence import DivergenceTracker, non_finite
from jaxdec.loop.reporting.throughput import BatchClock, WorkCounter
from jaxdec.models.adapters.base import is_key
from jaxdec.run.peer_step import make_peer_step
from jaxdec.run.program import Program
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.run.tasks.pooling import SUMS
from jaxdec.storage import as_checkpoint_error
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import determinism
from jaxdec.xla.cpu import memory

LARGE_BYTES = 10**8
CUTS_SINCE = 4  # Runs that began with an earlier protocol exchange whole arrays, and use SHA-256.


class BaseLearner(abc.ABC):
    """Implements what all kinds of `protocol.learner.Learner` have in common.

    The device holds only what a step needs. The outer optimizer's arrays are on the host, and are
    changed in place. All arrays have a node axis of length 1.

    Args:
      program: The run's program.
      state: The initial state in the form of the module `states`. Its arrays are consumed.
      identity: The peer's unique name, from which its PRNG keys derive.
      batches: Returns the batch of a node and a step of the simulated run.
      protocol: The version of the protocol with which the run began.

    Attributes:
      current: The state on the device.
      clock: Tallies the batches and the wait for them.
    """

    cuts_arrays = False  # Whether a fragment may hold a part of an array.
    anchor_part: Part = "common"
    outer_part: Part  # That of the outer optimizer's state.

    def __init__(
        self,
        program: Program,
        state: TrainState,
        identity: str,
        batches: Callable[[int, int], data.Batch],
        protocol: int = PROTOCOL,
    ):
        assert program.settings.sync is not None
        self._program = program
        self._batches = batches
        self._identity = zlib.crc32(identity.encode())
        self._frozen = program.placement.replicate(program.model.frozen)
        self._step = make_peer_step(program, self._identity)
        self._is_legacy = protocol < CUTS_SINCE
        cuts = self.cuts_arrays and not self._is_legacy
        self._spans = fragments.divide(state.params, program.settings.sync.fragments, cuts)
        self._fragments = state.opt_state.fragments
        self._anchors = states.anchors(state.params, self._fragments)
        self._corrections: dict[int, np.ndarray] = {}  # By array, until its exchange is settled.
        self._distances: dict[int, float] = {}
        self._pending: dict[str, jax.Array] | None = None
        size = max(program.settings.log_every, program.settings.sync.every)
        self._window = collections.deque[dict[str, float]](maxlen=size)
        self._taken = 0
        self._at = 0
        self._work = ""
        self.current = states.with_fragments(state, ())
        self._failures = DivergenceTracker(program, non_finite(self.current))
        self.clock = BatchClock(1, WorkCounter(program))

    def close(self) -> None:
        """Lets go of all arrays, without waiting for the garbage collector."""
        self._finish_host_work()
        vars(self).clear()

    def _finish_host_work(self) -> None:  # noqa: B027
        """Waits until no other thread is changing the arrays on the host."""

    def _begin(self, work: str) -> None:
        """Frees what a large model's previous kind of work has left in the heap."""
        if work != self._work and self._program.model.bytes > LARGE_BYTES:
            jax.block_until_ready(self.current)
            memory.release()
        self._work = work

    def _outer_options(self) -> dict[str, Any]:
        """Returns the arguments of the outer optimizer, with its defaults."""
        named = self._program.settings.outer
        given = inspect.signature(outer.NAMES[named.name]).bind(None, **named.options)
        given.apply_defaults()
        return given.arguments

    def warm_up(self) -> None:
        kept = _in_file(map(_on_host, jax.tree.leaves(self._spoiled_by_trial())))
        self.try_exchanges()
        self._begin("steps")
        zeros = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), self._program.abstract_batch())
        jax.block_until_ready(self._dispatch(zeros, 0, 1.0))
        self.current, *_ = self._replaced(self._spoiled_by_trial(), kept)
        self._forget_exchanges()

    def _spoiled_by_trial(self) -> tuple[PyTree, ...]:
        """Returns `current`, and the arrays on the host that `try_exchanges` changes."""
        return self.current, self._fragments

    def try_exchanges(self) -> tuple[int, float]:
        """Exchanges the whole model with itself.

        Returns:
          The bytes of the messages, and the seconds of this work that would not block steps.
        """
        size = sum(map(self._try_exchange, range(len(self._spans))))
        jax.block_until_ready(self.current)
        return size, 0.0

    @abc.abstractmethod
    def _try_exchange(self, fragment: int) -> int:
        """Exchanges a fragment with itself, and returns the bytes of the message."""

    def _dispatch(self, batch: data.Batch, step: int, scale: float) -> dict[str, jax.Array]:
        placement = self._program.placement
        seed = np.uint32((self._identity + self._taken) % 2**32)
        state = dataclasses.replace(self.current, step=placement.replicate(np.int32(step)))
        placed = placement.put_batch(batch)
        self.current, metrics = self._step(state, placed, self._frozen, seed, np.float32(scale))
        return metrics

    def train(self, node: int, index: int, step: int, scale: float = 1.0) -> None:
        self._begin("steps")
        batch = self.clock.fetch(lambda: self._batches(node, index), self._pending)
        metrics = self._dispatch(batch, step, scale)
        self._collect()  # Those of the step before, so that the device never waits for the host.
        self.clock.step()
        self._pending = metrics
        self._taken = self._taken + 1
        self._at = step

    def _collect(self) -> None:
        if self._pending is not None:
            found = {
                name.removeprefix("train/").removesuffix("_nodes"): float(np.asarray(x)[0])
                for name, x in self._pending.items()
            }
            self._pending = None
            if self._failures.check(found, "this peer", f"step {self._at + 1}"):
                self._window.append(found)
            else:
                self._failures.check_state(self.current, self._at + 1)

    def metrics(self) -> dict[str, float]:
        self.clock.wait_for(self._pending)
        self._collect()
        weights = [each.get(WEIGHT, 1.0) for each in self._window]
        means = {
            name: float(weighted_mean([each[name] for each in self._window], weights))
            for name in (self._window[0] if self._window else ())
            if name != WEIGHT
        }
        has_sums = any(name.startswith(SUMS) for name in means)
        return means | ({WEIGHT: sum(weights)} if has_sums else {})

    @property
    def consensus_distance(self) -> float:
        """The consensus distance of this peer and its latest partners, before they averaged."""
        return math.sqrt(sum(self._distances.values())) / 2

    def update_size(self, fragment: int) -> float:
        self._finish_host_work()
        squares = 0.0
        for span in self._spans[fragment]:
            x = self._read(span)
            z = part(self._anchors, span)
            for at in chunks(span.size):
                squares += sum_of_squares(np.where(np.isinf(x[at]), 0, z[at] - x[at]))
        return math.sqrt(squares)

    def anchor_digest(self, fragment: int) -> str:
        return self._checksum(part(self._anchors, span) for span in self._spans[fragment])

    def _checksum(self, arrays: Iterable[np.ndarray]) -> str:
        if not self._is_legacy:
            return checksum(arrays)
        digest = hashlib.sha256()
        for x in arrays:
            digest.update(x.view(np.uint8).data)
        return digest.hexdigest()[:16]

    def settle(self, fragment: int) -> None:
        for span in self._spans[fragment]:
            self._add(span, self._corrections.pop(span.array))

    def _parameter(self, array: int) -> jax.Array:
        return jax.tree.leaves(self.current.params)[array]

    def _read(self, span: ArraySpan) -> np.ndarray:
        """Returns a span of the parameters. The result is valid until they change."""
        x = self._parameter(span.array)
        if span.size < x.size:
            x = _slice(x, span.start, span.size)
        return uncached_to_host(x).reshape(-1)

    def _add(self, span: ArraySpan, change: np.ndarray) -> None:
        """Adds to a span of the parameters, in their memory."""
        self._change(span.array, lambda x: _add_to_span(x, change.reshape(-1), span.start))

    def _change(self, array: int, f: Callable[[jax.Array], jax.Array]) -> None:
        """Replaces one array of the parameters by `f` of it, which has to free the old one.

        It waits for the device, which would otherwise hold the inputs of many such calls at once.
        """
        leaves, structure = jax.tree.flatten(self.current.params)
        new = f(jax.block_until_ready(leaves[array]))
        if (sharding := self._program.placement.stacked) is not None:
            new = jax.device_put(new, sharding)
        leaves[array] = jax.block_until_ready(new)
        self.current = dataclasses.replace(
            self.current, params=jax.tree.unflatten(structure, leaves)
        )

    def _return_to_anchor(self, fragment: int) -> None:
        """Sets a fragment's parameters to its anchor. A mask keeps its ∞."""
        for span in self._spans[fragment]:
            z = part(self._anchors, span)
            self._change(span.array, functools.partial(_set_span, values=z, start=span.start))

    def _settled(self, array: int) -> np.ndarray:
        """Returns an array of the parameters, as if every exchange were settled."""
        x = uncached_to_host(self._parameter(array))
        return x + self._corrections[array] if array in self._corrections else x

    def _forget_exchanges(self) -> None:
        """Drops all that belongs to earlier exchanges, because the state is being replaced."""
        self._corrections.clear()
        self._distances.clear()

    def checkpoint(self, step: int) -> TrainState:
        """Returns the state at the run's step `step`, as the other engines save it.

        It shares its arrays with the replica, so it is valid until that changes.
        """
        self._begin("copy")
        self._finish_host_work()
        leaves, structure = jax.tree.flatten(self.current.params)
        for array in self._corrections:
            leaves[array] = self._settled(array)
        counter = self._program.placement.replicate(np.int32(step))
        state = dataclasses.replace(
            self.current, step=counter, params=jax.tree.unflatten(structure, leaves)
        )
        return states.as_saved(self._program, states.with_fragments(state, self._fragments))

    def state_parts(self) -> list[Part]:
        def labels(tree: PyTree, label: Part) -> list[Part]:
            return [label] * len(jax.tree.leaves(tree))

        state = self.current
        found = labels(state.params, "inner") + labels(state.statistics, "outer")
        found += labels(state.opt_state, "inner")
        for fragment in self._fragments:
            found += labels(fragment.anchor, self.anchor_part)
            found += labels(fragment.outer, self.outer_part)
        return found

    def state(self, parts: Collection[Part] = PARTS) -> Iterator[np.ndarray]:
        self._begin("copy")
        self._finish_host_work()
        for i, (x, label) in enumerate(zip(self._leaves(), self.state_parts(), strict=True)):
            if label in parts:
                yield self._settled(i) if i < len(self._anchors) else _on_host(x)

    def _leaves(self) -> list[Any]:
        state = self.current
        return jax.tree.leaves((state.params, state.statistics, state.opt_state, self._fragments))

    def model(self) -> Iterator[np.ndarray]:
        self._begin("copy")
        self._finish_host_work()
        yield from map(self._settled, range(len(self._anchors)))
        yield from self.statistics()

    def statistics(self) -> Iterator[np.ndarray]:
        return map(_on_host, jax.tree.leaves(self.current.statistics))

    def load_state(self, arrays: Arrays) -> None:
        old = self.current
        *new, _ = self._replaced(
            (old.params, old.statistics, old.opt_state, self._fragments), arrays
        )
        self.current = TrainState(old.step, *new)
        self._forget_exchanges()

    def load_outer_state(self, arrays: Arrays) -> None:
        old = self.current
        is_own = self.outer_part == "inner"
        kept = [x._replace(outer=None) for x in self._fragments] if is_own else self._fragments
        statistics, _ = self._replaced((old.statistics, kept), arrays)
        for x in jax.tree.leaves([x.outer for x in self._fragments if is_own]):
            x.fill(0)
        for fragment in range(len(self._spans)):
            self._return_to_anchor(fragment)
        for x in jax.tree.leaves(old.opt_state):
            if not is_key(x):
                x.delete()
        memory.release()  # On a CPU, the new state may not fit into the gaps of the old one.
        params = self.current.params
        self.current = TrainState(
            old.step, params, statistics, states.new_inner(self._program, params)
        )
        self._forget_exchanges()

    def settle_all(self) -> None:
        self._finish_host_work()
        for array in range(len(self._anchors)):
            x = np.array(self._settled(array)).reshape(-1)
            self._change(array, functools.partial(_set_span, values=x, start=0))
        self._forget_exchanges()

    def load_model(self, arrays: Arrays) -> None:
        """Makes a model that `model` has returned the parameters, the anchor and the statistics."""
        params, statistics = self._replaced((self.current.params, self.current.statistics), arrays)
        self.current = dataclasses.replace(self.current, params=params, statistics=statistics)
        for z, x in zip(self._anchors, arrays, strict=False):
            np.copyto(z, x)
            z[np.isinf(z)] = 0
        self._forget_exchanges()

    def _replaced(self, tree: PyTree, arrays: Arrays) -> PyTree:
        """Returns `arrays` in the structure and the memory of `tree`."""
        self._begin("copy")
        self._finish_host_work()

        def replace(old: Any, array: np.ndarray) -> Any:
            if isinstance(old, np.ndarray):
                np.copyto(old, array)
                return old
            if is_key(old):
                data = self._program.placement.put(np.array(array))
                return jax.random.wrap_key_data(data, dtype=old.dtype)
            is_stacked = old.ndim > 0
            old.delete()
            place = self._program.placement.put if is_stacked else self._program.placement.replicate
            return jax.block_until_ready(place(np.array(array)))

        leaves, structure = jax.tree.flatten(tree)
        return jax.tree.unflatten(
            structure, [replace(*x) for x in zip(leaves, arrays, strict=True)]
        )


def part(arrays: list[np.ndarray], span: ArraySpan) -> np.ndarray:
    """Returns a flat view of a span of the arrays on the host."""
    return arrays[span.array].reshape(-1)[span.start : span.stop]


def sum_of_squares(x: np.ndarray) -> float:
    """Returns the squared norm of a flat array. BLAS would start threads for it."""
    return float(np.einsum("i,i", x, x))


def _on_host(x: Any) -> np.ndarray:
    """Returns any array of a state on the host, with the data of a PRNG key in its place."""
    return uncached_to_host(jax.random.key_data(x) if is_key(x) else x)


def _in_file(arrays: Iterable[np.ndarray]) -> Arrays:
    """Returns copies that are mapped from a temporary file."""
    with as_checkpoint_error("writing to TMPDIR"), tempfile.NamedTemporaryFile() as file:
        specs = messages.write(file.name, messages.Header(0), arrays)
        return messages.read(file.name, [x._replace(is_finite=False) for x in specs])[1]


@functools.partial(determinism.jit, static_argnums=2)
def _slice(x: jax.Array, start: int, size: int) -> jax.Array:
    return lax.dynamic_slice_in_dim(x.reshape(-1), start, size)


def _with_span(x: jax.Array, values: jax.Array, start: int) -> jax.Array:
    flat = lax.dynamic_update_slice_in_dim(x.reshape(-1), values.astype(x.dtype), start, 0)
    return flat.reshape(x.shape)


@functools.partial(determinism.jit, donate_argnums=0)
def _add_to_span(x: jax.Array, change: Any, start: int) -> jax.Array:
    if change.size == x.size:  # This needs no temporary array.
        return (x + change.reshape(x.shape)).astype(x.dtype)
    return _with_span(x, _slice(x, start, change.size) + change, start)


@functools.partial(determinism.jit, donate_argnums=0)
def _set_span(x: jax.Array, values: Any, start: int) -> jax.Array:
    old = _slice(x, start, values.size)
    return _with_span(x, jnp.where(jnp.isinf(old), old, values), start)
