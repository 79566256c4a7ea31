"""Times a whole `jaxdec sweep` of LeNet, from the command to its table. Argument: SIZE."""

import pathlib
import subprocess
import sys
import tempfile
import time

from experiments.gpu import turns, workloads


def main(size: str) -> None:
    config = f"{pathlib.Path(__file__).with_name('config.py')}:lenet{',small' * (size == 'small')}"
    folder, steps = pathlib.Path(tempfile.mkdtemp()), workloads.SWEEP_STEPS[size]
    flags = f"--config={config}", f"--config.steps={steps}", f"--workdir={folder}"
    with turns.alone():
        began = time.perf_counter()
        subprocess.run(
            [sys.executable, "-m", "jaxdec", "sweep", *flags], stdout=sys.stderr, check=True
        )
        seconds = time.perf_counter() - began
    runs = len((folder / "results.jsonl").read_text().splitlines())
    turns.report(runs=runs, steps=steps, seconds=seconds)


if __name__ == "__main__":
    main(*sys.argv[1:])
