"""Control connections between process 0 and the others, for rendezvous and failure detection.

A collective waits forever for a lost peer, and JAX's coordination service reports the loss late and
with a stack trace. Each process therefore keeps its own socket to process 0. If a process dies, its
socket closes. If it hangs, its heartbeats stop. In both cases, process 0 tells the others. Process
0 also ends the job if all processes are blocked in a collective.
"""

import contextlib
import dataclasses
import json
import math
import os
import re
import selectors
import socket
import socketserver
import threading
import time
from collections.abc import Callable
from typing import NoReturn

from jaxdec.distributed import handshake, job_file, launchers
from jaxdec.distributed.handshake import Message
from jaxdec.distributed.heartbeat import Heartbeat
from jaxdec.distributed.watchdog import MainThread
from jaxdec.errors import RETRY, HostsError, PeerTimeoutError, print_error, print_warning

# Seconds before exiting for a peer's error. This process may be about to report its own.
GRACE = 2.0
# Extra seconds to wait for process 0 after a timeout, because it knows which process is missing.
ANSWER = 5.0
# A collective counts as hung when all processes have waited for this many heartbeat timeouts.
HANGS = 10
# Seconds without a heartbeat after which the job file probes a host, outside training.
SILENCE = 10.0
# Seconds until and between probes. So many may fail that the heartbeats report a loss first.
KEEPALIVE = {"TCP_KEEPIDLE": 20, "TCP_KEEPINTVL": 20, "TCP_KEEPCNT": 127}
EXITED_EARLY = "its program ended while the others were training; call fit on every process"


@dataclasses.dataclass
class ControlPeer:
    """The process at the other end of a control connection."""

    wire: socket.socket
    name: str  # Its index, process ID and host, for error messages.
    step: int = 0  # The step in its latest heartbeat.
    waits: float = 0.0  # Seconds for which its main thread had been blocked then.
    all_alive: float = -math.inf  # When it last knew that all of its own peers were alive.
    heard: float = dataclasses.field(default_factory=time.monotonic)
    unread: bytes = b""
    is_exiting: bool = False  # Its program has ended, and it waits for the others.

    def __str__(self) -> str:
        return f"{self.name}, step {self.step})"

    @property
    def is_remote(self) -> bool:
        """Whether the peer is on another host."""
        here, there = self.wire.getsockname()[0], self.wire.getpeername()[0]
        return here != there and not there.removeprefix("::ffff:").startswith("127.")

    def send(self, message: Message) -> None:
        """Sends a message. Errors are ignored, because `receive` detects a closed connection."""
        with contextlib.suppress(OSError):
            handshake.send(self.wire, message)

    def receive(self) -> list[Message] | None:
        """Returns the messages that have arrived, or None if the connection is closed."""
        try:
            data = self.wire.recv(1 << 16)
        except TimeoutError:
            return []
        except OSError:
            return None
        *lines, self.unread = (self.unread + data).split(b"\n")
        self.heard = time.monotonic()
        return [json.loads(line) for line in lines] if data else None

    def wait(self, deadline: float) -> Message | None:
        """Returns the next message, or None if the connection closes or the deadline passes."""
        while (left := deadline - time.monotonic()) > 0:
            self.wire.settimeout(left)
            messages = self.receive()
            if messages is None:
                return None
            if messages:
                return messages[0]
        return None


