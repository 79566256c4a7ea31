"""Compares gossip, all-reduce and wire formats on a byte-level GPT, at equal token counts.

Run: python -m experiments.stdlib_gpt.run   (110 CPU minutes)
     data: jaxdec data prepare stdlib

Writes results.jsonl and updates the README's tables. Finished runs are skipped.
"""

import pathlib
from collections.abc import Callable

from ml_collections import ConfigDict

from configs import default, stdlib_gpt
from experiments.study import (
    Cell,
    Outcome,
    Study,
    bits,
    difference,
    markdown,
    mean_and_error,
    report,
)

HERE = pathlib.Path(__file__).parent
RATES = (8e-3, 1.6e-2, 3.2e-2)


def get_config() -> ConfigDict:
    """Returns the config of a one-block GPT, which converges in a minute or two."""
    config = stdlib_gpt.get_config()
    config.batch_size = 64
    config.steps = 8000
    config.data.context = 64
    config.model.layers = 1
    config.model.width = 32
    config.eval_batch = 200
    config.eval_examples = 2000
    return config


study = Study(
    HERE,
    get_config,
    {
        "allreduce Adam, 8 nodes": Cell(default.ALLREDUCE_ADAM, RATES),
        "decentralized Adam, 4 nodes": Cell(default.DECENTRALIZED_ADAM | {"nodes": 4}, RATES),
        "decentralized Adam, 8 nodes": Cell(default.DECENTRALIZED_ADAM, RATES),
    },
    score="eval/loss",
)
# All wire formats use the best learning rate of float32, and the same corpus.
wires = Study(
    HERE,
    get_config,
    {
        wire or "float32": Cell(default.DECENTRALIZED_ADAM | {"wire_dtype": wire}, (1.6e-2,))
        for wire in (None, "bfloat16", "int8")
    },
    score="eval/loss",
)
STUDIES = (wires, study)


def tables() -> dict[str, str]:
    """Returns the README's tables from results.jsonl."""

    def tuned(outcome: Outcome) -> str:
        return f"{outcome.rate:g}" + "†" * outcome.at_edge

    formats = wires.outcomes()
    plain = formats["float32"]

    def differs(outcome: Outcome) -> str:
        return "" if outcome is plain else difference(bits(outcome), bits(plain), 3)

    return {
        "gpt": _table(study.outcomes(), ("run", "allreduce", "learning rate"), tuned),
        "wires": _table(formats, ("wire format", "float32", "paired difference"), differs),
    }


def _table(
    outcomes: dict[str, Outcome], names: tuple[str, str, str], own: Callable[[Outcome], str]
) -> str:
    """Returns a table that compares each outcome with the first. `own` formats an extra column."""
    base = bits(next(iter(outcomes.values()))).mean()
    rows = [
        [
            name,
            mean_and_error(bits(outcome), 3),
            f"{100 * (bits(outcome).mean() / base - 1):+.2f} %",
            own(outcome),
            mean_and_error(outcome.values("consensus_distance"), 3),
        ]
        for name, outcome in outcomes.items()
    ]
    what, first, column = names
    return markdown([what, "bits per byte", f"against {first}", column, "consensus distance"], rows)


def main() -> None:
    for part in STUDIES:
        part.run(most=1, jobs=2)  # Vmapping several runs is slower for this model.
    report(HERE, tables())


if __name__ == "__main__":
    main()
