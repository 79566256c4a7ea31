"""The messages that a peer offers to others. They are files, and never change."""

import asyncio
import collections
import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterator

from jaxdec.contrib.peers.protocol.messages import BytesRequest, Reply
from jaxdec.contrib.peers.protocol.tasks import now

HOLD_SECONDS = 1.0  # A request for a message that is not ready waits this long for it.
ACTIVE_SECONDS = 5.0  # A transfer counts as running for this long after its latest read.
STALL_SECONDS = 30.0  # A transfer fails after this long without progress.
PROMPT_ROUNDS = 16  # An uplink counts as fast for this long after it has sent a model in time.
LARGE_BYTES = 2**30  # While a state of this size is being fetched, no other is written.
_MAX_WANTED = 64
_SPECIAL = 2**62  # Marks the number of a late update, or of a state after a given round.
_ROUNDS = 2**40

Key = tuple[bool, int]  # As in `BytesRequest`: whether it is a state, and its number.


def late_number(round_: int) -> int:
    """Returns the number of a late update. That of a model is its round."""
    return _SPECIAL + round_


def state_number(generation: int, round_: int) -> int:
    """Returns the number of a whole state after a round. Any number below 2⁵² asks for it now.

    >>> number = state_number(12345, 7)
    >>> [(round_of(x), is_whole(x)) for x in (number, common_only(number), 99)]
    [(7, True), (7, False), (0, True)]
    """
    return _SPECIAL + 2 * (generation % 2**20 * _ROUNDS + round_)


def common_only(number: int) -> int:
    """Returns the number of that part of a state which all members have."""
    return number + 1


def round_of(number: int) -> int:
    """Returns the round after which a state is wanted."""
    return number // 2 % _ROUNDS if number >= _SPECIAL else 0


def is_whole(number: int) -> bool:
    """Returns whether all of a state is wanted."""
    return number < _SPECIAL or number % 2 == 0


@dataclasses.dataclass
class _Offer:
    path: str
    size: int
    touched: float
    progress: int = 0  # The bytes read since the last whole copy. Pieces are read in any order.
    streams: int = 0  # The direct connections on which it is being sent.
    sent: int = 0

    @property
    def is_open(self) -> bool:
        """Whether a transfer has begun and not yet ended."""
        return bool(self.progress or self.streams)


