"""Times the sweep of LeNet in PyTorch with several numbers of processes. Argument: SIZE."""

import os
import subprocess
import sys
import tempfile
import time

import torch  # No trial is then the first to read its libraries from disk.

from experiments.gpu import turns, workloads

PROCESSES = {"full": (1, 2, 4, 8), "small": (1, 2)}


def seconds_with(processes: int, size: str, folder: str) -> float:
    """Returns the time from the start of the processes until the last has saved its runs."""
    command = sys.executable, "-m", "experiments.gpu.torch_sweep", size, folder
    began = time.perf_counter()
    started = [
        subprocess.Popen([*command, str(i), str(processes)], stdout=sys.stderr)
        for i in range(processes)
    ]
    codes = [x.wait() for x in started]
    if any(codes):
        sys.exit(f"{processes} processes of PyTorch exited with {codes}")
    return time.perf_counter() - began


def main(size: str) -> None:
    trials: dict[int, float] = {}
    for count in PROCESSES[size]:
        folder = tempfile.mkdtemp()
        with turns.alone():
            trials[count] = seconds_with(count, size, folder)
        best = min(trials, key=trials.__getitem__)
        turns.report(
            runs=len(os.listdir(folder)),
            steps=workloads.SWEEP_STEPS[size],
            processes=best,
            seconds=trials[best],
            seconds_by_processes=trials,
            torch=torch.__version__,
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
