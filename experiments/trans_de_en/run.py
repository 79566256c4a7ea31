"""Compares gossip and all-reduce on German-to-English translation with a small transformer.

Run: python -m experiments.trans_de_en.run
     data: apt-get install trans-de-en; jaxdec data prepare trans_de_en

Writes results.jsonl and updates the README's table. Finished runs are skipped.
"""

import pathlib

from ml_collections import ConfigDict

from configs import default, trans_de_en
from experiments.study import Cell, Study, difference, markdown, mean_and_error, report
from jaxdec.studies.outcome import RATE

HERE = pathlib.Path(__file__).parent
RATES = (2e-3, 4e-3, 8e-3)


def get_config() -> ConfigDict:
    """Returns the recipe with smaller batches, so that a run takes about four minutes."""
    config = trans_de_en.get_config()
    config.algorithm.name = "accumulated_adamw"
    config.batch_size = 1024
    config.schedule.name = "cosine"
    return config


study = Study(
    HERE,
    get_config,
    {
        "allreduce Adam": Cell(default.ALLREDUCE_ADAM, RATES),
        "decentralized Adam": Cell(default.DECENTRALIZED_ADAM, RATES),
        "accumulated Adam": Cell({}, RATES),
    },
)
STUDIES = (study,)


def tables() -> dict[str, str]:
    """Returns the README's table from results.jsonl."""
    outcomes = study.outcomes()
    first, *_ = outcomes
    base = outcomes[first].values("eval/bleu")
    rows = [
        [
            name,
            mean_and_error(outcome.values("eval/bleu")),
            "–" if name == first else difference(outcome.values("eval/bleu"), base),
            mean_and_error(outcome.values("eval/loss"), 3),
            f"{outcome.settings[RATE]:g}" + "†" * len(outcome.edges),
        ]
        for name, outcome in outcomes.items()
    ]
    header = ["run", "BLEU", "against allreduce", "test loss, nats per token", "learning rate"]
    return {"bleu": markdown(header, rows)}


def main() -> None:
    study.run(most=1, jobs=2)  # Vmapping several runs would need a second compilation.
    report(HERE, tables())


if __name__ == "__main__":
    main()
