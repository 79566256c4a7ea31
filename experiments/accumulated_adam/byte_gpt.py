"""Compares Adam variants on a one-block byte-level GPT, across node counts and model sizes."""

import pathlib
from collections.abc import Callable
from typing import Any

from ml_collections import ConfigDict

from configs import default
from experiments.stdlib_gpt import run as stdlib_gpt
from experiments.study import Cell, Study, bits, difference, markdown, mean_and_error
from jaxdec.studies.tuning import MethodResult


def by_rule(nodes: int) -> float:
    """Returns the β₂ at which a node's second moment spans as many examples as all-reduce's."""
    return round(1 - 0.02 / nodes, 6)


def get_config() -> ConfigDict:
    """Returns the config of a one-block GPT with a global batch of 32 sequences of 32 bytes."""
    config = stdlib_gpt.get_config()
    config.algorithm.name = "accumulated_adamw"
    config.batch_size = 32
    config.steps = 2000
    config.data.context = 32
    config.model.heads = 2
    config.topology.symmetric = True
    return config


RATES = (8e-3, 1.6e-2, 3.2e-2, 6.4e-2)
# The paper's accumulation window for each node count.
WINDOWS = {4: 2, 8: 4, 16: 8, 32: 8}
_allreduce = default.ALLREDUCE_ADAM | {"topology.symmetric": None}
BASELINES: dict[str, dict[str, Any]] = {
    "all-reduce, β₂ = 0.98": _allreduce,
    "all-reduce, β₂ = 0.9975": _allreduce | {"algorithm.b2": 0.9975},
}
_plain = default.DECENTRALIZED_ADAM | {"algorithm.b1": 0.9}
METHODS: dict[str, Callable[[int], dict[str, Any]]] = {
    "decentralized, β₂ = 0.98": lambda n: _plain,
    "accumulated, β₂ = 0.98": lambda n: {
        "algorithm.window": WINDOWS[n],
        "algorithm.order": "awc",
        "topology.symmetric": True,
    },
    "decentralized, β₂ = 1 − 0.02/n": lambda n: _plain | {"algorithm.b2": by_rule(n)},
}
CELLS = {name: Cell(fields, RATES) for name, fields in BASELINES.items()} | {
    f"{name}, n = {n}": Cell(fields(n) | {"nodes": n}, RATES)
    for name, fields in METHODS.items()
    for n in WINDOWS
}
# Ablations at the largest node count.
CHANGES: dict[str, dict[str, Any]] = {
    "complete graph": {"topology.name": "complete", "topology.symmetric": None},
    "no gradient clipping": {"algorithm.clip_norm": None},
}
CELLS |= {
    name: Cell(_plain | {"nodes": max(WINDOWS)} | fields, RATES) for name, fields in CHANGES.items()
}
# For each width, the parameter count and the steps that keep tokens per parameter constant.
SIZES = {16: (7_920, 720), 32: (21_984, 2000), 64: (68_544, 6236)}
CELLS |= {
    f"{method}, width {width}": Cell(
        fields | {"model.width": width, "steps": steps},
        [rate * get_config().model.width / width for rate in (RATES[0] / 2, *RATES)],
    )
    for width, (_, steps) in SIZES.items()
    if steps != get_config().steps
    for method, fields in (
        ("all-reduce", _allreduce),
        ("decentralized", _plain | {"nodes": max(WINDOWS)}),
    )
}
study = Study(pathlib.Path(__file__).parent / "gpt", get_config, CELLS)


def cell(outcome: MethodResult) -> str:
    """Formats a table entry. † marks a best learning rate at the edge of the grid."""
    return mean_and_error(bits(outcome), 3) + "†" * len(outcome.edges)


def nodes_table() -> str:
    """Returns the table of bits per byte by node count."""
    cells = {name: cell(outcome) for name, outcome in study.outcomes().items()}
    rows = [[name, *[cells[name]] * len(WINDOWS)] for name in BASELINES]
    rows += [[name, *(cells[f"{name}, n = {n}"] for n in WINDOWS)] for name in METHODS]
    return markdown(["bits per byte", *(f"n = {n}, s = {s}" for n, s in WINDOWS.items())], rows)


def sizes_table() -> str:
    """Returns the table of bits per byte by model size, at equal tokens per parameter."""
    outcomes, n = study.outcomes(), max(WINDOWS)
    rows = []
    for width, (parameters, steps) in SIZES.items():
        names = f"all-reduce, width {width}", f"decentralized, width {width}"
        if steps == get_config().steps:
            names = "all-reduce, β₂ = 0.98", f"decentralized, β₂ = 0.98, n = {n}"
        ours, theirs = (outcomes[name] for name in names[::-1])
        cells = [cell(theirs), cell(ours), difference(bits(ours), bits(theirs), 3)]
        rows.append([f"{parameters:,}", f"{steps:,}", *cells])
    return markdown(["parameters", "steps", "all-reduce", f"decentralized, {n} nodes", "gap"], rows)


def causes_table() -> str:
    """Returns the table of ablations of decentralized Adam at the largest node count."""
    n = max(WINDOWS)
    found = {name: bits(outcome) for name, outcome in study.outcomes().items()}
    as_it_is, ruled = (f"decentralized, β₂ = {b2}, n = {n}" for b2 in ("0.98", "1 − 0.02/n"))
    changes = {"default": as_it_is, "β₂ = 1 − 0.02/n": ruled} | {name: name for name in CHANGES}
    baseline = found[next(iter(BASELINES))]
    rows = [[what, difference(found[name], baseline, 3)] for what, name in changes.items()]
    return markdown([f"decentralized, {n} nodes", "bits per byte above all-reduce"], rows)
