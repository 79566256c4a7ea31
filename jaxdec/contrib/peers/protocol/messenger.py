"""Passes arrays between a peer's loop and its side process, and waits for that process."""

import contextlib
import os
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any

from jaxdec.contrib.peers.protocol import messages, options
from jaxdec.contrib.peers.protocol.learner import Arrays, Observer
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messages import Header, Spec
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.records import MessageError, PeerLease, Stored
from jaxdec.contrib.peers.protocol.state_copy import Order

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
        self.peer = peer
        self._observer = observer
        self._fragments = fragments
        self._serve = serve
        self.waited = 0.0
        self._names: dict[str, str] = {}
        self._said: set[str] = set()

    def tend(self) -> None:
        """Does what must not wait."""
        if self._observer.should_leave():
            raise LeavingError
        self.peer.check()
        while self.peer.notes:
            note = self.peer.notes.popleft()
            (self.warn if note.is_warning else self._observer.note)(note.text)
        self._serve()

    def wait(self) -> None:
        """Waits briefly for news from the side process."""
        before = self.peer.now()
        self.peer.wait()
        self.waited += self.peer.now() - before

    def result[T](self, future: Future[T]) -> T:
        """Waits for a call, and returns its result."""
        self.peer.wait_for(future, wait=self._tend_and_wait)
        return future.result()

    def pause(self, seconds: float = POLL_SECONDS, call: Future[Any] | None = None) -> None:
        """Waits for `seconds`, by default between two polls, or until `call` has ended."""
        self.peer.wait_for(call, seconds, self._tend_and_wait)

    def _tend_and_wait(self) -> None:
        self.tend()
        self.wait()

    def write(self, header: Header, arrays: Iterable[Any]) -> tuple[str, list[Spec]]:
        """Writes a message to a new file, and returns its path and what its reader expects."""
        path = self.peer.new_file()
        return path, messages.write(path, header, arrays)

    def offer(self, number: int, path: str, is_state: bool = False) -> None:
        """Offers a message to other peers. The side process deletes its file."""
        self.peer.call(Member.offer, (is_state, number), path, self._fragments)

    def fetch(self, peer: str, number: int, specs: list[Spec], patience: float) -> "Fetch":
        """Starts to fetch a message, which the other peer has `patience` seconds to offer."""
        path = self.peer.new_file()
        call = self.peer.call(Member.fetch, peer, number, patience, messages.size(specs), path)
        return Fetch(self, specs, path, call)

    def copy_state(self, order: Order, specs: list[Spec]) -> tuple[Header, Arrays]:
        """Returns the header and the arrays of the run's state, or raises `MessageError`."""
        path = self.peer.new_file()
        return Fetch(self, specs, path, self.peer.call(Member.copy_state, order, path)).read()

    def download(self, stored: Stored, specs: list[Spec], path: str | None = None) -> Arrays:
        """Returns a checkpoint or the final model from the hub, or raises `MessageError`.

        `path` is a message of this peer's own. If it equals the hub's, nothing is transferred.
        """
        path = path or self.peer.new_file()
        call = self.peer.call(Member.download, stored, messages.size(specs), path)
        return Fetch(self, specs, path, call).read()[1]

    def others(self) -> list[PeerLease]:
        """Returns the leases of the other peers."""
        leases = self.result(self.peer.call(Member.others))
        self._names |= {x.peer: f"{x.name} ({x.peer})" for x in leases}
        return leases

    def name(self, peer: str) -> str:
        """Returns what messages call a peer."""
        if peer == self.peer.id:
            return "this peer"
        if peer not in self._names:
            self.others()
        return self._names.setdefault(peer, peer)

    def say_once(self, text: str) -> None:
        """Shows a note, unless it was shown before."""
        if text not in self._said:
            self._said.add(text)
            self._observer.note(text)

    def warn(self, text: str) -> None:
        """Shows a warning, unless it was shown before."""
        if text not in self._said:
            self._said.add(text)
            self._observer.warn(text)

    def complain(self, peer: str, what: str, error: MessageError) -> None:
        """Names a peer whose message was not used."""
        self.say_once(f"did not use the {what} of {self.name(peer)}, because {error}")

    def leave_out(self, peer: str, what: str = "updates") -> None:
        """Names a peer whose updates or statistics were not used because of their size."""
        self.warn(
            f"the {what} of {self.name(peer)} are far larger than the others', and are left out; "
            f"check that peer's data, and if it is right, restart that peer with {options.CHECK}=0"
        )


class Fetch:
    """A message that a call of the side process copies to the file `path`."""

    def __init__(
        self, messenger: Messenger, specs: list[Spec], path: str, call: Future[str | None]
    ):
        self._messenger = messenger
        self._specs = specs
        self._path = path
        self._call = call
        self._began = messenger.peer.now()

    @property
    def has_ended(self) -> bool:
        return self._call.done()

    @property
    def has_arrived(self) -> bool:
        return self._call.done() and self._call.result() is None

    def finish_if_near_end(self) -> None:
        """Waits for the message if it is about to arrive, and at most for `OVERTIME`."""
        messenger = self._messenger
        peer = self._messenger.peer
        seconds = OVERTIME * (peer.now() - self._began)
        if messenger.result(peer.call(Member.ends_within, self._path, seconds)):
            messenger.pause(seconds, self._call)

    def read(self) -> tuple[Header, Arrays]:
        """Waits for the message, and returns its header and arrays, or raises `MessageError`."""
        problem = self._messenger.result(self._call)
        try:
            if problem is not None:
                raise MessageError(problem)
            return messages.read(self._path, self._specs)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.remove(self._path)