class HeartbeatThread:
    """A background thread that exchanges heartbeats, and ends this process if a peer is lost.

    Args:
      peers: The processes to monitor. Process 0 monitors all others, and they monitor process 0.
      seconds: The heartbeat timeout.
      end: Called with the reason when a peer is lost. By default, the process exits with code 1.
      main: An object that measures how long the training thread has been blocked. If None, hung
        collectives are not detected.
      leads: Whether this is process 0.

    Attributes:
      seconds: The current heartbeat timeout.
      needs_peers: Whether this process is doing work that all its peers must join.
      is_exiting: Whether this process has finished its work and is waiting for its peers to finish.
      own_failure: The error message of this process, once it has failed.
    """

    def __init__(
        self,
        peers: list[ControlPeer],
        seconds: float,
        end: Callable[[str], None] | None = None,
        main: MainThread | None = None,
        *,
        leads: bool = False,
    ) -> None:
        self._all_peers = peers
        self._peers = list(peers)
        self.seconds = seconds
        self._end = end or self._exit
        self._main, self._leads, self._waits = main, leads, 0.0
        self._step = 0
        self._silent: list[int] = []  # The processes that the job file knows to be silent.
        self.needs_peers = self.is_exiting = False
        self._deserted: float | None = None  # Since when a needed peer has been exiting.
        self.own_failure = ""
        # The first peer that has failed: when to exit for it, the peer, and its error message.
        self._failure: tuple[float, ControlPeer, str] | None = None
        self._selector = selectors.DefaultSelector()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def step(self, step: int) -> None:
        """Sets the training step number that this process reports in its heartbeats."""
        if self._main is not None and not self._step:
            self._main.longest = 0.0  # Waits during start-up say nothing about the time of a step.
        self._step = step

    @property
    def is_ending(self) -> bool:
        """Whether a peer has failed, and this process is about to end."""
        return self._failure is not None

    def await_heartbeats(self) -> None:
        """Returns once all processes have shown that they are alive, or the watch has ended."""
        asked = time.monotonic()
        while self._thread.is_alive() and any(x.all_alive < asked for x in self._peers[:]):
            self._thread.join(0.1)

    def stop(self, failure: str | None = None) -> None:
        """Stops the heartbeat thread, and tells the other processes that this one is ending.

        `failure` is the error message to send them, or None if this process ends normally.
        """
        self._stopped.set()
        self._thread.join()
        # The cause of the failure may be a death that the thread has not seen yet. The first read
        # returns that peer's last heartbeats, and the second one the end of its connection.
        for _ in range(2 if failure else 0):
            for key, _ in self._selector.select(0):
                self._listen(key.data)
        for peer in self._peers:
            peer.send({"ended": failure, "step": self._step})
        self._selector.close()
        for peer in self._all_peers:
            peer.wire.close()

    def _run(self) -> None:
        interval = min(1.0, self.seconds / 4)
        for peer in self._peers:
            peer.wire.settimeout(interval)
            self._selector.register(peer.wire, selectors.EVENT_READ, peer)
        heartbeat = Heartbeat(interval / 4, self._send_status)
        while not self._stopped.wait(interval / 4):
            if self._main is not None:
                self._end_if_hung(self._main)
            heartbeat.beat()
            for key, _ in self._selector.select(interval / 2):
                self._listen(key.data)
            now = time.monotonic()
            for peer in self._peers:
                if heartbeat.is_overdue(peer.heard, self.seconds):
                    self.abort(
                        f"{peer} sent no heartbeat for {self.seconds:g} s: it hangs, or its host "
                        "is unreachable",
                        peer,
                    )
            if self._failure is not None and now > self._failure[0]:
                _, peer, message = self._failure
                # The same error, apart from indices, means that the program is at fault.
                is_shared = re.sub(r"\d+", "", message) == re.sub(r"\d+", "", self.own_failure)
                self.abort(f"{peer} failed: {message}", None if is_shared else peer)
            self._end_if_deserted(now)
            self._tell_of_silence(now)

    def _tell_of_silence(self, now: float) -> None:
        silent = [1 + self._all_peers.index(x) for x in self._peers if now - x.heard > SILENCE]
        if silent != self._silent:
            self._silent = silent
            job_file.tell(silent=silent)

    def _send_status(self) -> None:
        status = {"step": self._step, "waits": self._waits, "exiting": self.is_exiting}
        silence = max((time.monotonic() - peer.heard for peer in self._peers), default=0.0)
        for peer in self._peers:
            peer.send(status | {"silence": silence})

    def _end_if_deserted(self, now: float) -> None:
        exiting = [peer for peer in self._peers if peer.is_exiting]
        if not (exiting and self.needs_peers):
            self._deserted = None
        elif self._deserted is None:
            self._deserted = now
        elif now - self._deserted > self.seconds:  # It may only have been the first to finish.
            self.abort(f"{exiting[0]} failed: {EXITED_EARLY}", exiting[0])

    def _end_if_hung(self, main: MainThread) -> None:
        before = self._waits
        self._waits, asked = main.waits(), main.terminated()
        timeout = max(self.seconds, 2 * main.longest)  # Allows for slow steps.
        if min(self._waits, asked) > timeout:
            self.abort(
                f"process {os.getpid()} on {socket.gethostname()} received SIGTERM but could not "
                f"save: it has waited for its peers for {self._waits:.0f} s at step {self._step}"
            )
        everyone = [self._waits, *(peer.waits for peer in self._peers)]
        if self._leads and min(everyone) > HANGS * timeout:
            self.abort(
                f"all processes have waited for one another for {min(everyone):.0f} s at step "
                f"{self._step}: a collective hangs"
            )
        elif self.needs_peers and before <= 2 * HANGS * timeout < self._waits:
            print_warning(
                f"process {os.getpid()} on {socket.gethostname()} has waited for "
                f"{self._waits:.0f} s at step {self._step}, while another process is busy; check "
                "that one's data loader and disk"
            )

    def _listen(self, peer: ControlPeer) -> None:
        messages = peer.receive()
        if messages is None:
            self.abort(f"{peer} died", peer)
            return
        for message in messages:
            peer.step = message.get("step", peer.step)
            peer.waits = message.get("waits", 0.0)
            peer.all_alive = peer.heard - message.get("silence", math.inf)
            peer.is_exiting = message.get("exiting", False)
            if "lost" in message:
                self.abort(message["lost"], peer)
            elif "ended" in message:
                self._peers.remove(peer)
                self._selector.unregister(peer.wire)
                if message["ended"] is not None and self._failure is None:
                    self._failure = (time.monotonic() + GRACE, peer, message["ended"])
                return

    def abort(self, reason: str, culprit: ControlPeer | None = None) -> None:
        """Ends this process and its peers, which all report `reason`."""
        if self._leads and culprit is not None:
            job_file.tell(blamed=[1 + self._all_peers.index(culprit)])
        for peer in self._peers:
            peer.send({"lost": reason})
        self._stopped.set()
        self._end(reason)

    def _exit(self, reason: str) -> NoReturn:
        # A process that compiles cannot obey SIGTERM, so it may see the others leave first.
        is_preempted = not self._step and self._main is not None and self._main.terminated()
        end_process(reason, RETRY if is_preempted else 1)


