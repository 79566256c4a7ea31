"""The MPI interfaces of version 0.1.0, as adapters of the current ones."""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple, TypeVar

import numpy as np

from jaxdec._typing import PyTree
from jaxdec.distributed import transport
from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous import mpi_endpoint
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.host.exchange import Exchange
from jaxdec.errors import ConfigError
from jaxdec.topology.pairs import Pairs
from jaxdec.training.identity import consistency

T = TypeVar("T")
ASK, REPLY, MODEL, NOTE, START, FAILED = range(1, 7)
PARTS = range(8, 16)
PIECE, NAP, HEARTBEAT = transport.CHUNK_BYTES, transport.MIN_SLEEP, transport.HEARTBEAT_SECONDS
PATIENCE, SHORTEST, LONGEST = (
    mpi_endpoint.TIMEOUT_EXCHANGES,
    mpi_endpoint.MIN_TIMEOUT,
    mpi_endpoint.MAX_TIMEOUT,
)
patience, pieces = mpi_endpoint.heartbeat_timeout, transport.chunks

# Former attributes of `World`.
comm = property(lambda world: world.transport.comm)
lost = property(lambda world: set(world.transport.lost))
is_whole = property(lambda world: not world.transport.lost)


class Heartbeat(NamedTuple):
    """A message that shows that its sender is alive.

    `usual` is the sender's typical time to exchange models with a neighbour, in seconds.
    """

    usual: float


class InPieces(NamedTuple):
    """The size in bytes and the MPI tag of a message that is sent in chunks."""

    size: int
    tag: int


class Arriving:
    """Receives a message that is sent in chunks. The bytes are returned without unpickling."""

    def __init__(self, comm: Any, source: int, note: InPieces):
        self._data = np.empty(note.size, np.uint8)
        self._transport = transport.Transport(comm, survives_failures=False)
        self._transfer = self._transport.receive(self._data, source, note.tag)

    def test(self) -> tuple[bool, bytes | None]:
        """Returns whether the message has arrived, and its bytes if so."""
        is_done = self._transport.is_done(self._transfer)
        return is_done, self._data.tobytes() if is_done else None


class Messages:
    """Sends control messages between MPI processes, and passes received ones to a callback.

    This object wraps a `World` (the group of MPI processes), and can be used as a `World`.
    Attributes that this class does not define are looked up on the wrapped object.
    """

    def __init__(self, world: World, group: Group, warn: Callable[[str], None]):
        self.world, self.group, self.warn = world, group, warn
        self.handle: Callable[[int, Any], None] = lambda source, note: None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.world, name)

    def post(self, worker: int, note: Any) -> None:
        """Sends the control message `note` to process `worker`, whose `handle` callback gets it."""
        self.send(worker, NOTE, note)

    def broadcast(self, note: Any) -> None:
        """Sends the control message `note` to all other processes."""
        self.transport.post_to_peers(str(NOTE), note)

    def poll(self) -> None:
        """Sends a heartbeat, removes lost workers, and handles the messages that have arrived."""
        self.transport.beat()
        while (arrived := self.receive(NOTE)) is not None:
            self.handle(*arrived)
        self.lose([], "")

    def flush(self) -> None:
        """Waits up to a second for the sends to complete."""
        self.transport.flush()

    def send(self, worker: int, tag: int, content: Any) -> None:
        """Starts sending `content` to the MPI process `worker`, labelled with the integer `tag`."""
        self.transport.post(worker, str(tag), content)

    def receive(self, tag: int, source: int | None = None) -> tuple[int, Any] | None:
        """Pops the oldest received message that is labelled `tag`, and returns (sender, message).

        Returns None if there is no such message.
        """
        self.transport.poll()
        return self.transport.take(str(tag), source)

    def guarded(self, call: Callable[[], T], gone: T | None = None) -> T | None:
        """Calls an MPI function, and returns `gone` if it fails because a process died."""
        return (self.transport.call(lambda: [call()]) or [gone])[0]

    def lose(self, workers: Collection[int], why: str) -> None:
        """Tells all processes that `workers` have died or timed out, with `why` as the reason.

        This process then removes `workers` from its communication graph, along with any other
        workers that it knows to have failed.
        """
        for worker in workers:
            self.transport.post_to_peers("lost", (worker, why))
        self.transport.drop(workers, why)
        for worker in self.group.lose(self.transport.lost):
            self.warn(f"worker {worker} is lost: {self.transport.lost[worker]}")


class Endpoint(mpi_endpoint.MpiEndpoint):
    """An `MpiEndpoint` (a worker's connection to its neighbours) with the jaxdec 0.1 constructor.

    `tend` and `next_request` first call `messages.poll()`, to handle incoming control messages.
    """

    def __init__(self, messages: Messages, counts: mpi_endpoint.Counts, params: PyTree):
        super().__init__(messages.world, messages.group, counts, params, messages.warn)
        self._messages = messages

    def tend(self) -> float:
        self._messages.poll()
        return super().tend()

    def next_request(self) -> mpi_endpoint.Request | None:
        self._messages.poll()
        return super().next_request()


def messages_of(world: World) -> Messages:
    """Returns a `Messages` object for sending control messages between all MPI processes."""
    return Messages(world, Group(Pairs({0: tuple(range(1, world.size))})), lambda message: None)


def meet(self: Exchange, value: Any, decide: Callable[[list[Any]], T]) -> T:
    """Gathers `value` from all MPI processes, and returns `decide(values)` on each of them."""
    return self.world.reduce(value, decide)


def alike(self: World, f: Callable[[], tuple[T, dict[str, Any]]]) -> T:
    """Calls `f` on every MPI rank, and checks that all ranks have built the same thing.

    `f` returns an object and a dict that describes it. The object is returned, and `ConfigError` is
    raised if the dicts differ between ranks.
    """
    report: dict[str, Any] = {}
    try:
        result, report["built"] = f()
    except ConfigError as error:
        report["error"] = str(error)
    reports = self.gather(report)
    self.on_process_0(lambda: consistency.compare(reports), ConfigError)
    return result
