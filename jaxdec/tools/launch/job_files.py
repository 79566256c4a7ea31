"""Job files for Slurm, Kubernetes and Open MPI, filled in with a job's size and program.

Each has a template in this folder, with fields of the form #{name}.
"""

import json
import os
import pathlib
import re
import shlex
from collections.abc import Sequence
from typing import NamedTuple

from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError

FILES = {"slurm": "slurm.sbatch", "jobset": "jobset.yaml", "mpirun": "mpirun.sh"}
# An elastic run has one node per GPU, so it fits a JobSet of any size.
_EXAMPLE = ("--config=quickstart", "--config.elastic=True", "--workdir=/runs/quickstart")
# These say whether and where W&B uploads. Unlike the other jobs, a pod inherits no variables.
_WANDB = ("WANDB_MODE", "WANDB_BASE_URL", "WANDB_ENTITY")


class JobShape(NamedTuple):
    """The hardware and the processes that a config needs."""

    hosts: int
    gpus: int  # per host
    per_host: int  # processes
    engine: str


def render(kind: str, processes: int | None, gpus: int | None, program: Sequence[str]) -> str:
    """Returns the text of a cluster job file. By default, it asks for two hosts with eight GPUs.

    Args:
      kind: "slurm", "jobset" (Kubernetes) or "mpirun".
      processes: The number of hosts. Ignored for "mpirun", which reads the hosts from a hostfile.
      gpus: The number of GPUs to request per host. mpirun does not request any.
      program: A script or a jaxdec command, with its arguments.
    """
    hosts, gpus = processes or 2, 8 if gpus is None else gpus
    return _filled(FILES[kind], program, hosts=hosts, gpus=gpus, size="")


def render_shaped(kind: str, shape: JobShape, program: Sequence[str]) -> str:
    """Returns a job file that asks for `shape`, and starts the processes as its engine needs.

    Raises:
      ConfigError: This kind of job cannot run the engine.
    """
    engine = engine_table.row(shape.engine)
    if (kind == "jobset" and not engine.is_one_program) or (kind == "mpirun" and engine.uses_hub):
        raise ConfigError(
            f"--print={kind} cannot start config.engine={shape.engine!r}; use --print=slurm"
            + (" or --print=mpirun" if engine.uses_mpi else ", or start each peer by itself")
        )
    template = FILES[kind]
    if kind == "slurm" and not engine.is_one_program:
        template = "slurm_peers.sbatch" if engine.uses_hub else "slurm_mpi.sbatch"
    size = f"hosts={shape.hosts} per_host={shape.per_host} # Each host needs {shape.gpus} GPUs."
    return _filled(template, program, size=size, **shape._asdict())


def _wandb_entries() -> str:
    """Returns lines for a container's `env` with this process's settings for W&B."""
    if "@" in os.environ.get("WANDB_BASE_URL", ""):
        raise ConfigError(
            "WANDB_BASE_URL holds a login, which the job file would show; unset it, and give it "
            "to the pods as a Kubernetes Secret"
        )
    entries = [{"name": name, "value": os.environ[name]} for name in _WANDB if name in os.environ]
    return "".join(f"\n{' ' * 20}- {json.dumps(entry)}" for entry in entries)


def _filled(template: str, program: Sequence[str], **fields: object) -> str:
    is_script = bool(program) and program[0].endswith(".py")
    fields |= {
        "program": f'set -- {shlex.join(program)} "$@"' if program else "",
        "command": "[python]" if is_script else "[python, -m, jaxdec]",
        "arguments": json.dumps(list(program or _EXAMPLE), ensure_ascii=False),
        "wandb": _wandb_entries() if template == FILES["jobset"] else "",
    }
    text = pathlib.Path(__file__).with_name(template).read_text()
    return re.sub(r"#\{(\w+)\}", lambda field: str(fields[field[1]]), text)
