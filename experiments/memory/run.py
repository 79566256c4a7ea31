"""Memory and time per process around training: python -m experiments.memory.run [NODES ...]."""

import os
import pathlib
import subprocess
import sys
import tempfile
from typing import Any

from experiments import study

FOLDER = pathlib.Path(__file__).parent
NODES, MAX_PROCESSES, WIDTH = (2, 4, 8, 20), 8, 1000
# Makes glibc return freed arrays at once, so that resident memory is the memory in use.
ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(2**17)}


def measure(nodes: int, width: int = WIDTH) -> list[dict[str, Any]]:
    """Returns one line per stage and process or repetition."""
    launch = ["-m", "jaxdec.cli", "launch", f"--processes={nodes}", "--devices=2"]
    groups = {"train": [], "read": []} | ({"job": launch} if nodes <= MAX_PROCESSES else {})
    with tempfile.TemporaryDirectory() as root:
        for name, launcher in groups.items():
            program = [str(FOLDER / "stages.py"), name, root, str(nodes), str(width)]
            subprocess.run(
                [sys.executable, *launcher, *program],
                env=os.environ | ALLOCATOR,
                check=True,
                timeout=1800,
            )
        return study.read_lines(pathlib.Path(root, str(width)))


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    lines = study.read_lines(FOLDER)

    def table(field: str) -> str:
        def cell(stage: str, nodes: int) -> str:
            values = [x[field] for x in lines if (x["stage"], x["nodes"]) == (stage, nodes)]
            return study.mean_and_error(values) if values else ""

        stages = dict.fromkeys(line["stage"] for line in lines)
        rows = [[stage, *(cell(stage, n) for n in NODES)] for stage in stages]
        return study.markdown(["stage", *(f"{n} nodes" for n in NODES)], rows)

    return {"memory": table("peak")}


def main() -> None:
    """Measures the given node counts again, and updates the results and the README."""
    for nodes in map(int, sys.argv[1:] or NODES):
        new = measure(nodes)
        old = study.read_lines(FOLDER) if (FOLDER / "results.jsonl").exists() else []
        replaced = {(line["stage"], nodes) for line in new}
        study.write_lines(
            FOLDER, [x for x in old if (x["stage"], x["nodes"]) not in replaced] + new
        )
    study.report(FOLDER, tables())


if __name__ == "__main__":
    main()
