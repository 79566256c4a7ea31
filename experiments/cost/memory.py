"""Memory and time per process around training: python -m experiments.cost.memory [NODES ...]."""

import pathlib
import sys
import tempfile
from typing import Any

from experiments import study
from experiments.cost import timing

NODES, MAX_PROCESSES, WIDTH = (2, 4, 8, 20), 8, 1000
# Makes glibc return freed arrays at once, so that resident memory is the memory in use.
ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(2**17)}


def measure(nodes: int, width: int = WIDTH) -> list[dict[str, Any]]:
    """Returns one line per stage and process or repetition."""
    launch = ["-m", "jaxdec.cli", "launch", f"--processes={nodes}", "--devices=2"]
    groups = {"train": [], "read": []} | ({"job": launch} if nodes <= MAX_PROCESSES else {})
    with tempfile.TemporaryDirectory() as root:
        for name, launcher in groups.items():
            program = [str(timing.FOLDER / "memory_stages.py"), name, root, str(nodes), str(width)]
            timing.run(*launcher, *program, **ALLOCATOR)
        return study.read_lines(pathlib.Path(root, str(width)))


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    lines = timing.read("memory")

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
        old = timing.read("memory")
        replaced = {(line["stage"], nodes) for line in new}
        timing.write("memory", [x for x in old if (x["stage"], x["nodes"]) not in replaced] + new)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main()
