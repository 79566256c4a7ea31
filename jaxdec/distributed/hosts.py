"""Connects the processes of a run over jax.distributed, and coordinates their shutdown."""

import contextlib
import functools
import itertools
import json
import os
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from jaxdec._lazy import lazy_imports
from jaxdec.distributed import autotuning, gpus, job_file
from jaxdec.distributed.control_sockets import (
    GRACE,
    HANGS,
    HeartbeatThread,
    end_process,
    rendezvous,
    rendezvous_again,
)
from jaxdec.distributed.launchers import LAUNCHED, LOOPBACK, Job, listening_address
from jaxdec.distributed.watchdog import MainThread
from jaxdec.errors import (
    EXIT_CODES,
    HostsError,
    TrainingInterruptedError,
    exit_code,
    print_warning,
    setting,
)
from jaxdec.xla import flags, internals
from jaxdec.xla.calls import cache

with lazy_imports():
    import orbax.checkpoint as ocp

FOREVER = 10**9  # Milliseconds. The control sockets end a wait for a lost process.
XLA_SECONDS = 7200  # The least time after which XLA aborts a process whose GPUs wait.


_watch: HeartbeatThread | None = None  # Global, like the state of jax.distributed.
_connection: tuple[Job, float] | None = None  # The connected job, and its timeout.
_hostnames: list[str] = []  # Each process's hostname, once all are connected.
_collectives = itertools.count()  # Numbers the collectives, which all processes call in order.


@contextlib.contextmanager
def connect(job: Job | None, timeout: float, watchdog_seconds: float) -> Iterator[None]:
    """Connects the processes of a job through `jax.distributed` for the duration of the block.

    Call it before any other use of JAX. If a process dies, stops sending heartbeats or raises an
    exception, the others exit with code 1 and print one line that names the failed process.
    `TrainingInterruptedError`, which all processes raise together, is not a failure.

    Args:
      job: The coordinator's address, the process count and this process's index. If None, nothing
        is connected.
      timeout: Seconds to wait for all processes to connect.
      watchdog_seconds: Seconds without a heartbeat after which a process counts as lost.

    Raises:
      HostsError: The processes could not be connected.
    """
    if job is None:
        job_file.tell(connected=True)
        yield
        return
    try:
        with _connected(job, timeout, watchdog_seconds):
            yield
    except BaseException as error:
        if job.process == 0 and not isinstance(error, GeneratorExit):
            job_file.announce_failure(exit_code(error))
        raise


@contextlib.contextmanager
def _connected(job: Job, timeout: float, watchdog_seconds: float) -> Iterator[None]:
    global _watch, _connection
    assert job.coordinator is not None
    assert job.processes is not None
    assert job.process is not None
    if not watchdog_seconds > 0:
        raise HostsError(f"{setting('watchdog_seconds')}={watchdog_seconds} must be above 0")
    job_file.tell(connected=False)
    peers, service = rendezvous(
        job.coordinator, job.processes, job.process, timeout, job.token, job.service_port
    )
    job_file.tell(connected=True)
    _connection = job, timeout
    spans_hosts = any(peer.is_remote for peer in peers)
    main = MainThread(lambda: HANGS * (_watch.seconds if _watch else watchdog_seconds))
    _watch = HeartbeatThread(peers, watchdog_seconds, main=main, leads=job.process == 0)

    def is_expected(error: BaseException) -> bool:
        # After Ctrl-C, all processes turn the error that stopped them into a KeyboardInterrupt.
        first = error.__context__ if isinstance(error, KeyboardInterrupt) else error
        return isinstance(first, TrainingInterruptedError)

    with main.hearing():
        try:
            bind = service if listening_address(job.coordinator) else None
            _start_jax(service, bind, job.processes, job.process, timeout)
            _extend_xla_timeouts(watchdog_seconds)
            _prepare_backend(job.process, spans_hosts)
            try:
                yield
            except BaseException as error:
                if is_expected(error):
                    _stop_jax()
                raise
            _watch.is_exiting = True
            _stop_jax()
        except BaseException as error:
            if is_expected(error):
                _watch.stop()
                raise
            _watch.own_failure = " ".join(str(error).split())[:300] or type(error).__name__
            # Peers that are about to raise the same error still need process 0. And a device error
            # does not name the lost peer, so give the watch time to report it instead.
            time.sleep(GRACE / 4)
            if _watch.is_ending and not isinstance(error, tuple(EXIT_CODES)):
                time.sleep(2 * GRACE)
            _watch.stop(_watch.own_failure)
            raise
        _watch.stop()


