"""Times jaxdec beside PyTorch on one GPU, and writes results.jsonl and the tables of README.md.

Run: make bench-gpu, or python -m experiments.gpu.run [PART...]   (a quarter of an hour on 16 cores)
"""

import argparse
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

from experiments import study
from experiments.gpu import cases, report, turns, workloads

FOLDER = pathlib.Path(__file__).parent
SMALL_FOLDER = pathlib.Path("runs/bench-gpu-small")
CORES = len(os.sched_getaffinity(0))
USABLE = 0.95  # The share of the card's memory that the runs divide.
FRACTION = "XLA_CLIENT_MEM_FRACTION"
_DESCRIBE = """import json, jax, jaxdec, platform
device = jax.devices()[0]
card = (device.memory_stats() or {}).get("bytes_limit", 0) / 1e9
versions = platform.python_version(), jax.__version__, jaxdec.__version__
print(json.dumps([card, device.device_kind, *versions]))
"""


def describe() -> tuple[float, dict[str, Any]]:
    """Returns the card's gigabytes, or 0 for a CPU, and the hardware and versions."""
    whole = {FRACTION: "1", "XLA_PYTHON_CLIENT_PREALLOCATE": "false"}
    output = subprocess.check_output([sys.executable, "-c", _DESCRIBE], env=os.environ | whole)
    gigabytes, device, *versions = json.loads(output)
    named = dict(zip(("python", "jax", "jaxdec"), versions, strict=True))
    return gigabytes, {"device": device, "cores": CORES} | named


def job(case: cases.Case, small: bool, card: float, torch_python: str, scratch: str) -> turns.Job:
    """Returns a case's job. It has its own share of the card, and finds nothing compiled."""
    gigabytes = case.shares * workloads.get(case.workload, small).gigabytes
    python = torch_python if "torch" in case.module else sys.executable
    arguments = [case.workload] * case.module.startswith("with_") + ["small" if small else "full"]
    command = [python, "-m", f"experiments.gpu.{case.module}", *arguments]
    own = tempfile.mkdtemp(dir=scratch)
    folders = "TMPDIR", "JAX_COMPILATION_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"
    variables = dict.fromkeys(folders, own)
    variables["JAX_TRACEBACK_FILTERING"] = "off"  # The log then ends with the error itself.
    if python != sys.executable:  # PyTorch must not find the CUDA libraries that JAX uses.
        variables["PYTHONPATH"] = ""
    if card:
        variables[FRACTION] = f"{min(gigabytes / card, USABLE):.4f}"
    flags = [f"--config.{x}" for x in case.fields]
    return turns.Job(case.name, command + flags, gigabytes, variables)


def read(folder: pathlib.Path) -> dict[str, dict[str, Any]]:
    """Returns the stored results by the name of their case."""
    lines = study.read_lines(folder) if (folder / "results.jsonl").exists() else []
    return {line["case"]: line for line in lines}


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    return report.tables(read(FOLDER))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m experiments.gpu.run", description=__doc__)
    parser.add_argument(
        "parts", nargs="*", help="node, simulated, features, sweep, recipes, a workload or a case"
    )
    parser.add_argument(
        "--small", action="store_true", help=f"rehearse, and write to {SMALL_FOLDER}"
    )
    parser.add_argument("--out", type=pathlib.Path, help="the folder for the results and the page")
    parser.add_argument("--torch-python", default=sys.executable, help="a Python that has PyTorch")
    parser.add_argument(
        "--jobs", type=int, default=CORES, help="the most runs that compile at once"
    )
    parser.add_argument("--minutes", type=float, default=60, help="later runs count as failed")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Runs some cases, and keeps this machine's results of the others. Returns 1 if one fails."""
    given = (parser := _parser()).parse_args(argv)
    try:
        chosen = cases.select(given.parts)
    except ValueError as error:
        parser.error(str(error))
    if not shutil.which(given.torch_python):
        parser.error(f"--torch-python={given.torch_python} is no program; check the path")
    card, machine = describe()
    if not (card or given.small):
        parser.error(
            f"JAX runs on {machine['device']!r}; check nvidia-smi, or rehearse with --small"
        )
    folder = given.out or (SMALL_FOLDER if given.small else FOLDER)
    (logs := folder / "unfinished").mkdir(parents=True, exist_ok=True)
    if not (folder / "README.md").exists():
        shutil.copy(FOLDER / "README.md", folder)
    setting, failed = {"machine": machine, "small": given.small}, []
    results = {name: x for name, x in read(folder).items() if setting.items() <= x.items()}

    def finished(job: turns.Job, figures: dict[str, Any]) -> None:
        paused = figures.pop(turns.PAUSED, 0)
        if "first_step_s" in figures:
            figures["first_step_s"] -= paused
        results[job.name] = {"case": job.name} | setting | figures
        study.write_lines(folder, [results[x.name] for x in cases.CASES if x.name in results])
        if "error" in figures:
            failed.append(job.name)
            print(f"{job.name} failed: {figures['error']}; see {logs / job.name}.log", flush=True)
        else:
            print(f"{job.name} is done", flush=True)

    with tempfile.TemporaryDirectory() as scratch:
        jobs = [job(x, given.small, card, given.torch_python, scratch) for x in chosen]
        room = USABLE * card or float("inf")
        turns.Scheduler(room, given.jobs, logs, 60 * given.minutes).run(jobs, finished)
    study.report(folder, report.tables(results))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
