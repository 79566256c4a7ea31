"""A hub in memory, behind links with a rate and a delay. contract_test.py compares it with NATS."""

import asyncio
import functools
import re

from jaxdec.contrib.peers.protocol import disk, records
from jaxdec.contrib.peers.protocol.session import HubFullError, Message, StreamContents
from jaxdec.contrib.peers.protocol.tasks import first_of, now, spawn


@functools.lru_cache(1024)
def _matcher(pattern):
    return re.compile(re.escape(pattern).replace(r"\*", "[^.]+").replace(">", ".+")).fullmatch


class _Stored:
    def __init__(self, stream):
        self.stream, self.revision, self.size = stream, 0, 0
        self.messages, self.times, self.names = {}, {}, {}

    def remove(self, subject):
        if subject in self.messages:
            self.size -= len(self.messages.pop(subject).content)

    def expire(self):
        if self.stream.lifetime:
            for subject in [x for x in self.messages if self.times[x] <= now()]:
                self.remove(subject)
        return self


class MemoryHub:
    """`limit` is the account's bytes. While `is_full`, the server stores and reads nothing.

    If it `hangs` too, a connection that uses a stream gets no more answers, until it times out.
    """

    def __init__(self, limit=None):
        self.limit, self.is_full, self.is_up, self.hangs = limit, False, True, False
        self.streams, self.sessions, self.handlers = {}, [], {}
        self.on_write = lambda subject, content: None

    def stop(self, loses_store=False):
        self.is_up = False
        for session in list(self.sessions):
            session.drop()
        kept = {name: x for name, x in self.streams.items() if not x.stream.lifetime}
        self.streams = {} if loses_store else kept

    def find(self, stream):
        if self.is_full:
            raise ConnectionError("JetStream does not answer")
        return self.streams[stream.name].expire() if stream.name in self.streams else None

    def used(self):
        return sum(x.size for x in self.streams.values() if not x.stream.lifetime)

    def write(self, subject, content, after, unique):
        owners = (
            x for x in self.streams.values() if any(_matcher(p)(subject) for p in x.stream.subjects)
        )
        if self.is_full or (stored := next(owners, None)) is None:
            raise ConnectionError("no stream answers")
        old, lifetime = stored.expire().messages.get(subject), stored.stream.lifetime
        if after not in (None, old.revision if old else 0) or stored.names.get(unique, 0) > now():
            return None
        if not lifetime and self.limit is not None and self.used() + len(content) > self.limit:
            raise HubFullError("the hub's disk is full")
        stored.remove(subject)
        self.on_write(subject, content)
        stored.revision, stored.size = stored.revision + 1, stored.size + len(content)
        stored.messages[subject] = Message(bytes(content), stored.revision)
        if lifetime:
            stored.times[subject] = now() + lifetime
            if unique is not None:
                stored.names[unique] = now() + lifetime
        return stored.revision


class Link:
    """Implements `Dialer` for one machine. `rate` is its uplink's bytes per second."""

    member, address = "member", "memory"

    def __init__(self, hub, latency=0.0, rate=1e9):
        self.hub, self.latency, self.rate, self.cuts = hub, latency, rate, 0
        self._free = {True: 0.0, False: 0.0}

    def cut(self):
        """Breaks the present connections."""
        self._free = {True: 0.0, False: 0.0}
        for session in [x for x in self.hub.sessions if x.link is self]:
            session.drop()

    def delay(self, size, is_up, is_bulk):
        """Returns the seconds until a message has crossed the link. Only parts of models queue."""
        if size < 1000:
            return self.latency
        rate = self.rate * (1 if is_up else 5)
        if not is_bulk:  # Leases and records have a TCP connection of their own.
            return size / rate + self.latency
        self._free[is_up] = max(self._free[is_up], now()) + size / rate
        return self._free[is_up] - now() + self.latency

    async def dial(self, is_bulk):
        await asyncio.sleep(4 * self.latency)
        if self.cuts or not self.hub.is_up:
            await asyncio.sleep(1)
            raise ConnectionError("no answer")
        return MemorySession(self, is_bulk)