def _start_jax(
    service: str, bind: str | None, processes: int, process: int, timeout: float
) -> None:
    jax.config.update("jax_enable_preemption_service", False)  # The trainer handles SIGTERM.
    _bypass_proxy(service.rpartition(":")[0].strip("[]"))
    try:
        # JAX's timeouts abort with a stack trace, so ours must come first.
        jax.distributed.initialize(
            service,
            processes,
            process,
            coordinator_bind_address=bind,
            cluster_detection_method="deactivate",
            initialization_timeout=int(timeout) + 30,
            heartbeat_timeout_seconds=FOREVER // 1000,
            shutdown_timeout_seconds=FOREVER // 1000,
        )
    except RuntimeError as error:
        if not is_too_late(error):
            raise
        raise HostsError(
            "JAX was used before the processes were connected; call jaxdec.initialize() before "
            "creating a model or an array (a config file must create these inside task(config))"
        ) from error


def _stop_jax() -> None:
    """Disconnects, and hides the warnings of JAX's client, which keeps calling the service."""
    if jax.config.values["jax_logging_level"] in (None, "NOTSET"):
        jax.config.update("jax_logging_level", "ERROR")
    jax.distributed.shutdown()


def _extend_xla_timeouts(watchdog_seconds: float) -> None:
    """Lets the watchdog judge a late host. XLA would abort the others after 30 seconds."""
    if autotuning.cards():
        seconds = int(np.clip((HANGS + 2) * watchdog_seconds, XLA_SECONDS, FOREVER // 1000))
        flags.set_defaults(
            xla_gpu_executable_warn_stuck_timeout=seconds // 10,
            xla_gpu_executable_terminate_timeout=seconds,
            xla_gpu_first_collective_call_warn_stuck_timeout_seconds=seconds // 10,
            xla_gpu_first_collective_call_terminate_timeout_seconds=seconds,
        )


def _bypass_proxy(address: str) -> None:
    """Keeps gRPC from reaching `address` through a web proxy that the environment names."""
    if not os.environ.keys() & {"grpc_proxy", "https_proxy", "http_proxy"}:
        return
    # gRPC reads the second variable only if the first is not set.
    direct = os.environ.get("no_grpc_proxy", os.environ.get("no_proxy"))  # noqa: SIM112
    os.environ["no_grpc_proxy"] = f"{direct},{address}" if direct else address  # noqa: SIM112


def is_too_late(error: Exception) -> bool:
    """Returns whether `jax.distributed.initialize` failed because JAX's backend had started."""
    return "must be called before" in str(error)


def _prepare_backend(process: int, spans_hosts: bool) -> None:
    """Selects this process's GPUs. CPU collectives use loopback only if the job has one host."""
    client = ocp.multihost.get_jax_distributed_client()

    def exchange(own: Any) -> list[Any]:
        key = f"jaxdec/{next(_collectives)}"
        client.key_value_set(f"{key}/{process}", json.dumps([process, own]))
        client.wait_at_barrier(key, FOREVER)
        return [x for _, x in sorted(json.loads(text) for _, text in client.key_value_dir_get(key))]

    everyone = exchange((gpus.view(os.environ), _own_address(), spans_hosts))
    seen, addresses, remote = zip(*everyone, strict=True)
    views = [gpus.View(*each) for each in seen]
    _hostnames[:] = [view.host for view in views]
    if not any(remote) and len(set(_hostnames)) == 1:
        internals.bind_cpu_collectives(client, LOOPBACK)
    gpus.claim(views, process)
    if LAUNCHED in os.environ:  # Under other launchers, equal names may stand for different GPUs.
        used = [gpus.View(*each) for each in exchange(gpus.claimed_gpus(views[process]))]
        uses_cpus = getattr(jax.config, "jax_platforms", None) == "cpu"
        sharing = None if uses_cpus else gpus.rehearse_pod(used, process)
    else:
        sharing = gpus.isolation_warning(views)
    autotuning.choose(exchange)
    cache.disable_if_unsafe()
    if process == 0 and (warning := autotuning.kinds_warning()):
        print_warning(warning)
    if jax.default_backend() != "cpu":
        if process == 0 and sharing:
            print_warning(sharing)
        return
    for index, (view, address) in enumerate(zip(views, addresses, strict=True)):
        if any(remote) and address.startswith(("127.", "::1")):
            job_file.tell(blamed=[index] if index else [])
            raise HostsError(
                f"the hostname {view.host} resolves to the loopback address {address}, so other "
                "hosts cannot connect for JAX's CPU collectives; in /etc/hosts on "
                f"{view.host}, map the hostname to the machine's network address"
            )


def _own_address() -> str:
    """Returns this host's address for JAX's CPU collectives (Gloo).

    The address is looked up from the hostname, and is "" if that lookup fails.
    """
    try:
        return str(socket.getaddrinfo(socket.gethostname(), None)[0][4][0])
    except OSError:
        return ""


def host_of(device: jax.Device) -> str | int:
    """Returns a value that is equal for the devices of one machine, also across its processes."""
    if _hostnames:
        return _hostnames[device.process_index]
    # The program has called `jax.distributed` itself. XLA treats each GPU host as a slice.
    if device.platform == "gpu":
        return getattr(device, "slice_index", device.process_index)
    return device.process_index


@contextlib.contextmanager
def monitor_processes(seconds: float) -> Iterator[None]:
    """Monitors the other processes for the duration of the `with` block.

    This process exits in either of two cases:

    - Another process sends no heartbeat for `seconds` seconds.
    - Another process finishes, and this one is still in the block `seconds` seconds later.
    """
    if _watch is None or not seconds > 0:  # Validating the config reports a wrong value.
        yield
        return
    before, _watch.seconds, _watch.needs_peers = _watch.seconds, seconds, True
    try:
        yield
    finally:
        _watch.seconds, _watch.needs_peers = before, False


@contextlib.contextmanager
def blaming_lost_hosts() -> Iterator[None]:
    """Holds back an error of the block on GPUs, until it is certain that no host has been lost.

    After a network error, XLA aborts the running collectives, which then return arbitrary values.
    Those would be reported as divergence, before the watchdog has named the host.
    """
    try:
        yield
    except Exception:
        if _watch is not None and jax.default_backend() == "gpu":
            _watch.await_heartbeats()
        raise


def abort(failure: str) -> None:
    """Reports this process's `failure`, and ends all processes with exit code 1.

    Any thread may call this.
    """
    reason = f"process {jax.process_index()} on {socket.gethostname()} {failure}"
    if _watch is None:
        end_process(reason)
    _watch.abort(reason)


def barrier() -> None:
    """Waits until all processes have called this function."""
    gather("")
    on_process_0(lambda: None, HostsError)


def try_barrier(step: int, seconds: float) -> bool:
    """Returns whether all processes call this for the same step within some seconds."""
    client = ocp.multihost.get_jax_distributed_client()
    try:
        client.wait_at_barrier(f"jaxdec/step/{step}", int(1000 * seconds))
    except jax.errors.JaxRuntimeError:
        return False
    return True


@functools.cache
def wires() -> dict[int, socket.socket]:
    """Returns connections for bulk data, by process: from process 0 to all others, and back.

    JAX's coordination service is too slow for that. All processes must make the first call.
    """
    if _connection is None:
        raise HostsError(
            "the hosts do not share the workdir, and jaxdec has not connected them; call "
            "jaxdec.initialize() instead of jax.distributed.initialize(), or use a shared disk"
        )
    barrier()
    connections = rendezvous_again(*_connection)
    barrier()  # No data may follow a greeting that is still unread.
    return connections


def report_step(step: int) -> None:
    """Records the training step that this process has reached.

    If this process dies or hangs, the other processes name that step in their error messages.
    """
    if _watch is not None:
        _watch.step(step)


def any_process(flag: bool) -> bool:
    """Returns whether the flag is set on any process. All processes must call it."""
    if jax.process_count() == 1:
        return flag
    return bool(np.any(multihost_utils.process_allgather(np.asarray(flag))))


def gather(text: str) -> list[str]:
    """Returns every process's string on process 0, and an empty list on the others.

    >>> gather("a")
    ['a']
    """
    if jax.process_count() == 1:
        return [text]
    client, number = ocp.multihost.get_jax_distributed_client(), next(_collectives)
    if jax.process_index() > 0:
        client.key_value_set(f"jaxdec/{number}/{jax.process_index()}", text)
        return []
    others = range(1, jax.process_count())
    return [text] + [client.blocking_key_value_get(f"jaxdec/{number}/{i}", FOREVER) for i in others]


def on_process_0(f: Callable[[], Any], error: type[Exception]) -> Any:
    """Calls `f` on process 0 only, and returns its result on all processes.

    Args:
      f: A function whose result can be serialized as JSON.
      error: The exception type to broadcast. An exception of this type from `f` is raised on all
        processes. Any other exception is raised on process 0 only.

    >>> on_process_0(lambda: {"a": 1}, ValueError)
    {'a': 1}
    """
    if jax.process_count() == 1:
        return f()
    client, key = ocp.multihost.get_jax_distributed_client(), f"jaxdec/{next(_collectives)}"
    if jax.process_index() == 0:
        try:
            outcome = {"value": f()}
        except error as raised:
            outcome = {"error": str(raised)}
        client.key_value_set(key, json.dumps(outcome))
    result = json.loads(client.blocking_key_value_get(key, FOREVER))
    if "error" in result:
        raise error(result["error"])
    return result["value"]
