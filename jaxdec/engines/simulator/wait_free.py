"""Simulates workers that wait for nobody, as in SWIFT (arXiv 2210.14026).

This module decides when each update happens, and which messages it reads. It knows a message only
by the entry under which `Workers` keep its arrays.
"""

import collections
from functools import partial

import numpy as np

from jaxdec.engines.asynchronous.build import model_bytes
from jaxdec.engines.simulator.ad_psgd import Applied, Asynchronous, Cluster, no_gradient
from jaxdec.engines.simulator.mailboxes import EMPTY
from jaxdec.engines.simulator.wait_free_workers import Workers
from jaxdec.run.program import Program

_Link = tuple[int, int, int, int]  # The call of gossip, the sender, the receiver, and its slot.


class WaitFree(Asynchronous):
    """Workers that compute a gradient, call the method's `update` once, and start again.

    Each call of gossip has its own link to each neighbour, with at most one message in the NICs.
    A message that has not begun to leave is replaced by a newer one.

    Attributes:
      workers: each worker's model and optimizer state, and the arrays of the messages.
      sent: the bytes of all messages that have entered a NIC's queue.
    """

    def __init__(self, cluster: Cluster, workers: Workers, program: Program):
        super().__init__(cluster, no_gradient, program.settings.steps * cluster.workers)
        self.workers, self.sent, calls = workers, 0, workers.calls
        self._scale = cluster.model_bytes / model_bytes(program)
        self._latency = program.settings.config.clock.latency
        self._links: list[list[_Link]] = [[] for _ in range(cluster.workers)]  # By sender.
        for number, call in enumerate(calls):
            for target, slot in np.argwhere(call.weights).tolist():
                source = int(call.sources[target, slot])
                self._links[source].append((number, source, target, slot))
        self._mailboxes = [np.full(call.sources.shape, EMPTY, np.int32) for call in calls]
        self._entries = [_Entries() for _ in calls]
        self._waiting: dict[_Link, int] = {}
        self._busy: set[_Link] = set()

    def begin(self, worker: int) -> None:
        if (ticket := next(self.tickets, None)) is not None:
            end = self.clock.now + self.cluster.compute.next(worker)
            self.clock.at(
                end, partial(self._on_gradient_done, worker, ticket, self.tickets.applied)
            )

    def _on_gradient_done(self, worker: int, ticket: int, applied: int) -> None:
        """Updates a worker, which began its gradient after `applied` updates of all workers."""
        counters = worker, self.next_number(worker), ticket // self.cluster.workers
        reads = [each[worker].tolist() for each in self._mailboxes]
        writes = [each.new() for each in self._entries]
        metrics, is_due = self.workers.update(*counters, reads, writes)
        for link in self._links[worker]:
            if is_due[call := link[0]]:
                self._entries[call].hold(writes[call])
                self._entries[call].release(self._waiting.get(link, EMPTY))
                self._waiting[link] = writes[call]
                self._transmit(link)
        for entries, entry in zip(self._entries, writes, strict=True):
            entries.release(entry)
        staleness = self.tickets.count_applied() - applied - 1
        self._applied.append(Applied(worker, self.clock.now, staleness, 0, metrics))
        self.begin(worker)

    def _transmit(self, link: _Link) -> None:
        """Queues a link's waiting message at the sender's NIC, unless the link is busy."""
        if link in self._busy or link not in self._waiting:
            return
        call, source, target, slot = link
        clock, size, entry = self.clock, self.workers.calls[call].size, EMPTY

        def leave() -> None:
            nonlocal entry
            entry = self._waiting.pop(link)

        def passed() -> None:
            clock.at(clock.now + self._latency, arrive)
            self._busy.remove(link)
            self._transmit(link)

        def arrive() -> None:
            self._entries[call].release(int(self._mailboxes[call][target, slot]))
            self._mailboxes[call][target, slot] = entry

        self._busy.add(link)
        self.sent += size
        begin = self.cluster.network.send(clock, source, target, size * self._scale, passed)
        if begin > clock.now:
            clock.at(begin, leave)
        else:
            leave()


class _Entries:
    """Numbers the messages of one call. An entry is used again once no link or mailbox holds it."""

    def __init__(self) -> None:
        self._holders: collections.Counter[int] = collections.Counter()
        self._free: list[int] = []

    def new(self) -> int:
        """Returns an unused entry, which the caller then holds."""
        self.hold(entry := self._free.pop() if self._free else len(self._holders))
        return entry

    def hold(self, entry: int) -> None:
        self._holders[entry] += 1

    def release(self, entry: int) -> None:
        if entry != EMPTY:
            self._holders[entry] -= 1
            if not self._holders[entry]:
                self._free.append(entry)
