"""The numbers of examples/early_stopping.py are those of a plain loop."""

import numpy as np
import pytest

from examples import early_stopping as example
from jaxdec.models import builders

N = example.NODES
RING = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
VALIDATION, TEST = example.examples(500, 100), example.examples(500, 101)


def plain_loop(method, rate, seed):
    """Returns the validation and test loss of the best mean model, and the last one's test loss."""
    own = [example.examples(6, node) for node in range(N)]
    X = np.tile(np.float64(builders.call(example.initial, seed)), (N, 1))
    best, waited = (np.inf, None), 0
    for step in range(1, 201):
        G = np.stack(
            [2 * d["x"].T @ (d["x"] @ w - d["y"]) / 6 for d, w in zip(own, X, strict=True)]
        )
        X = RING @ X - rate * G if method == "ring" else X - rate * G.mean(0)
        if step % 5 == 0:
            scores = [example.loss(X.mean(0), data) for data in (VALIDATION, TEST)]
            best, waited = (scores, 0) if scores[0] < best[0] else (best, waited + 1)
            if waited == 5:
                break
    return *best, scores[1]


@pytest.mark.slow
def test_the_table_and_the_figure_have_the_numbers_of_a_plain_loop():
    study = example.study()
    lines = study.plot(x="learning_rate").axes[0].lines
    for row, line in zip(study.table, lines, strict=True):
        runs = [[plain_loop(row["variant"], x, seed) for seed in range(3)] for x in example.RATES]
        validation, test, last = np.mean(runs, axis=1).T
        chosen = validation.argmin()
        assert row["learning_rate"] == example.RATES[chosen]
        found = row["eval/validation/loss"], row["eval/loss"], row["last/eval/loss"]
        assert found == pytest.approx((validation[chosen], test[chosen], last[chosen]), rel=1e-4)
        np.testing.assert_allclose(line.get_xydata(), np.c_[example.RATES, test], rtol=1e-4)
