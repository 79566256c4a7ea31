"""Measures how small per-node batches hurt Adam, and how β₂ and accumulated moments help.

Run: python -m experiments.accumulated_adam.run
     data: jaxdec data prepare stdlib

Writes results.jsonl, gpt/results.jsonl and memory.png, and updates the README's
tables. Finished runs are skipped.
"""

import pathlib
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure

from configs import default, small_batches
from experiments.accumulated_adam import byte_gpt, characters
from experiments.study import Cell, Study, bits, difference, markdown, report
from jaxdec.loop.run_context import keep_compiled

HERE = pathlib.Path(__file__).parent
ALLREDUCE, PLAIN, FOUR, SIXTEEN = (
    "all-reduce",
    "decentralized",
    "accumulated, s = 4",
    "accumulated, s = 16",
)
METHODS: dict[str, dict[str, Any]] = {
    ALLREDUCE: default.ALLREDUCE_ADAM | {"algorithm.window": None},
    PLAIN: default.DECENTRALIZED_ADAM | {"algorithm.window": None},
    FOUR: default.ACCUMULATED_ADAM | {"algorithm.window": 4},
    SIXTEEN: default.ACCUMULATED_ADAM | {"algorithm.window": 16},
}
PAIRS = ((PLAIN, ALLREDUCE), (FOUR, ALLREDUCE), (FOUR, PLAIN), (SIXTEEN, PLAIN))
RATES = tuple(1e-3 * 2**k for k in range(-1, 8))
BETAS = (0.98, 0.995, 0.999, 0.9998)


class Setting(NamedTuple):
    """A method with its hyperparameters."""

    method: str
    b2: float
    examples: int = 2  # per node and step
    steps: int = 6000
    nodes: int = 8
    graph: str = "one_peer_exponential"

    @property
    def cell(self) -> Cell:
        fields = {
            "algorithm.b2": self.b2,
            "batch_size": self.nodes * self.examples,
            "steps": self.steps,
            "nodes": self.nodes,
            "topology.name": self.graph,
        }
        return Cell(METHODS[self.method] | fields, RATES)

    @property
    def remembered(self) -> float:
        """The effective number of examples over which the second moment averages."""
        each = self.examples * (self.nodes if self.method == ALLREDUCE else 1)
        return each * (METHODS[self.method]["algorithm.window"] or 1) / (1 - self.b2)


MAP = [(examples, b2) for examples in (2, 8) for b2 in BETAS]
STEPS = (1500, 6000, 24000)
NODES = (4, 8, 16, 32)
SETTINGS = [
    *(Setting(method, b2, examples) for examples, b2 in MAP for method in METHODS),
    *(Setting(PLAIN, b2, graph="complete") for b2 in (0.98, 0.999)),
    *(
        Setting(m, b2, steps=k)
        for k in STEPS
        for b2 in (0.98, 0.999)
        for m in (ALLREDUCE, PLAIN, FOUR)
    ),
    *(Setting(method, 0.98, nodes=n) for n in NODES for method in (ALLREDUCE, PLAIN, FOUR)),
    *(Setting(PLAIN, byte_gpt.by_rule(n), nodes=n) for n in NODES),
]
study = Study(
    HERE,
    small_batches.get_config,
    {str(setting): setting.cell for setting in SETTINGS},
    seeds=range(5),
)
STUDIES = (byte_gpt.study,)


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    outcomes = study.outcomes()

    def bits_of(setting: Setting) -> np.ndarray:
        return bits(outcomes[str(setting)])

    def cell(setting: Setting) -> str:
        return byte_gpt.cell(outcomes[str(setting)])

    def best(method: str, examples: int) -> Setting:
        """Returns the setting with the β₂ that has the lowest validation loss."""
        tried = [Setting(method, b2, examples) for b2 in BETAS]
        return min(tried, key=lambda s: outcomes[str(s)].values("valid/loss").mean())

    differences = []
    for examples, b2 in [*MAP, *((examples, None) for examples in (2, 8))]:
        found = {
            m: bits_of(best(m, examples) if b2 is None else Setting(m, b2, examples))
            for m in METHODS
        }
        row = [str(examples), "tuned per method" if b2 is None else str(b2)]
        row += [difference(found[one], found[other], 3) for one, other in PAIRS]
        differences.append(row)
    graphs = [
        [str(b2), cell(Setting(PLAIN, b2)), cell(Setting(PLAIN, b2, graph="complete"))]
        for b2 in (0.98, 0.999)
    ]

    def lost(*settings: Setting) -> list[str]:
        """Formats each setting's loss relative to the first, which is all-reduce."""
        base = bits_of(settings[0])
        return [difference(bits_of(each), base, 3) for each in settings[1:]]

    steps = [
        [f"{k:,}", str(b2), *lost(*(Setting(m, b2, steps=k) for m in (ALLREDUCE, PLAIN, FOUR)))]
        for b2 in (0.98, 0.999)
        for k in STEPS
    ]
    nodes = [
        [
            str(n),
            *lost(
                *(Setting(m, 0.98, nodes=n) for m in (ALLREDUCE, PLAIN, FOUR)),
                Setting(PLAIN, byte_gpt.by_rule(n), nodes=n),
            ),
        ]
        for n in NODES
    ]
    return {
        "steps": markdown(["steps", "β₂", PLAIN, FOUR], steps),
        "nodes": markdown(["nodes", PLAIN, FOUR, f"{PLAIN}, β₂ = 1 − 0.02/n"], nodes),
        "map": markdown(
            ["examples per node", "β₂", *METHODS],
            [[str(e), str(b2), *(cell(Setting(m, b2, e)) for m in METHODS)] for e, b2 in MAP],
        ),
        "differences": markdown(
            ["examples per node", "β₂", *(f"{one} − {other}" for one, other in PAIRS)], differences
        ),
        "graphs": markdown(["β₂", "one-peer exponential", "complete"], graphs),
        "gpt": byte_gpt.nodes_table(),
        "causes": byte_gpt.causes_table(),
        "sizes": byte_gpt.sizes_table(),
    }


def plot() -> Figure:
    """Plots the excess loss against the number of examples in the second moment's average."""
    figure = Figure(figsize=(7.2, 4.2), layout="constrained")
    axes = figure.subplots()
    outcomes = study.outcomes()
    for examples, marker in ((2, "o"), (8, "s")):
        base = min(
            outcomes[str(Setting(ALLREDUCE, b2, examples))].values("eval/loss").mean()
            for b2 in BETAS
        )
        for method, colour in zip(METHODS, ("black", "C3", "C0", "C2"), strict=True):
            settings = [Setting(method, b2, examples) for b2 in BETAS]
            means = [outcomes[str(s)].values("eval/loss").mean() for s in settings]
            lost = [(mean - base) / np.log(2) for mean in means]
            axes.plot(
                [s.remembered for s in settings],
                lost,
                marker=marker,
                color=colour,
                linewidth=0.8,
                label=f"{method}, {examples} examples per node",
            )
    axes.set(
        xscale="log",
        xlabel="examples averaged by the second moment",
        ylabel="bits per character above the best all-reduce",
    )
    axes.grid(alpha=0.3)
    axes.legend(fontsize="small")
    return figure


def main() -> None:
    keep_compiled()
    study.run_by(lambda added: characters.train(added, HERE))
    byte_gpt.study.run(most=4)
    report(HERE, tables())
    plot().savefig(HERE / "memory.png", dpi=130)


if __name__ == "__main__":
    main()