class Offers:
    """Keeps the models of the latest rounds, and any message that is still being fetched.

    Args:
      want: Asks the training loop for a copy of its state, which it offers under the given number.

    Attributes:
      fragments: The number of rounds that it takes to exchange the whole model.
      is_final: Whether the newest model is the final one, which is sent however long it takes.
      is_joining: Whether the peer has no state to offer. Two such peers must not await each other.
      sent: The number of bytes that were read.
    """

    def __init__(self, want: Callable[[int], None]):
        self._want = want
        self._wanted = list[int]()
        self._expired = collections.deque[int](maxlen=_MAX_WANTED)  # The numbers of states.
        self._by_key: dict[Key, _Offer] = {}
        self._newest = -1
        self._added = asyncio.Event()
        self._prompt = -PROMPT_ROUNDS  # The latest round whose model was sent in time.
        self.fragments = 1
        self.is_final = False
        self.is_joining = False
        self.sent = 0

    def offer(self, key: Key, path: str) -> None:
        """Takes over a file, and deletes it when nobody needs it any more."""
        self._by_key[key] = _Offer(path, os.path.getsize(path), now())
        if not key[0] and key[1] < _SPECIAL:
            self._newest = key[1]
        self._added.set()
        self._added = asyncio.Event()
        self.tidy()

    async def until_read(self, key: Key) -> bool:
        """Waits until a message is sent in full or deleted, and returns whether it was sent."""
        offer = self._by_key[key]
        while self._by_key.get(key) is offer and offer.sent < offer.size:
            await asyncio.sleep(HOLD_SECONDS / 4)
        return offer.sent >= offer.size

    def clear(self) -> None:
        """Deletes all models, because they belong to an earlier generation of the run."""
        for key in [key for key in self._by_key if not key[0]]:
            os.remove(self._by_key.pop(key).path)
        self._newest = -1
        self._prompt = -PROMPT_ROUNDS
        self.is_final = False

    def tidy(self) -> None:
        """Deletes old messages, unless they are being fetched."""
        late = [number for is_state, number in self._by_key if not is_state and number >= _SPECIAL]
        for (is_state, number), offer in list(self._by_key.items()):
            is_recent = now() < offer.touched + STALL_SECONDS
            age = self._newest - number
            is_read = offer.streams or (is_recent and offer.is_open)
            if is_state:
                is_needed = is_recent or is_read
            elif self.is_final:  # Drop earlier models, whose transfers would delay the final one.
                is_needed = age == 0
            elif number in late:
                is_new = number in late[-2 * self.fragments :]
                is_needed = is_read or (is_new and (is_recent or offer.sent < offer.size))
            else:
                is_needed = is_read or 0 <= age <= self.fragments + 1
            if not is_needed:
                os.remove(self._by_key.pop((is_state, number)).path)
                if is_state:
                    self._expired.append(number)

    def transfers(self) -> int:
        """Returns the number of models that are being fetched."""
        return len(self._active(is_state=False))

    def _active(self, is_state: bool) -> list[_Offer]:
        since = now() - ACTIVE_SECONDS
        offers = (x for key, x in self._by_key.items() if key[0] == is_state)
        return [x for x in offers if x.streams or (x.is_open and x.touched > since)]

    @property
    def is_slow(self) -> bool:
        """Whether no recent model was sent before the next one was ready."""
        return self._newest >= self._prompt + PROMPT_ROUNDS

    async def answer(self, request: BytesRequest) -> Reply:
        """Decides on a request. After `Reply.DATA`, the requested range can be read."""
        is_state, number = key = request.is_state, request.number
        if key not in self._by_key:
            if self._is_gone(key):
                return Reply.GONE
            if is_state and number not in self._wanted:
                active = self._active(is_state=True)
                if len(active) >= 2 or any(x.size >= LARGE_BYTES for x in active):
                    return Reply.BUSY
                self._wanted = [*self._wanted[-_MAX_WANTED:], number]
                self._want(number)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._added.wait(), HOLD_SECONDS)
        if (offer := self._by_key.get(key)) is None:
            return Reply.NOT_YET
        if request.offset + request.length > offer.size:
            return Reply.GONE
        # Refuse new readers on a slow uplink. Otherwise each round would add a transfer, and none
        # would ever end.
        is_full = self.is_slow and self.transfers() > self.fragments
        is_new = not (is_state or offer.is_open or self.is_final)
        return Reply.BUSY if is_new and is_full else Reply.DATA

    def _is_gone(self, key: Key) -> bool:
        """Returns whether a message that is not offered never will be."""
        is_state, number = key
        if is_state:
            return self.is_joining or number in self._expired
        return number <= self._newest or number >= _SPECIAL

    @contextlib.contextmanager
    def streaming(self, request: BytesRequest) -> Iterator[None]:
        """Counts a transfer as running during the block, since buffers hide when its reads end."""
        offer = self._by_key[request.is_state, request.number]
        offer.streams += 1
        try:
            yield
        finally:
            offer.streams -= 1
            self._note_end(request, offer)

    def _note_end(self, request: BytesRequest, offer: _Offer) -> None:
        has_ended = not (offer.is_open or request.is_state)
        if has_ended and 0 <= self._newest - request.number < self.fragments:
            self._prompt = request.number

    def read(self, request: BytesRequest) -> bytes:
        """Returns the requested bytes, or none if the message was deleted meanwhile."""
        if (offer := self._by_key.get((request.is_state, request.number))) is None:
            return b""
        offer.touched = now()
        offer.progress = (offer.progress + request.length) % offer.size
        self._note_end(request, offer)
        offer.sent += request.length
        self.sent += request.length
        with open(offer.path, "rb", buffering=0) as file:
            return os.pread(file.fileno(), request.length, request.offset)
