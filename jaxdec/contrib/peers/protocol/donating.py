"""A member's state on its way out: to joiners, and to the hub as a checkpoint.

With an exact average or sparse updates, a part of the state is equal on all members that have
applied the same rounds. They all write it after an agreed round, and each uploads a share.
"""

import itertools
import os
from concurrent.futures import Future
from typing import Any

import numpy as np

from jaxdec.contrib.peers.protocol import messages, offers
from jaxdec.contrib.peers.protocol.learner import PARTS, Learner, Observer, Part
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messages import Header, Spec
from jaxdec.contrib.peers.protocol.messenger import Messenger
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import ByteSpan, Saving

SHARED_BYTES = 2**20  # Less is sent sooner by one member, who need not wait for an agreed round.
_COMMON: tuple[Part, ...] = ("common",)


class StateMessageLayout:
    """The message in which a run's state travels.

    Attributes:
      parts: The parts of the learner's state that it holds.
      specs: Its arrays.
      size: Its bytes.
      common: The bytes that all members can send, or none if that does not pay.
    """

    def __init__(self, plan: Plan, learner: Learner):
        self.parts: tuple[Part, ...] = PARTS if plan.copies_inner else ("common", "outer")
        self.specs = [messages.spec_of(np.asarray(x)) for x in learner.state(self.parts)]
        self.size = messages.size(self.specs)
        sizes = (messages.size([spec]) - messages.ALIGNMENT for spec in self.specs)
        ends = itertools.pairwise(itertools.accumulate(sizes, initial=messages.ALIGNMENT))
        self._labels = [label for label in learner.state_parts() if label in self.parts]
        self._arrays = [
            ByteSpan(*x) for x, y in zip(ends, self._labels, strict=True) if y == "common"
        ]
        spans = list[ByteSpan]()
        for array in self._arrays:
            start = spans.pop().start if spans and spans[-1].stop == array.start else array.start
            spans.append(ByteSpan(start, array.stop))
        pays = sum(span.stop - span.start for span in spans) >= SHARED_BYTES
        self.common = tuple(span for span in spans if pays and span.stop > span.start)

    def with_other_inner(self, size: int) -> list[tuple[Spec, Part]]:
        """Describes a message of `size` bytes whose inner optimizer's arrays are unknown.

        They come right before the first anchor, and are taken as one array of bytes.
        """
        labels = self._labels
        before = labels[: labels.index("common")] if "common" in labels else labels
        stop = max(i for i, label in enumerate(before) if label == "inner") + 1
        start = max((i + 1 for i in range(stop) if labels[i] != "inner"), default=0)
        known = messages.size([*self.specs[:start], *self.specs[stop:]])
        arrays = [*zip(self.specs, labels, strict=True)]
        arrays[start:stop] = [(Spec((max(size - known, 0),), np.dtype(np.uint8)), "inner")]
        return arrays

    def write_common(self, path: str, learner: Learner) -> None:
        """Writes a file in which all but the common arrays are holes."""
        with messages.writing(path) as file:
            for span, array in zip(self._arrays, learner.state(_COMMON), strict=True):
                file.seek(span.start)
                file.write(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
            file.truncate(self.size)


class Donor:
    """Writes the learner's state when joiners or a checkpoint need it.

    The argument `applied` is always the round after which the learner's state continues.
    """

    def __init__(
        self, messenger: Messenger, learner: Learner, observer: Observer, layout: StateMessageLayout
    ):
        self._messenger = messenger
        self._peer = messenger.peer
        self._learner = learner
        self._observer = observer
        self._layout = layout
        self._wanted = list[int]()  # The numbers of the states that joiners wait for.
        self._saving: Saving | None = None
        self._upload: Future[Any] | None = None

    @property
    def is_uploading(self) -> bool:
        """Whether a checkpoint, or this peer's share of one, is on its way."""
        return self._upload is not None

    def expect(self, saving: Saving | None) -> None:
        """Sets the checkpoint that the members upload together."""
        self._saving = saving

    def save(self, applied: int, step: int) -> Future[bool]:
        """Starts to upload a checkpoint without the other members."""
        self._observer.journal("saved", step=step)
        self._upload = self._peer.call(Member.upload, self._write(applied), step, is_result=False)
        return self._upload

    def serve(self, applied: int, step: int) -> None:
        """Writes the state for all that need it now."""
        if self._upload is not None and self._upload.done():
            if error := self._upload.exception():
                self._messenger.warn(f"a checkpoint was not saved on the hub: {error}")
            self._upload = None
        numbers = self._due_numbers(applied)
        saving = self._due_saving(applied)
        if not (numbers or saving):
            return
        is_keeper = saving is not None and saving.keeper == self._peer.id
        if is_keeper or any(map(offers.is_whole, numbers)):
            path = self._write(applied)
        else:
            self._layout.write_common(path := self._peer.new_file(), self._learner)
        for number in numbers:
            self._messenger.offer(number, self._link(path), is_state=True)
            self._observer.journal("copied" if offers.is_whole(number) else "shared", number=number)
        if is_keeper:
            self._observer.journal("saved", step=step)
            common = self._layout.common
            self._upload = self._peer.call(Member.upload, path, step, False, common, applied)
        elif saving is not None:
            self._upload = self._peer.call(Member.contribute_to_checkpoint, applied, path)
        else:
            os.remove(path)

    def _due_numbers(self, applied: int) -> list[int]:
        """Returns the states to offer now. A whole one may be of a later round than was asked."""
        while self._peer.wanted:
            self._wanted.append(self._peer.wanted.popleft())
        due = [x for x in self._wanted if offers.round_of(x) <= applied]
        self._wanted = [x for x in self._wanted if x not in due]
        return [x for x in due if offers.is_whole(x) or offers.round_of(x) == applied]

    def _due_saving(self, applied: int) -> Saving | None:
        if (saving := self._saving) is None or saving.round > applied:
            return None
        self._saving = None
        return saving if saving.round == applied and not self.is_uploading else None

    def _write(self, applied: int) -> str:
        return self._messenger.write(Header(applied), self._learner.state(self._layout.parts))[0]

    def _link(self, path: str) -> str:
        """Returns another name of a file, so that each user can delete its own."""
        os.link(path, other := self._peer.new_file())
        return other
