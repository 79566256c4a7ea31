"""Small messages between processes over MPI, and heartbeats that tell which process is lost.

Whoever waits for another process goes on sending heartbeats, so that one which stands still takes
nobody with it: it alone is silent. How long a live process may be silent goes by what it does
between two messages, copying models above all; so its heartbeats say how long its exchanges usually
take, and it is given up after ten times that, of 3 s at least and of a minute at most.
"""

import contextlib
import functools
import itertools
import os
import pickle
import queue
import signal
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np

from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous.group import Group
from jaxdec.errors import LeftBehindError

T = TypeVar("T")
ASK, REPLY, MODEL, NOTE = 1, 2, 3, 4  # tags of messages
PARTS = range(8, 16)  # likewise, of notes that are sent in pieces
PIECE = 1 << 30  # bytes of a message, at most: MPI counts them in 31 bits
NAP = 1e-4  # seconds between two looks at what came, at first
HEARTBEAT = 0.5  # seconds between heartbeats
PATIENCE = 10.0  # usual exchanges without one, until a process is given up
SHORTEST, LONGEST = 3.0, 60.0  # seconds that these are, whatever exchanges take


class Heartbeat(NamedTuple):
    """A sign that a process is alive."""

    usual: float  # seconds of an exchange of the process that gives it


class InPieces(NamedTuple):
    """Announces a note that follows in pieces."""

    size: int  # bytes
    tag: int


class Arriving:
    """The request of a note that arrives in pieces, with the interface of an MPI request."""

    def __init__(self, comm: Any, source: int, note: InPieces):
        self._data = np.empty(note.size, np.uint8)
        self._left = [comm.Irecv(each, source, note.tag) for each in pieces(self._data, note.size)]

    def test(self) -> tuple[bool, Any]:
        """Whether the note has arrived, and the note."""
        self._left = [each for each in self._left if not each.Test()]
        return (False, None) if self._left else (True, pickle.loads(self._data.data))


def pieces(buffer: np.ndarray, room: int) -> list[np.ndarray]:
    """Split a message into as many pieces as its receiver expects, which has `room` bytes for it.

    Where the message is shorter, the last ones are, or empty.

    >>> [piece.nbytes for piece in pieces(np.zeros(3), room=PIECE + 1)]
    [24, 0]
    """
    whole = buffer.view(np.uint8)
    return [whole[at : at + PIECE] for at in range(0, max(room, 1), PIECE)]


def patience(usual: float) -> float:
    """The timeout of a process's heartbeat, by the seconds that its exchanges usually take.

    >>> [patience(seconds) for seconds in (0.002, 0.8, 30.0)]
    [3.0, 8.0, 60.0]
    """
    return min(max(PATIENCE * usual, SHORTEST), LONGEST)


