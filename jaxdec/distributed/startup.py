"""Connects this process to the rest of its job, under any launcher and for any engine."""

import contextlib
import dataclasses
import os
import pathlib
from collections.abc import Iterator

import jax

from jaxdec.distributed import autotuning, engine_table, hosts, launchers, world
from jaxdec.distributed.gpus import claim_among_equals
from jaxdec.distributed.launchers import Job
from jaxdec.errors import HostsError, PeerTimeoutError
from jaxdec.xla import platforms
from jaxdec.xla.scheduling import streams


@contextlib.contextmanager
def connect(
    engine: str,
    given: Job,
    timeout: float,
    watchdog_seconds: float,
    gpus: int | None = None,
) -> Iterator[world.World | None]:
    """Connects the processes of a job for the duration of the block.

    Args:
      engine: "spmd" connects through `jax.distributed`; "host" and "async" through MPI.
      given: The job settings that the user specified, such as the coordinator's address. The
        launcher's environment variables supply the rest.
      timeout: Seconds to wait for the other processes.
      watchdog_seconds: Seconds of silence after which a process counts as lost. The MPI engines
        set it for each run instead.
      gpus: The GPUs of a node, and so the most that an MPI process or a peer takes. If None, the
        processes on a host divide its GPUs equally.

    Yields:
      The group of MPI processes, or None if the engine uses no MPI or the job has one process.

    Raises:
      HostsError: The processes could not be connected.
    """
    given = launchers.with_variables(given, os.environ)
    joined: contextlib.AbstractContextManager[world.World | None] = contextlib.nullcontext()
    if given.processes != 1:
        if engine_table.row(engine).uses_hub:
            _divide_gpus_among_peers(given, gpus)
        elif engine_table.row(engine).uses_mpi:
            ask_launcher_for_mpi(engine)
            launchers.check_mpirun(given, os.environ, engine)
            joined = world.connect(os.environ, gpus, timeout)
        else:
            joined = join_with_jax(given, timeout, watchdog_seconds, gpus)
    with joined as found:
        is_alone = found is None and not jax.distributed.is_initialized()
        if is_alone and given.processes != 1 and not engine_table.row(engine).uses_hub:
            launchers.check_alone(os.environ, launchers.how_to_connect(os.environ, engine))
        yield found


def _divide_gpus_among_peers(given: Job, gpus: int | None) -> None:
    """Divides the GPUs among peers that were launched on this machine."""
    is_local = os.environ.get(launchers.COORDINATOR, "").startswith("127.0.0.1:")
    if is_local and given.processes and given.process is not None:
        claim_among_equals(given.process, given.processes, gpus)


def join_with_jax(
    given: Job, timeout: float, watchdog_seconds: float, gpus: int | None
) -> contextlib.AbstractContextManager[None]:
    """Connects through `jax.distributed`. The arguments are those of `connect`."""
    if given.coordinator is None and launchers.lacks_coordinator(os.environ):
        address = world.choose_coordinator(os.environ, timeout)
        given = dataclasses.replace(given, coordinator=address)
    job = launchers.find(given, os.environ)
    if job is None and platforms.may_be_tpu_pod():
        _connect_tpu_pod(timeout)
    if job is not None and gpus != 1 and autotuning.cards():
        streams.separate_communicators()
    return hosts.connect(job, timeout, watchdog_seconds)


def ask_launcher_for_mpi(engine: str) -> None:
    """Asks `jaxdec launch` to restart the job under mpirun.

    If `jaxdec launch` started this process, the function writes the request and exits the process.
    Otherwise it does nothing.

    The launcher cannot know in advance that the user's script selects an `engine` that needs MPI. A
    restart is needed because running processes cannot join an MPI job.
    """
    if (request := os.environ.get(launchers.ENGINE_REQUEST)) is not None:
        pathlib.Path(request, engine).touch()
        raise SystemExit(0)


def _connect_tpu_pod(timeout: float) -> None:
    """Lets JAX find the hosts of a Cloud TPU pod. It may find that there is only one."""
    jax.config.update("jax_enable_preemption_service", False)  # The trainer handles SIGTERM.
    try:
        jax.distributed.initialize(initialization_timeout=int(timeout))
    except (ValueError, RuntimeError) as error:
        reason = " ".join(str(error).split())
        if isinstance(error, RuntimeError) and not hosts.is_too_late(error):
            raise PeerTimeoutError(
                f"the hosts of the TPU pod did not connect: {reason}; check that the same command "
                "runs on every host"
            ) from error
        if jax.process_count() > 1:
            raise HostsError(
                f"JAX could not connect the {jax.process_count()} hosts of the TPU pod ({reason}); "
                "call jaxdec.initialize() before any other use of JAX"
            ) from error
