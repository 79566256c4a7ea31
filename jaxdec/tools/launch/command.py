"""Start a run as several processes on this machine, or print a job file for a cluster.

  jaxdec launch --processes=2 my_script.py --my_flag=1
  jaxdec launch --processes=2 --devices=4 train --config=quickstart --workdir=runs/local
  jaxdec launch --processes=3 --engine=peers my_script.py
  jaxdec launch --print=slurm --config=gpt2_small > job.sbatch

On this machine, the launcher calls jaxdec.initialize() in each process before the script runs. With
a job file, the script must make that call itself. On SIGTERM or Ctrl-C, the local processes save a
checkpoint and exit with code 75, which means that the run can be resumed. With fewer GPUs than
processes, they share the GPUs, which rehearses a pod but says nothing about its speed.
"""

import argparse
import itertools
import os
import pathlib
import re
import sys
import tempfile
from collections.abc import Sequence

from jaxdec import limits
from jaxdec.config import recipes
from jaxdec.distributed import engine_table, launchers
from jaxdec.errors import ConfigError, HostsError
from jaxdec.tools import config_flags
from jaxdec.tools.launch import job_files, local

COMMANDS = ("train", "check", "calibrate")  # Those that run on several processes.


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command, and returns the exit code of the job."""
    argv = sys.argv[1:] if argv is None else argv
    try:
        ours = config_flags.split(argv[: (end := _start_of_program(argv))])
    except ConfigError as error:
        _parser().error(str(error))
    arguments = _parser().parse_args([*ours.others, *argv[end:]])
    program = arguments.program[1:] if arguments.program[:1] == ["--"] else arguments.program
    processes, devices = arguments.processes, arguments.devices
    try:
        for flag, value in (("--processes", processes), ("--devices", devices)):
            if value is not None and value < 1:
                raise ConfigError(f"{flag}={value} must be at least 1")
        (limits.PROCESSES if arguments.print else limits.ON_A_HOST).check("--processes", processes)
        limits.ON_A_HOST.check("--devices", devices)
        if program[:1] == ["sweep"]:
            raise ConfigError(
                "'sweep' cannot be launched; jaxdec sweep --print=slurm prints a job for each run"
            )
        if program and program[0] not in COMMANDS and not program[0].endswith(".py"):
            raise ConfigError(
                f"{program[0]!r} cannot be launched; name a .py script, or one of the commands "
                f"{', '.join(COMMANDS)}"
            )
        if arguments.print is not None:
            flags = ours.words
            if flags and arguments.engine != engine_table.DEFAULT:
                flags = [*flags, f"--config.engine={arguments.engine}"]
            print(_job_file(arguments.print, processes, devices, flags, program), end="")
            return 0
        if ours.words:
            raise ConfigError(
                f"{ours.words[0]} sizes a job file; add --print, or put it after the "
                "command, as in jaxdec launch --processes=2 train --config=NAME"
            )
        if processes is None or not program:
            missing = "--processes" if processes is None else "the script or command"
            raise ConfigError(f"{missing} is missing; run jaxdec launch --processes=2 SCRIPT.py")
        if program[0] not in COMMANDS and not os.path.isfile(program[0]):
            raise ConfigError(f"the script {program[0]} does not exist; check its path")
        return _launch(program, processes, devices, arguments.engine)
    except (ConfigError, HostsError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


def _start_of_program(argv: Sequence[str]) -> int:
    """Returns the index of the first word that is neither a flag nor a flag's value."""
    for i, (before, word) in enumerate(itertools.pairwise(["", *argv])):
        is_value = re.fullmatch(r"--(?!no|trust_code)[^=]+", before)
        if word == "--" or not (word.startswith("-") or is_value):
            return i
    return len(argv)


def _job_file(
    kind: str, hosts: int | None, gpus: int | None, flags: list[str], program: list[str]
) -> str:
    """Returns a job file, in the shape of the config that `flags` or else the program names."""
    if program and program[0] in COMMANDS:
        program = [program[0], *flags, *program[1:]]
        if flags or (hosts is None and gpus is None and _names_a_config(program)):
            flags = config_flags.split(program).words
    if not flags:
        return job_files.render(kind, hosts, gpus, program)
    from jaxdec.tools.launch import job_shape  # It imports JAX, which takes seconds.

    shape = job_shape.shape_of_job(job_shape.parse(flags), hosts, gpus)
    if kind == "jobset" and not program:  # Unlike a script, it takes no arguments later.
        program = ["train", *flags, "--workdir=/runs/jaxdec"]
    return job_files.render_shaped(kind, shape, program)


def _names_a_config(flags: Sequence[str]) -> bool:
    """Returns whether flags name a config that is here. It may exist only where the job runs."""
    name = config_flags.split(flags).name
    try:
        return bool(name and (recipes.is_workdir(name) or recipes.find(name)))
    except ValueError:
        return False


def _launch(program: Sequence[str], processes: int, devices: int | None, engine: str) -> int:
    """Runs a script or command, and starts it again if it asks for MPI. Returns the exit code."""
    module = ["jaxdec"] if program[0] in COMMANDS else ["jaxdec.tools.launch.runner", engine]
    command = [sys.executable, "-m", *module, *program]
    if engine_table.row(engine).uses_mpi:
        return local.run_under_mpirun(command, processes, devices)
    if engine_table.row(engine).uses_hub:
        selects = [f"--config.engine={engine}"] * (program[0] in COMMANDS)
        return local.run_peers([*command, *selects], processes, devices)
    with tempfile.TemporaryDirectory() as requests:
        variables = {launchers.ENGINE_REQUEST: requests}
        code = local.Launcher(command, processes, devices, variables=variables).wait()
        requested = next((path.name for path in pathlib.Path(requests).iterdir()), None)
    if requested is None or code != 0:
        return code
    print(
        f"note: engine={requested!r} needs MPI, so the program starts again under mpirun; "
        f"jaxdec launch --engine={requested} does that at once",
        file=sys.stderr,
    )
    return _launch(program, processes, devices, requested)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="jaxdec launch",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "--processes", type=int, metavar="N", help="number of processes; in a job file, of hosts"
    )
    parser.add_argument(
        "--devices", type=int, metavar="N", help="CPU devices per process; in a job file, GPUs"
    )
    parser.add_argument(
        "--engine",
        choices=engine_table.TABLE,
        default=engine_table.DEFAULT,
        help="the program's engine; host and async run under mpirun, and peers get a hub",
    )
    parser.add_argument("--print", choices=job_files.FILES, help="print a job file and exit")
    parser.add_argument(
        "--config", help="size the job file for this config; --config.FIELD=VALUE overrides a field"
    )
    parser.add_argument(
        "program",
        nargs=argparse.REMAINDER,
        help=f"a script or one of {', '.join(COMMANDS)}, followed by its arguments",
    )
    return parser
