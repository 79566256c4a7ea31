"""Reads the variables that MPI launchers, Slurm, torchrun and Kubernetes set for a job."""

import dataclasses
import ipaddress
import os
import re
import socket
import zlib
from collections.abc import Mapping
from typing import Any

from jaxdec.distributed import engine_table
from jaxdec.errors import HostsError, setting
from jaxdec.xla import platforms

# Variables of Open MPI, Slurm and Kubernetes.
SIZE, RANK = "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"
SLURM_TASKS, POD_INDEX = "SLURM_STEP_NUM_TASKS", "JOB_COMPLETION_INDEX"
# Hydra, the launcher of MPICH and Intel MPI, sets the first two. Cray's PALS sets the third, and on
# some machines neither of the others. Neither launcher says where process 0 runs.
PMI_SIZE, PMI_RANK, PALS_RANK = "PMI_SIZE", "PMI_RANK", "PALS_RANKID"
TORCH_SIZE = "WORLD_SIZE"  # Of torchrun and a PyTorchJob.
LOOPBACK = "127.0.0.1"
# Variables that stand in for the flags, and take precedence over those of a launcher.
COORDINATOR, SERVICE_PORT = "JAX_COORDINATOR_ADDRESS", "JAXDEC_SERVICE_PORT"
PROCESSES, PROCESS, TOKEN = "JAXDEC_PROCESSES", "JAXDEC_PROCESS", "JAXDEC_JOB_TOKEN"
# The number of processes that `jaxdec launch` has started on this host, which share its cores.
LAUNCHED = "JAXDEC_LOCAL_PROCESSES"
# A folder in which a child of `jaxdec launch` names the MPI engine that it needs.
ENGINE_REQUEST = "JAXDEC_ENGINE_REQUEST"


@dataclasses.dataclass(frozen=True)
class Job:
    """The connection settings of a multi-process job, as seen by one of its processes.

    They include the coordinator's address, the number of processes and this process's index.
    Unknown fields are None.
    """

    coordinator: str | None = None  # HOST:PORT of process 0
    processes: int | None = None
    process: int | None = None
    # The port of JAX's coordination service on process 0. None picks a free one.
    service_port: int | None = dataclasses.field(default=None, compare=False, repr=False)
    # Identifies the job. `find` prefers JAXDEC_JOB_TOKEN, and then the launcher's job id.
    token: str = dataclasses.field(default="", compare=False, repr=False)


def with_variables(given: Job, environment: Mapping[str, str]) -> Job:
    """Returns `given` with its unset fields filled in from the JAXDEC_* environment variables.

    These fields are the process count, the process index and the port of JAX's coordination
    service.
    """
    variables = {"processes": PROCESSES, "process": PROCESS, "service_port": SERVICE_PORT}
    found: dict[str, Any] = {
        field: number(environment, name)
        for field, name in variables.items()
        if name in environment and getattr(given, field) is None
    }
    return dataclasses.replace(given, **found)


def find(given: Job, environment: Mapping[str, str]) -> Job | None:
    """Returns the job that this process belongs to, or None if it runs alone.

    Fields of `given` that are None are read from the environment variables of Open MPI 5, Hydra,
    PALS, torchrun, Slurm or a Kubernetes Indexed Job, and the coordinator from
    JAX_COORDINATOR_ADDRESS. The result is also None for an Indexed Job without a size, and for
    Hydra and PALS without a coordinator. `check_alone` refuses those.

    Raises:
      HostsError: The flags and variables are incomplete or inconsistent.

    Here the coordinator is Slurm's first host, and the port is derived from the job ID:

    >>> find(Job(), {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "3",
    ...              "SLURM_STEP_NODELIST": "gpu[07-09,11]"})
    Job(coordinator='gpu07:61447', processes=4, process=3)
    >>> find(Job(), {}) is None
    True
    """
    given = with_variables(given, environment)
    if given.processes == 1:
        return None
    readers = _open_mpi, _pmi, _torchrun, _slurm, _kubernetes
    detected = next(filter(None, (read(environment) for read in readers)), Job())
    address = environment.get(COORDINATOR) or detected.coordinator
    is_whole_job = given.process is None and given.processes in (None, detected.processes)
    if address and is_whole_job and loopback(detected.coordinator or ""):
        address = f"{LOOPBACK}:{address.rpartition(':')[2]}"  # Job files name the first host.
    job = Job(
        given.coordinator or address,
        detected.processes if given.processes is None else given.processes,
        detected.process if given.process is None else given.process,
        given.service_port,
        # Processes that are numbered by hand may belong to different jobs of the launcher.
        environment.get(TOKEN) or (given.process is None and detected.token) or given.token,
    )
    if job.processes == 1 or (given == Job() and job.processes is None):
        return None
    if given == Job() and address is None and _pmi(environment):
        return None
    flags = {"coordinator": "HOST:PORT", "processes": "N", "process": "I"}
    missing = [
        f"--{field}={value}" for field, value in flags.items() if getattr(job, field) is None
    ]
    if missing:
        raise HostsError(
            f"{', '.join(missing)} missing; pass --coordinator, --processes and --process "
            f"together (or {COORDINATOR}, {PROCESSES} and {PROCESS})"
        )
    assert job.processes is not None
    assert job.process is not None
    if not 0 <= job.process < job.processes:
        raise HostsError(
            f"--process={job.process} must be in [0, --processes) = [0, {job.processes})"
        )
    return job