class Messages:
    """The notes that a process sends and receives, and the heartbeats of the others.

    Args:
      world: of the processes.
      group: of the workers; loses those that are gone.
      warn: gets what went wrong and was borne.

    Attributes:
      usual: seconds that an exchange of this process usually takes.
      handle: gets notes, and who sent them.
    """

    def __init__(self, world: World, group: Group, warn: Callable[[str], None]):
        from mpi4py import MPI

        self._mpi, self.world, self.group, self._warn = MPI, world, group, warn
        self._gone = (MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING)
        self._posted: queue.SimpleQueue[tuple[int, Any]] = queue.SimpleQueue()
        self._sending: list[Any] = []
        self._receiving: list[tuple[int, Any]] = []
        self._tags = itertools.cycle(PARTS)
        self._beat = self._polled = 0.0  # when; seconds of the host's monotonic clock
        self._heard: dict[int, float] = {}
        self._patience: dict[int, float] = {}  # seconds that each may be silent
        self.usual = 1.0
        self.handle: Callable[[int, Any], None] = lambda source, note: None

    def post(self, worker: int, note: Any) -> None:
        """Send a note to another process, or to this one; from any thread."""
        self._posted.put((worker, note))

    def broadcast(self, note: Any) -> None:
        """Send a note to all other living processes; from any thread."""
        for worker in self._others():
            self.post(worker, note)

    def poll(self) -> None:
        """Send posted notes, handle those that arrived, and check the others' heartbeats."""
        self._watch(time.monotonic())
        while not self._posted.empty():
            worker, note = self._posted.get()
            if worker == self.world.rank:
                self.handle(worker, note)
            else:
                self.send(worker, NOTE, note)
        while (found := self._probe(self._mpi.ANY_SOURCE, NOTE)) is not None:
            source, message = found
            self._receiving.append((source, message.irecv()))
        self._sending = [each for each in self._sending if self._test(each) is None]
        waiting = []
        for source, request in self._receiving:
            if (note := self._test(request)) is None:
                waiting.append((source, request))
            elif source not in self.group.lost:
                self._heard[source] = self._polled
                if isinstance(note[0], Heartbeat):
                    self._patience[source] = patience(note[0].usual)
                elif isinstance(note[0], InPieces):
                    waiting.append((source, self._arriving(source, note[0])))
                elif note[0] is not None:  # of one that is gone
                    self.handle(source, note[0])
        self._receiving = [each for each in waiting if each[0] not in self.group.lost]

    def _watch(self, now: float) -> None:
        """Send a heartbeat, and give up processes without one."""
        if now - self._polled > SHORTEST / 2:  # the first time, or this process stood still itself
            self._heard = dict.fromkeys(self._others(), now)
        self._polled = now
        if now - self._beat < HEARTBEAT:
            return
        self._beat = now
        self.broadcast(Heartbeat(self.usual))
        for worker in self._others():
            borne = self._patience.get(worker, patience(self.usual))
            if now - self._heard[worker] > borne:
                why = f"it has been silent for {borne:.3g} s"
                host, process = self.world.hosts[worker]
                if all(self.world.hosts[i][0] != host for i in self.group.living if i != worker):
                    why += f", and mpirun will not end before its process {process} on {host} does"
                self.send(worker, NOTE, ("lost", (worker,), why))  # should it wake up
                self.lose([worker], why)

    def _others(self) -> list[int]:
        return [worker for worker in self.group.living if worker != self.world.rank]

    def flush(self) -> None:
        """Send posted notes, for a second at most."""
        end = time.monotonic() + 1.0
        self.poll()
        while self._sending and time.monotonic() < end:
            time.sleep(NAP)
            self.poll()

    def send(self, worker: int, tag: int, content: Any) -> None:
        """Send a small object or a note; called by the communicating thread alone."""
        if worker in self.group.lost:
            return
        data = pickle.dumps(content)
        messages: list[tuple[Any, int]] = [(data, tag)]
        if len(data) > PIECE:
            announced = InPieces(len(data), next(self._tags))
            parts = pieces(np.frombuffer(data, np.uint8), announced.size)
            messages = [(pickle.dumps(announced), tag), *((part, announced.tag) for part in parts)]
        for message, own in messages:
            request = self.guarded(functools.partial(self.world.comm.Isend, message, worker, own))
            if request is not None:
                self._sending.append(request)

    def _arriving(self, source: int, note: InPieces) -> Any:
        return self.guarded(lambda: Arriving(self.world.comm, source, note))

    def receive(self, tag: int, source: int | None = None) -> tuple[int, Any] | None:
        """The sender and the content of a small object that arrived; None: nothing has."""
        found = self._probe(self._mpi.ANY_SOURCE if source is None else source, tag)
        return None if found is None else (found[0], found[1].recv())

    def _probe(self, source: int, tag: int) -> tuple[int, Any] | None:
        status = self._mpi.Status()
        message = self.guarded(lambda: self.world.comm.improbe(source, tag, status))
        return None if message is None else (status.Get_source(), message)

    def _test(self, request: Any) -> tuple[Any] | None:
        """The result of a request, in a tuple, once it has ended; (None,) of a lost process."""
        ended, found = self.guarded(request.test, gone=(True, None)) or (False, None)
        return (found,) if ended else None

    def guarded(self, call: Callable[[], T], gone: T | None = None) -> T | None:
        """Call MPI; where a process has died, record that and return `gone`."""
        try:
            return call()
        except self._mpi.Exception as error:
            if error.Get_error_class() not in self._gone:
                raise
            comm = self.world.comm
            comm.Ack_failed()
            ranks = comm.Get_failed().Translate_ranks(None, comm.Get_group())
            self.lose(ranks, "its process has died")
            return gone

    def lose(self, workers: Sequence[int] | frozenset[int], why: str) -> None:
        """Remove lost workers, and tell the others.

        Raises:
          LeftBehindError: this one is among them.
        """
        if self.world.rank in workers:
            raise LeftBehindError(
                f"worker {self.world.rank} was silent for so long that the others went on without"
            )
        new = self.group.lose(workers)
        for worker in sorted(new):
            self._warn(f"worker {worker} is lost: {why}; {len(self.group.living)} go on")
            host, process = self.world.hosts[worker]
            if host == self.world.hosts[self.world.rank][0]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, signal.SIGKILL)
        if new:
            self.world.is_whole = False
            self.world.lost |= new
            self.broadcast(("lost", tuple(new), why))