def end_process(reason: str, code: int = 1) -> NoReturn:
    """Prints the reason and exits with `code` at once, even if other threads are blocked."""
    try:
        print_error(f"error: {reason}; run the same command to resume from the latest checkpoint")
        job_file.announce_failure(code)
    finally:
        os._exit(code)


def keep_alive(wire: socket.socket) -> None:
    """Sends probes on an idle connection, so that a firewall does not forget it."""
    wire.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEPALIVE.items():
        if hasattr(socket, name):  # macOS lacks the first.
            wire.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def rendezvous(
    coordinator: str,
    processes: int,
    process: int,
    timeout: float,
    token: str = "",
    service_port: int | None = None,
) -> tuple[list[ControlPeer], str]:
    """Opens control connections between process 0 and all other processes of a job.

    This process has index `process` out of `processes`. `coordinator` is the HOST:PORT of process
    0, `token` is a secret that the job's processes share, and `service_port` is the port for JAX's
    coordination service. If HOST is an IP address of process 0's machine, it listens only there.

    Returns:
      The connections to monitor for heartbeats, and the address of JAX's coordination service.

    Raises:
      PeerTimeoutError: Not all processes arrived within `timeout` seconds.
      HostsError: A port cannot be used, or process 0 refused this process.
    """
    host, _, port = coordinator.rpartition(":")
    if not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise HostsError(f"--coordinator={coordinator} must be HOST:PORT of process 0")
    if service_port is not None and (not 0 < service_port < 65536 or service_port == int(port)):
        raise HostsError(
            f"--service_port={service_port} must be a port from 1 to 65535 other than that of "
            f"--coordinator={coordinator}"
        )
    deadline = time.monotonic() + timeout
    hello = {
        "processes": processes,
        "process": process,
        "name": f"process {process} (pid {os.getpid()} on {socket.gethostname()}",
    }
    with contextlib.ExitStack() as opened:
        if process == 0:
            own = launchers.listening_address(coordinator)
            # Reserved from the start, and released just before JAX's service takes it.
            with _listening(f"--service_port={service_port}", own, service_port or 0) as reserved:
                service = reserved.getsockname()[1]
                peers = _accept_peers(coordinator, int(port), processes, token, deadline, opened)
            for peer in peers:
                peer.send({"service": service, "name": hello["name"]})
            opened.pop_all()
            host = f"[{own}]" if ":" in own else own or launchers.LOOPBACK
            return peers, f"{host}:{service}"
        host = host.strip("[]")
        peer = ControlPeer(_reach(coordinator, host, int(port), deadline, opened), "process 0")
        answer = _join(coordinator, peer, hello, token, deadline + ANSWER)
        peer.name = answer["name"]
        opened.pop_all()
        upstream = launchers.loopback(coordinator) or host, answer["service"]
        return [peer], _relay(upstream, time.monotonic() + timeout)