def is_launched(environment: Mapping[str, str]) -> bool:
    """Returns whether a launcher, such as mpirun or srun, started this process.

    The result is True even if the launcher started no other process.
    """
    names = PROCESSES, SIZE, PMI_SIZE, PALS_RANK, SLURM_TASKS, POD_INDEX
    return any(name in environment for name in names) or _torchrun(environment) is not None


def several_processes(environment: Mapping[str, str]) -> str | None:
    """Returns "NAME=value" for an environment variable that reveals a multi-process job, or None.

    >>> several_processes({"SLURM_STEP_NUM_TASKS": "4"})
    'SLURM_STEP_NUM_TASKS=4'
    """
    step = PMI_SIZE if _pmi(environment) else TORCH_SIZE if _torchrun(environment) else SLURM_TASKS
    is_alone = step == SLURM_TASKS and _is_in_slurms_shell(environment)
    for name in (PROCESSES, SIZE) if is_alone else (PROCESSES, SIZE, step):
        if name in environment:
            return None if environment[name] == "1" else f"{name}={environment[name]}"
    if _pmi(environment):
        return f"{PALS_RANK}={environment[PALS_RANK]}"
    if POD_INDEX in environment and not platforms.is_single_tpu_host(environment):
        return f"{POD_INDEX}={environment[POD_INDEX]}"
    return None


def check_alone(environment: Mapping[str, str], remedy: str) -> None:
    """Raises `HostsError` if this process, which is not connected, is one of several in a job."""
    if variable := several_processes(environment):
        raise HostsError(
            f"{variable}, but this process is not connected to the others of its job, so each "
            f"would train alone; {remedy}, or for independent runs set {PROCESSES}=1"
        )


def how_to_connect(environment: Mapping[str, str], engine: str) -> str:
    """Says what Hydra, PALS or an Indexed Job needs, if `find` has found no job there."""
    if engine_table.row(engine).uses_mpi:
        return f"start engine={engine!r} with the mpirun of Open MPI"
    remedy = f"set {COORDINATOR}=HOST:PORT of the first host"
    has_size = PMI_SIZE in environment
    return remedy if has_size else f"{remedy} and {PROCESSES} to the number of processes"


def lacks_coordinator(environment: Mapping[str, str]) -> bool:
    """Returns whether mpirun started several processes but gave them no coordinator address."""
    job = _open_mpi(environment)
    if job is None or job.processes == 1:
        return False
    return not (job.coordinator or environment.get(COORDINATOR))


def loopback(coordinator: str) -> str:
    """Returns the loopback address that HOST:PORT spells out, or "" if it has none.

    Host names are not resolved, because many hosts map their own name to a loopback address.

    >>> loopback("localhost:1"), loopback("[::1]:1"), loopback("gpu07:1")
    ('127.0.0.1', '::1', '')
    """
    host = coordinator.rpartition(":")[0].strip("[]")
    try:
        return host if ipaddress.ip_address(host).is_loopback else ""
    except ValueError:
        return LOOPBACK if host.lower() == "localhost" else ""


def listening_address(coordinator: str) -> str:
    """Returns the address at which process 0 listens for HOST:PORT, or "" for all interfaces.

    That is HOST if it is an IP address of this machine. A name may have another address on the
    other hosts, and an address behind NAT belongs to a router.
    """
    host = coordinator.rpartition(":")[0].strip("[]")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return loopback(coordinator)
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
            # Linux can be set to bind any address, but not to route from it. Nothing is sent.
            probe.connect(probe.getsockname())
    except OSError:
        return loopback(coordinator)
    return "" if address.is_unspecified else host


def free_port() -> int:
    """Returns a TCP port that is free on this host."""
    with socket.socket() as probe:
        probe.bind(("", 0))
        return probe.getsockname()[1]


def check_mpirun(given: Job, environment: Mapping[str, str], engine: str) -> None:
    """Checks that mpirun started the job's processes, as the "host" and "async" engines require.

    Raises:
      HostsError: Another launcher started the processes, so each would train alone.
    """
    job = None if SIZE in environment else find(given, environment)
    if job is not None:
        raise HostsError(
            f"{setting('engine')}={engine!r} needs mpirun, but another launcher started these "
            f"{job.processes} processes; use Open MPI's mpirun --with-ft ulfm --bind-to none -n "
            f"{job.processes} jaxdec train ..., or under Slurm the job file from jaxdec launch "
            f"--print=slurm --engine={engine} --config=default "
            f"--config.nodes={job.processes}, or --processes=1 for independent runs"
        )


