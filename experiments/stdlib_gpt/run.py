"""Compares wire formats on a byte-level GPT, at equal token counts.

Run: python -m experiments.stdlib_gpt.run
     data: jaxdec data prepare stdlib

Writes results.jsonl and updates the README's tables. Finished runs are skipped.
"""

import pathlib

from ml_collections import ConfigDict

from configs import default, stdlib_gpt
from experiments.study import (
    Cell,
    Study,
    bits,
    difference,
    markdown,
    mean_and_error,
    report,
)

HERE = pathlib.Path(__file__).parent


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


# All wire formats use the best learning rate of float32, and the same corpus.
wires = Study(
    HERE,
    get_config,
    {
        wire or "float32": Cell(default.DECENTRALIZED_ADAM | {"wire_dtype": wire}, (1.6e-2,))
        for wire in (None, "bfloat16", "int8")
    },
)
STUDIES = (wires,)


def tables() -> dict[str, str]:
    """Returns the README's table from results.jsonl."""
    outcomes = wires.outcomes()
    plain = bits(outcomes["float32"])
    rows = [
        [
            name,
            mean_and_error(bits(outcome), 3),
            f"{100 * (bits(outcome).mean() / plain.mean() - 1):+.2f} %",
            "" if name == "float32" else difference(bits(outcome), plain, 3),
            mean_and_error(outcome.values("consensus_distance"), 3),
        ]
        for name, outcome in outcomes.items()
    ]
    header = ["bits per byte", "against float32", "paired difference", "consensus distance"]
    return {"wires": markdown(["wire format", *header], rows)}


def main() -> None:
    wires.run(most=1, jobs=2)  # Vmapping several runs is slower for this model.
    report(HERE, tables())


if __name__ == "__main__":
    main()