def rendezvous_again(job: launchers.Job, timeout: float) -> dict[int, socket.socket]:
    """Opens more connections like those of `rendezvous`, at its port. Returns them by process."""
    coordinator, deadline = str(job.coordinator), time.monotonic() + timeout
    host, _, port = coordinator.rpartition(":")
    with contextlib.ExitStack() as opened:
        if job.process == 0:
            count = job.processes or 1
            peers = _accept_peers(coordinator, int(port), count, job.token, deadline, opened)
            for peer in peers:
                peer.send({})
        else:
            peers = [
                ControlPeer(_reach(coordinator, host.strip("[]"), int(port), deadline, opened), "")
            ]
            hello = {"processes": job.processes, "process": job.process}
            _join(coordinator, peers[0], hello, job.token, deadline + ANSWER)
        opened.pop_all()
    for peer in peers:
        peer.wire.settimeout(None)
        peer.wire.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(peer.wire)
    return {i: peer.wire for i, peer in enumerate(peers, start=int(job.process == 0))}


def _join(
    coordinator: str, peer: ControlPeer, hello: Message, token: str, deadline: float
) -> Message:
    """Authenticates with process 0, and returns its reply once all processes have connected.

    `hello` describes this process, and `token` is the secret that the job's processes share.
    """
    answer = None
    with contextlib.suppress(OSError, ValueError):
        peer.wire.settimeout(deadline - time.monotonic())
        if not handshake.greet(peer.wire, token, hello):
            # It may be an earlier attempt of this job, so a restart can help.
            raise PeerTimeoutError(
                f"--coordinator={coordinator} belongs to another job; use another port, or give "
                f"all processes of this job the same workdir or the same {launchers.TOKEN}, "
                "so that they recognize each other as one job"
            )
        answer = peer.wait(deadline)
    if answer is None:
        raise PeerTimeoutError(
            f"process 0 at --coordinator={coordinator} did not start the run in time; either "
            "process 0 has exited, or it is still waiting for other processes, or the listener on "
            "that port is another program"
        )
    if "late" in answer:
        raise PeerTimeoutError(answer["late"])
    if "refused" in answer:
        raise HostsError(answer["refused"])
    return answer


