"""A peer's model with DiLoCo as its outer optimizer, whose exchanges run beside the steps."""

import contextlib
import dataclasses
import functools
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import numpy as np
import optax

from jaxdec._arrays import mapped_zeros
from jaxdec.algorithms import outer_rates
from jaxdec.contrib.peers.engine import states
from jaxdec.contrib.peers.engine.dense_fragment import DenseFragment
from jaxdec.contrib.peers.engine.fragments import ArraySpan
from jaxdec.contrib.peers.engine.replica import BaseLearner, part
from jaxdec.contrib.peers.protocol import dense, messages
from jaxdec.contrib.peers.protocol.learner import Encoded, OuterStep
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.distributed.placement import uncached_to_host
from jaxdec.workdir.state import TrainState

COPIED_ENTRIES = 2**23  # At once. Each copy takes as much temporary memory on both sides.


@dataclasses.dataclass
class _PendingChange:
    """What the parameters of one fragment have yet to receive.

    Attributes:
      correction: z − x₀ of the update that is on its way, or None.
      prepared: The outer step whose change is already in `change`.
      change: That change. It is the array `correction` itself if both are added at once.
    """

    correction: np.ndarray | None = None
    prepared: OuterStep | None = None
    change: np.ndarray | None = None


class DenseReplica(BaseLearner):
    """Implements `protocol.learner.DenseLearner`, with the update rule of `outer.diloco`.

    The training thread only copies a fragment out and a correction in. One other thread does the
    rest, in the order of the calls. It computes each outer step twice: ahead of time for the
    correction, and in place once that is due. So the state is always that of the applied rounds,
    and needs no second anchor or momentum. What a peer has not sent is not part of its state.
    """

    cuts_arrays = True
    outer_part = "common"

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        options = self._outer_options()
        self._rate = options["learning_rate"]
        self._momentum = options["momentum"]
        self._dtype = np.result_type(*{z.dtype for z in self._anchors})
        self.codec = dense.DenseCodec(self._program.settings.wire_dtype or self._dtype.name)
        self._momenta = states.buffers(self.current.params, self._fragments, optax.TraceState)
        self._parts = [
            DenseFragment(
                self.codec,
                [part(self._anchors, span) for span in spans],
                [part(self._momenta, span) for span in spans],
                self._rate,
            )
            for spans in self._spans
        ]
        self._thread = ThreadPoolExecutor(1, "jaxdec-exchanges")
        self._spare: list[np.ndarray] = []  # New pages would take longer than a copy into them.
        self._trial_seconds = 0.0  # Of the latest trial's work beside the steps.
        self._forget_exchanges()

    def _finish_host_work(self) -> None:
        self._thread.submit(bool).result()

    def _begin(self, work: str) -> None:
        if work == "copy":
            self._spare.clear()
        super()._begin(work)

    def _forget_exchanges(self) -> None:
        super()._forget_exchanges()
        self._exchanges = [_PendingChange() for _ in self._parts]
        self._encodings: dict[int, Future[list[Encoded]]] = {}
        self._digests: dict[int, Future[str]] = {}
        for each in self._parts:
            each.drop_unsent()

    def _spoiled_by_trial(self) -> tuple[TrainState, ...]:
        return (self.current,)

    def try_exchanges(self) -> tuple[int, float]:
        self._trial_seconds = 0.0
        return super().try_exchanges()[0], self._trial_seconds

    def _try_exchange(self, fragment: int) -> int:
        """Leaves the anchor and the momentum alone, and so prepares the outer step twice."""
        with tempfile.TemporaryDirectory() as folder:
            path = os.path.join(folder, "update")
            encoding = self.send(0, [fragment], path)
            began = time.monotonic()
            encoding.result()
            mean = dense.Mean(self.codec, [np.fromfile(path, np.uint8)])
        for _ in range(2):
            self.preparer(fragment)(OuterStep(mean, 0, self._momentum), True).result()
        self._checksum(part(self._anchors, span) for span in self._spans[fragment])
        self._trial_seconds += time.monotonic() - began
        self.settle(fragment, is_counted=False)
        self._exchanges[fragment] = _PendingChange()
        return self.update_bytes(fragment)

    def update_bytes(self, fragment: int) -> int:
        return self.codec.size(self._parts[fragment].entries)

    def outer_rates(self, plan: Plan) -> tuple[float, float]:
        if plan.tuning is None or not plan.tuning.sets_momentum:
            return self._rate, self._momentum
        _, momentum = outer_rates.suggested(plan.nodes, plan.local_steps, plan.delay)
        return self._rate, momentum

    def anchor_digest(self, fragment: int) -> str:
        return self._digest(fragment).result()

    def _digest(self, fragment: int) -> Future[str]:
        if fragment not in self._digests:
            self._digests[fragment] = self._thread.submit(super().anchor_digest, fragment)
        return self._digests[fragment]

    def send(self, round_: int, fragments: Sequence[int], path: str) -> Future[list[Encoded]]:
        found: list[Encoded] = []

        def encode(fragment: int, x: np.ndarray, digest: Future[str]) -> list[Encoded]:
            with messages.writing(path, keeps=bool(found)) as file:
                file.seek(0, os.SEEK_END)
                size = self._parts[fragment].encode(x, file)
            self._distances[fragment] = (2 * size) ** 2  # As between partners.
            found.append(Encoded(size, digest.result()))
            return found

        for fragment in fragments:
            digest = self._digest(fragment)
            x = self._copy_out(fragment)
            self._exchanges[fragment].correction = x
            self._encodings[fragment] = self._thread.submit(encode, fragment, x, digest)
            if fragment != fragments[-1]:  # No step follows, so one buffer serves all fragments.
                self.settle(fragment)
        return self._encodings[fragments[-1]]

    def settle(self, fragment: int, is_counted: bool = True) -> None:
        exchange = self._exchanges[fragment]
        if exchange.correction is not None:
            self._encodings.pop(fragment).result()
            self._copy_in(fragment, exchange.correction)
            if exchange.change is exchange.correction:
                exchange.change = None
            exchange.correction = None
        if not is_counted:
            self._parts[fragment].drop_unsent()

    def take_back(self, fragment: int, path: str) -> None:
        self.settle(fragment)
        if entries := self._parts[fragment].entries:
            update = dense.Mean(self.codec, [np.memmap(path, np.uint8, "r")])
            places = dense.chunks(entries)
            self.add_unsent(fragment, ((x.start, update.values(x.start, x.stop)) for x in places))

    def add_unsent(self, fragment: int, parts: Iterable[tuple[int, np.ndarray]]) -> None:
        self._thread.submit(self._parts[fragment].add_unsent, parts)

    def preparer(self, fragment: int) -> Callable[[OuterStep, bool], Future[None]]:
        prepare = functools.partial(self._prepare_ahead, fragment, self._exchanges[fragment])
        return functools.partial(self._thread.submit, prepare)

    def _prepare_ahead(
        self, fragment: int, exchange: _PendingChange, step: OuterStep, settles: bool
    ) -> None:
        """Takes at most one buffer for all fragments, since a peer may catch up on many rounds."""
        has_buffer = settles and exchange.correction is not None
        if has_buffer or all(x.change is None or x.change is x.correction for x in self._exchanges):
            self._prepare(fragment, exchange, step, settles)

    def _prepare(
        self, fragment: int, exchange: _PendingChange, step: OuterStep, settles: bool
    ) -> None:
        if not step.mean.is_finite:
            return
        if settles and exchange.correction is not None:
            exchange.change = exchange.correction
        else:
            exchange.change = self._buffer()
            exchange.change.fill(0)
        self._parts[fragment].add_change(step, exchange.change)
        exchange.prepared = step

    def apply_mean(self, fragment: int, step: OuterStep) -> None:
        exchange = self._exchanges[fragment]
        if exchange.prepared is not step and not step.is_last:
            self._thread.submit(self._prepare, fragment, exchange, step, False).result()
        if exchange.change is not None:
            self._copy_in(fragment, exchange.change)
        exchange.prepared = None
        exchange.change = None
        pieces = self._parts[fragment].take(step)
        self._digests[fragment] = self._thread.submit(self._checksum, pieces)
        if step.is_last:  # All peers get equal bits.
            self._digests[fragment].result()
            self._parts[fragment].drop_unsent()
            self._return_to_anchor(fragment)

    def _settled(self, array: int) -> np.ndarray:
        x = uncached_to_host(self._parameter(array))
        return self._thread.submit(self._with_corrections, array, x).result()

    def _with_corrections(self, array: int, x: np.ndarray) -> np.ndarray:
        """Runs in the thread, which may otherwise add an outer step to a correction meanwhile."""
        for spans, each, exchange in zip(self._spans, self._parts, self._exchanges, strict=True):
            if exchange.correction is None:
                continue
            if exchange.prepared is not None and exchange.change is exchange.correction:
                each.add_change(exchange.prepared, exchange.correction, sign=-1)
                exchange.prepared = None
                exchange.change = None
            for span, place in zip(spans, each.places, strict=True):
                if span.array == array:
                    x = np.require(x, requirements=["C", "W"])
                    x.reshape(-1)[span.start : span.stop] += exchange.correction[place]
        return x

    def _buffer(self) -> np.ndarray:
        """Returns an array for any fragment. XLA reads it without a copy, because it is aligned."""
        with contextlib.suppress(IndexError):  # Both threads take them.
            return self._spare.pop()
        return mapped_zeros(max(each.entries for each in self._parts), self._dtype)

    def _copy_out(self, fragment: int) -> np.ndarray:
        buffer = self._buffer()
        for span, place in self._copied_spans(fragment):
            buffer[place] = self._read(span)
        return buffer

    def _copy_in(self, fragment: int, buffer: np.ndarray) -> None:
        """Adds a buffer to the parameters, and keeps it for the next fragment."""
        for span, place in self._copied_spans(fragment):
            self._add(span, buffer[place])
        self._spare[:] = [buffer]

    def _copied_spans(self, fragment: int) -> Iterator[tuple[ArraySpan, slice]]:
        """Yields short spans of a fragment, each with its place in an update."""
        for span, place in zip(self._spans[fragment], self._parts[fragment].places, strict=True):
            for at in dense.chunks(span.size, COPIED_ENTRIES):
                short = ArraySpan(span.array, span.start + at.start, span.start + at.stop)
                yield short, slice(place.start + at.start, place.start + at.stop)
