"""Job files for Slurm, Kubernetes and Open MPI, filled in with a job's size and program."""

import json
import pathlib
import re
import shlex
from collections.abc import Sequence

FILES = {"slurm": "slurm.sbatch", "jobset": "jobset.yaml", "mpirun": "mpirun.sh"}


def render(kind: str, processes: int | None, gpus: int | None, program: Sequence[str]) -> str:
    """Returns the text of a cluster job file. Unset arguments keep the template's defaults.

    Args:
      kind: "slurm", "jobset" (Kubernetes) or "mpirun".
      processes: The number of hosts. Ignored for "mpirun", which reads the hosts from a hostfile.
      gpus: The number of GPUs to request per host. mpirun does not request any.
      program: A script or a jaxdec command, with its arguments.
    """
    text = pathlib.Path(__file__).with_name(FILES[kind]).read_text()
    if processes is not None:
        sizes = r'(#SBATCH --nodes=|parallelism: |completions: |value: ")\d+'
        text = re.sub(sizes, rf"\g<1>{processes}", text)
    if gpus is not None:
        text = re.sub(r"(#SBATCH --gpus-per-node=|nvidia.com/gpu: )\d+", rf"\g<1>{gpus}", text)
    if not program:
        return text
    if kind != "jobset":
        return text.replace("\ncase ", f'\nset -- {shlex.join(program)} "$@"\ncase ', 1)
    if program[0].endswith(".py"):
        text = text.replace("[python, -m, jaxdec]", "[python]")
    arguments = f"args: {json.dumps(list(program), ensure_ascii=False)}\n"
    return re.sub(r"args:\n( +- .*\n)+", lambda _: arguments, text)
