"""Passes arrays between a peer's loop and its side process, and waits for that process."""

import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any

from jaxdec.peers import messages, records
from jaxdec.peers.learner import Arrays, Observer
from jaxdec.peers.messages import Spec
from jaxdec.peers.peer import Peer
from jaxdec.peers.records import Lease, MessageError, Stored

POLL_SECONDS = 0.25
OVERTIME = 1 / 3  # The wait for a fetch that is nearly complete, relative to its time so far.


class LeavingError(Exception):
    """The peer was asked to leave the run."""


class Messenger:
    """Writes, offers, fetches and reads messages. Every wait can raise `LeavingError`.

    Args:
      peer: The connection to the run.
      observer: Receives notes, and says when to leave.
      fragments: The number of rounds that it takes to exchange the whole model.
      serve: Does what other peers must not wait for. It is called between steps and during waits.

    Attributes:
      waited: The seconds spent waiting.
    """

    def __init__(self, peer: Peer, observer: Observer, fragments: int, serve: Callable[[], None]):
        self.peer, self._observer, self._fragments, self._serve = peer, observer, fragments, serve
        self.waited = 0.0
        self._names: dict[str, str] = {}
        self._said: set[str] = set()

    def tend(self) -> None:
        """Does what must not wait."""
        if self._observer.should_leave():
            raise LeavingError
        self.peer.check()
        while not self.peer.notes.empty():
            self._observer.note(self.peer.notes.get())
        self._serve()

    def wait(self) -> None:
        """Waits briefly for news from the side process."""
        before = time.monotonic()
        self.peer.wait()
        self.waited += time.monotonic() - before

    def result(self, future: Future[Any]) -> Any:
        """Waits for a call, and returns its result."""
        while not future.done():
            self.tend()
            self.wait()
        return future.result()

    def pause(self, seconds: float = POLL_SECONDS, call: Future[Any] | None = None) -> None:
        """Waits for `seconds`, by default between two polls, or until `call` has ended."""
        until = time.monotonic() + seconds
        while time.monotonic() < until and not (call and call.done()):
            self.tend()
            self.wait()

    def write(self, round_: int, arrays: Iterable[Any]) -> tuple[str, list[Spec]]:
        """Writes a message to a new file, and returns its path and what its reader expects."""
        path = self.peer.new_file()
        return path, messages.write(path, round_, arrays)

    def offer(self, number: int, path: str, is_state: bool = False) -> None:
        """Offers a message to other peers. The side process deletes its file."""
        what = {"is_state": is_state, "number": number}
        self.peer.call("offer", path=path, fragments=self._fragments, **what)

    def fetch(
        self, peer: str, number: int, specs: list[Spec], patience: float, is_state: bool = False
    ) -> "Fetch":
        """Starts to fetch a message, which the other peer has `patience` seconds to offer."""
        what = {"is_state": is_state, "number": number}
        return Fetch(self, specs, "fetch", peer=peer, patience=patience, **what)

    def download(self, stored: Stored, specs: list[Spec]) -> Arrays:
        """Returns a checkpoint or the final model from the hub, or raises `MessageError`."""
        return Fetch(self, specs, "download", name=stored.name).read()[1]

    def others(self) -> tuple[Lease, ...]:
        """Returns the leases of the other peers."""
        leases = records.convert(tuple[Lease, ...], self.result(self.peer.call("others")))
        self._names |= {x.peer: f"{x.name} ({x.peer})" for x in leases}
        return leases

    def say_once(self, text: str) -> None:
        """Shows a note, unless it was shown before."""
        if text not in self._said:
            self._said.add(text)
            self._observer.note(text)

    def complain(self, peer: str, what: str, error: MessageError) -> None:
        """Names a peer whose message was not used."""
        if peer not in self._names:
            self.others()
        self.say_once(f"did not use the {what} of {self._names.get(peer, peer)}, because {error}")


class Fetch:
    """A message that a call of the side process copies to a file."""

    def __init__(self, messenger: Messenger, specs: list[Spec], method: str, **arguments: Any):
        self._messenger, self._specs, self._path = messenger, specs, messenger.peer.new_file()
        self._began = time.monotonic()
        self._call = messenger.peer.call(
            method, path=self._path, size=messages.size(specs), **arguments
        )

    @property
    def has_ended(self) -> bool:
        return self._call.done()

    @property
    def has_arrived(self) -> bool:
        return self._call.done() and self._call.result() is None

    def finish_if_near_end(self) -> None:
        """Waits for the message if it is about to arrive, and at most for `OVERTIME`."""
        messenger, seconds = self._messenger, OVERTIME * (time.monotonic() - self._began)
        if messenger.result(messenger.peer.call("ends_within", path=self._path, seconds=seconds)):
            messenger.pause(seconds, self._call)

    def read(self) -> tuple[int, Arrays]:
        """Waits for the message, and returns its round and its arrays, or raises `MessageError`."""
        if (problem := self._messenger.result(self._call)) is not None:
            raise MessageError(problem)
        try:
            return messages.read(self._path, self._specs)
        finally:
            os.remove(self._path)
