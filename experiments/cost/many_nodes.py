"""Times a step of many simulated nodes beside a round of FedJAX. See README.md.

Usage: python -m experiments.cost.many_nodes PYTHON_WITH_FEDJAX
"""

import sys
from typing import Any

from experiments import study
from experiments.cost import timing

# Makes glibc reuse freed memory. jaxdec sets the last two itself.
MALLOC = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**40)}
PMAP = {"XLA_FLAGS": "--xla_force_host_platform_device_count=2", "JAX_PMAP_NO_RANK_REDUCTION": "0"}
FEDJAX, LARGE = "FedJAX, FedAvg", "jaxdec, a new graph per step, `each_node`"
# The script, its options and its environment.
CASES: dict[str, tuple[str, list[str], dict[str, str]]] = {
    FEDJAX: ("many_nodes_fedjax", ["jit"], MALLOC),
    "FedJAX, FedAvg, `pmap` on both cores": ("many_nodes_fedjax", ["pmap"], MALLOC | PMAP),
    "jaxdec, FedAvg, arrays": ("many_nodes_jaxdec", ["fedavg", "arrays"], MALLOC),
    "jaxdec, FedAvg, `each_node`": ("many_nodes_jaxdec", ["fedavg", "each_node"], MALLOC),
    "jaxdec, FedAvg, `each_node`, default allocator": (
        "many_nodes_jaxdec",
        ["fedavg", "each_node"],
        {},
    ),
    "jaxdec, a new graph per step, arrays": ("many_nodes_jaxdec", ["changing", "arrays"], MALLOC),
    LARGE: ("many_nodes_jaxdec", ["changing", "each_node"], MALLOC),
}


def measure(name: str, nodes: int, fedjax_python: str) -> dict[str, Any]:
    """Runs a case in a new process."""
    script, options, environment = CASES[name]
    python, steps = (fedjax_python, 8) if script == "many_nodes_fedjax" else (sys.executable, 64)
    found = timing.measured(script, nodes, *options, steps, python=[python], **environment)
    line = {"case": name, "nodes": nodes, "steps": steps} | found
    print(line, flush=True)
    return line


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    lines = {(line["case"], line["nodes"]): line for line in timing.read("many_nodes")}

    def cell(name: str, nodes: int) -> str:
        best = min(lines[case, nodes]["ms"] for case in CASES if case.startswith(FEDJAX))
        return f"{lines[name, nodes]['ms']:,.1f} ({lines[name, nodes]['ms'] / best:.2f})"

    def growth(field: str, unit: str) -> list[str]:
        small, large = (lines[LARGE, nodes][field] for nodes in (1000, 10_000))
        return [unit, f"{small:,.0f}", f"{large:,.0f}", f"{large / small:.1f}×"]

    speeds = [[name, cell(name, 100), cell(name, 1000)] for name in CASES]
    units = {"ms": "ms per step", "seconds": "s for the whole `fit`", "megabytes": "peak MB"}
    return {
        "many_nodes": study.markdown(["ms per step or round", "100 nodes", "1,000 nodes"], speeds),
        "growth": study.markdown(
            ["", "1,000 nodes", "10,000 nodes", "growth"], [growth(*x) for x in units.items()]
        ),
    }


def main(fedjax_python: str) -> None:
    """Measures all cases, and updates the results and the README."""
    runs = [(name, nodes) for nodes in (100, 1000) for name in CASES] + [(LARGE, 10_000)]
    timing.write("many_nodes", [measure(*each, fedjax_python) for each in runs])
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main(sys.argv[1])