class MemorySession:
    max_payload = 2**20

    def __init__(self, link, is_bulk):
        self._is_bulk, self._hangs = is_bulk, False
        self.link, self._hub, self._closed = link, link.hub, asyncio.Event()
        self._hub.sessions.append(self)

    @property
    def is_connected(self):
        return not self._closed.is_set()

    def drop(self):
        if self.is_connected:
            self._closed.set()
            self._hub.sessions.remove(self)
            for handlers in self._hub.handlers.values():
                handlers.pop(self, None)

    async def wait_closed(self):
        await self._closed.wait()

    async def close(self):
        self.drop()

    async def _cross(self, content, is_up):
        if self._hangs:
            await asyncio.sleep(8)
            self.drop()
        if self.is_connected:
            await asyncio.sleep(self.link.delay(len(content), is_up, self._is_bulk))
        if not self.is_connected:
            raise ConnectionError("the connection was closed")

    async def _call(self, act, content=b""):
        """A connection that breaks can lose the request, or only the answer."""
        await self._cross(content, is_up=True)
        try:
            found = act()
        except (ConnectionError, HubFullError):
            self._hangs = self._hub.is_full and self._hub.hangs
            await self._cross(b"", is_up=False)
            raise
        await self._cross(found.content if isinstance(found, Message) else b"", is_up=False)
        return found

    async def create(self, stream):
        await self._call(
            lambda: (
                self._hub.find(stream) or self._hub.streams.update({stream.name: _Stored(stream)})
            )
        )

    async def delete(self, stream):
        await self._call(lambda: self._hub.find(stream) and self._hub.streams.pop(stream.name))

    async def write(self, subject, content, after=None, unique=None):
        return await self._call(lambda: self._hub.write(subject, content, after, unique), content)

    async def read(self, stream, subject, start=None):
        def read():
            if (stored := self._hub.find(stream)) is None and stream.is_bulk:
                raise ConnectionError("no stream answers")
            found = stored and stored.messages.get(subject)
            return found if found and found.revision >= (start or 0) else None

        return await self._call(read)

    async def inspect(self, stream, pattern=None):
        def inspect():
            if (stored := self._hub.find(stream)) is None:
                return StreamContents()
            subjects = sorted(filter(_matcher(pattern), stored.messages)) if pattern else []
            return StreamContents(subjects, stored.revision, stored.size)

        return await self._call(inspect)

    async def purge(self, stream, pattern):
        def purge():
            if stored := self._hub.find(stream):
                for subject in list(filter(_matcher(pattern), stored.messages)):
                    stored.remove(subject)

        await self._call(purge)

    async def usage(self):
        hub = self._hub
        return await self._call(lambda: (hub.used(), hub.limit and hub.limit - hub.used()))

    async def subscribe(self, subject, handler):
        await self._call(lambda: self._hub.handlers.setdefault(subject, {}).update({self: handler}))

    async def _deliver(self, handler, content):
        try:
            await self._cross(content, is_up=False)
            if (answer := await handler(content)) is not None:
                await self._cross(answer, is_up=True)
            return answer
        except ConnectionError:
            return None

    async def announce(self, subject):
        await self._cross(b"", is_up=True)
        for session, handler in self._hub.handlers.get(subject, {}).items():
            spawn(session._deliver(handler, b""))

    async def request(self, subject, content, seconds):
        deadline = now() + seconds
        await self._cross(content, is_up=True)
        if subject == disk.SUBJECT and self._hub.is_full:
            answer = records.encode(disk.Disk(0, 0, is_full=True))
        elif not (handlers := self._hub.handlers.get(subject)):
            answer = None
        else:
            session, handler = next(iter(handlers.items()))
            if (answer := await session._deliver(handler, content)) is None or now() > deadline:
                await first_of(asyncio.sleep(deadline - now()), self.wait_closed())
                raise ConnectionError("no answer")
        await self._cross(answer or b"", is_up=False)
        return answer