def _accept_peers(
    coordinator: str,
    port: int,
    processes: int,
    token: str,
    deadline: float,
    opened: contextlib.ExitStack,
) -> list[ControlPeer]:
    """Accepts a connection from each other process of the job, and returns the connections.

    This runs on process 0. It rejects a process that reports an invalid index, or a process count
    other than `processes`.
    """
    found: dict[int, ControlPeer] = {}
    hint = "check that it runs with the same --coordinator, or raise --connect_timeout"
    own = launchers.listening_address(coordinator)
    with (
        _listening(f"--coordinator={coordinator}", own, port) as server,
        contextlib.closing(handshake.accept(server, token, deadline)) as arrivals,
    ):
        while missing := sorted(set(range(1, processes)) - found.keys()):
            if (arrival := next(arrivals, None)) is None:
                reason = (
                    f"process {', '.join(map(str, missing))} of {processes} did not connect to "
                    f"--coordinator={coordinator} in time; {hint}"
                )
                for peer in found.values():
                    peer.send({"late": reason})
                job_file.tell(blamed=missing)
                raise PeerTimeoutError(reason)
            wire, theirs = arrival
            peer = ControlPeer(opened.enter_context(wire), str(theirs.get("name")))
            if theirs.get("processes") != processes:
                hint = (
                    f"{peer.name}) was started with --processes={theirs.get('processes')}, but "
                    f"process 0 has --processes={processes}; use the same number everywhere"
                )
            elif theirs.get("process") not in missing:
                hint = f"--process={theirs.get('process')} is used twice, also by {peer.name})"
            else:
                found[theirs["process"]] = peer
                continue
            peer.send({"refused": hint})
            wire.close()
    return [found[process] for process in sorted(found)]


def _listening(flag: str, host: str, port: int) -> socket.socket:
    """Listens at the address `host`, or on all interfaces if it is empty."""
    dual = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if dual or ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, dualstack_ipv6=dual)
    except OSError as error:
        raise HostsError(
            f"process 0 cannot listen at {flag} ({error.strerror}); use another port"
        ) from error


def _reach(
    coordinator: str, host: str, port: int, deadline: float, opened: contextlib.ExitStack
) -> socket.socket:
    while True:
        left = deadline - time.monotonic()
        try:
            wire = socket.create_connection((host, port), timeout=max(left, 0.1))
            return opened.enter_context(wire)
        except OSError as error:
            if left <= 0.2:
                raise PeerTimeoutError(
                    f"cannot connect to --coordinator={coordinator} ({error}); pass the "
                    "HOST:PORT of process 0, and check that it is running"
                ) from error
            time.sleep(0.2)


class _Relay(socketserver.BaseRequestHandler):
    """A proxy to JAX's coordination service that hides a lost connection from the client.

    If JAX's client saw the connection close, it would abort this process with a stack trace before
    jaxdec could report which process was lost.
    """

    upstream: tuple[str, int]
    deadline: float  # For the first connection. After that, the watchdog reports a lost process 0.

    def handle(self) -> None:
        service = self._reach()
        threading.Thread(target=self._answer, args=(service,), daemon=True).start()
        with service, contextlib.suppress(OSError):
            while data := self.request.recv(1 << 16):
                with contextlib.suppress(OSError):
                    service.sendall(data)

    def _reach(self) -> socket.socket:
        while True:
            try:
                service = socket.create_connection(self.upstream, timeout=ANSWER)
            except OSError as error:  # The service is not listening yet.
                if time.monotonic() > self.deadline:
                    end_process(
                        f"port {self.upstream[1]} of process 0 cannot be reached ({error}); set "
                        "--service_port to a port that the firewall allows"
                    )
                time.sleep(0.1)
            else:
                service.settimeout(None)
                keep_alive(service)
                type(self).deadline = math.inf
                return service

    def _answer(self, service: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := service.recv(1 << 16):
                self.request.sendall(data)


class _RelayServer(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def verify_request(self, *_: object) -> bool:
        # JAX's client reconnects after its shutdown, when Python can start no more threads.
        return threading.main_thread().is_alive()


def _relay(upstream: tuple[str, int], deadline: float) -> str:
    handler = type("Relay", (_Relay,), {"upstream": upstream, "deadline": deadline})
    server = _RelayServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_address[1]}"