def number(environment: Mapping[str, str], name: str) -> int:
    """Returns the integer value of a launcher's environment variable.

    Raises:
      HostsError: The variable is missing or is not a non-negative integer.
    """
    if not re.fullmatch(r"\d+", value := environment.get(name, "")):
        raise HostsError(
            f"{name}={value} is not a number; set this environment variable to an integer, or "
            "to run without a launcher such as mpirun or srun, unset all the launcher's variables"
        )
    return int(value)


def _open_mpi(environment: Mapping[str, str]) -> Job | None:
    if not {SIZE, RANK} & environment.keys():
        return None
    size = number(environment, SIZE)
    if size == 1:
        return Job(processes=1)
    name = environment.get("PMIX_NAMESPACE", "")
    is_one_host = environment.get("OMPI_COMM_WORLD_LOCAL_SIZE") == str(size)
    address = f"{LOOPBACK}:{_port(zlib.crc32(name.encode()))}" if is_one_host else None
    return Job(address, size, number(environment, RANK), token=name)


def _pmi(environment: Mapping[str, str]) -> Job | None:
    """Returns the job of Hydra or PALS, unless it has one process or is also Slurm's step.

    srun may set PMI_SIZE too. Under Slurm, Hydra's ranks inherit a step with one task per host.
    """
    if SIZE in environment:
        return None
    if PMI_SIZE not in environment:
        is_pals = PALS_RANK in environment and SLURM_TASKS not in environment
        return Job(process=number(environment, PALS_RANK)) if is_pals else None
    if environment[PMI_SIZE] in ("1", environment.get(SLURM_TASKS)):
        return None
    return Job(None, number(environment, PMI_SIZE), number(environment, PMI_RANK))


def _torchrun(environment: Mapping[str, str]) -> Job | None:
    """Returns the job of torchrun or a PyTorchJob, unless it has one process or is Slurm's step."""
    if not environment.keys() >= {TORCH_SIZE, "RANK", "MASTER_ADDR", "MASTER_PORT"}:
        return None
    if environment[TORCH_SIZE] in ("1", environment.get(SLURM_TASKS)):
        return None
    port = number(environment, "MASTER_PORT")  # torchrun listens there itself.
    address = f"{environment['MASTER_ADDR']}:{_port(port + 1)}"
    size, rank = number(environment, TORCH_SIZE), number(environment, "RANK")
    return Job(address, size, rank, token=f"{environment.get('TORCHELASTIC_RUN_ID', '')}:{port}")


def _is_in_slurms_shell(environment: Mapping[str, str]) -> bool:
    """Returns whether the shell of `srun --pty` has started this process.

    Only task 0 gets the terminal, and the other shells end at once. The tasks of a further srun
    inherit the terminal's variables, but are not started by a shell.
    """
    is_first = "SLURM_PTY_PORT" in environment and environment.get("SLURM_PROCID") == "0"
    is_task = environment.get("SLURM_TASK_PID") == str(os.getpid()) or TOKEN in environment
    return is_first and not is_task


def _slurm(environment: Mapping[str, str]) -> Job | None:
    if _is_in_slurms_shell(environment):
        return None
    if SLURM_TASKS not in environment or number(environment, SLURM_TASKS) == 1:
        return None
    job = number(environment, "SLURM_JOB_ID")
    step = number(environment, "SLURM_STEP_ID") if "SLURM_STEP_ID" in environment else 0
    is_one_host = environment.get("SLURM_STEP_NUM_NODES") == "1"
    host = LOOPBACK if is_one_host else first_host(environment.get("SLURM_STEP_NODELIST", ""))
    return Job(
        f"{host}:{_port(job + 257 * step)}",
        number(environment, SLURM_TASKS),
        number(environment, "SLURM_PROCID"),
        token=f"{job}.{step}",
    )


def _port(job: int) -> int:
    """Derives a port above the ephemeral range from a job ID, so that jobs rarely collide."""
    return 61440 + job % 4096


def first_host(hosts: str) -> str:
    """Returns the first hostname of a Slurm node list.

    Raises:
      HostsError: The list is empty or malformed.

    >>> first_host("rack[1-2]node[01-04,07]-ib,other"), first_host("a,b[1,2]")
    ('rack1node01-ib', 'a')
    """
    first = re.match(r"(?:[^,\[\]]|\[\d[^\]]*\])+", hosts)
    if first is None:
        raise HostsError(
            f"SLURM_STEP_NODELIST={hosts} names no host; pass --coordinator=HOST:PORT of process 0"
        )
    return re.sub(r"\[(\d+)[^\]]*\]", r"\1", first[0])


def _kubernetes(environment: Mapping[str, str]) -> Job | None:
    return Job(process=number(environment, POD_INDEX)) if POD_INDEX in environment else None
