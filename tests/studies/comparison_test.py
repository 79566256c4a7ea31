"""`Comparison` tunes, tabulates and plots made-up runs."""

import csv
import re

import pytest
import scipy.stats
from ml_collections import ConfigDict

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.studies import tuning
from jaxdec.studies.outcome import RATE, SPLIT, TRAINING_LOSS, Outcome
from tests.support import runs


def run(*losses, seed=0, rate=0.1, tunes=False, summary=(), **settings):
    """Returns a run with these losses at steps 10 and 20. With fewer, it is unfinished."""
    config = ConfigDict({"steps": 20, "seed": seed, "batch_size": 8})
    settings |= {RATE: rate} | ({SPLIT: 0.1} if tunes else {})
    if losses == (None,):
        return Outcome(config, {}, {}, settings, "diverged", tunes)
    speed = {"steps_per_second": 2, "tokens_per_second": 200}
    final = {"steps": 20, "eval/loss": losses[1], **speed, **dict(summary)} if losses[1:] else {}
    history = {"eval/loss": dict(zip((10, 20), losses, strict=False))} if losses else {}
    return Outcome(config, history, final, settings, None, tunes)


def test_validation_chooses_all_settings_and_a_diverged_seed_disqualifies():
    losses = {(1, 0): (0, None), (2, 0): (2, 2), (2, 5): (1, 2), (3, 0): (0, 4)}
    tried = [
        run(*([None] if x is None else [9, x]), seed=seed, rate=rate, beta=beta, tunes=True)
        for (rate, beta), each in losses.items()
        for seed, x in enumerate(each)
    ]
    tested = [run(9, -rate, seed=7, rate=rate, beta=beta) for rate, beta in losses]
    [row] = tuning.rows("a", tried + tested).values()
    assert (row.best, row.edges, row.runs) == ({RATE: 2, "beta": 5}, ["beta"], [tested[2]])
    waiting = jaxdec.Comparison({"a": [*tried, run(0, rate=4, beta=0, tunes=True), *tested]})
    assert not any(row.best for row in waiting.rows.values())
    assert "validation loss" in str(waiting).splitlines()[0]


def test_without_validation_only_the_rate_is_tuned_and_never_by_test_or_logged_losses():
    def grid(name):
        settings = [(rate, beta) for rate in (1, 2) for beta in (0, 5)]
        return [run(9, x, rate=x, beta=y, summary={name: -x}) for x, y in settings]

    rows = tuning.rows("a", grid(TRAINING_LOSS))
    assert {k: x.best for k, x in rows.items()} == {"a, beta=0": {RATE: 2}, "a, beta=5": {RATE: 2}}
    assert [x.how for x in tuning.rows("a", grid("train/loss")).values()] == [tuning.UNTUNED] * 4


def test_differences_are_paired_by_seed_and_a_miss_is_not_averaged_away():
    first = [run(2, 1, seed=0), run(9, 2, seed=1), run(2, 6, seed=2)]
    second = [run(9, 6.5, seed=2), run(9, 1.2, seed=0), run(9, 2.2, seed=1)]
    table = jaxdec.Comparison({"a": first, "b": second}).cells("tokens", reach=2.5)
    a, b = (dict(zip(table.header, row, strict=True)) for row in table.rows)
    assert b["minus first"] == f"+0.30 ± {scipy.stats.sem([0.2, 0.2, 0.5]):.2f}"
    assert (a["tokens to 2.5"], b["tokens to 2.5"]) == ("1,330 ± 330", "2 of 3 reached it")


def test_labels_stay_text_in_every_format(tmp_path):
    names = ["=1+1", "[a_b] | 5% $x$"] + [f"{'a long name, ' * 4}{i}" for i in range(12)]
    study = jaxdec.Comparison({name: [run(2, 1)] for name in names})
    for suffix in ("tex", "md", "csv", "pdf"):
        study.save(tmp_path / f"a.{suffix}")
    assert "\n{[}a\\_b] \\textbar{} 5\\% \\$x\\$ & " in (tmp_path / "a.tex").read_text()
    assert "\n| \\[a\\_b\\] \\| 5% \\$x\\$ | " in (tmp_path / "a.md").read_text()
    lines = list(csv.DictReader((tmp_path / "a.csv").read_text().splitlines()))
    assert [(x["method"], x["eval/loss"]) for x in lines[:2]] == [("'=1+1", "2"), ("'=1+1", "1")]
    assert re.match(rb"(?s)%PDF.*/CIDFontType2", (tmp_path / "a.pdf").read_bytes())
    figure = study.plot()
    figure.draw_without_rendering()
    box = figure.legends[0].get_window_extent()
    assert figure.bbox.contains(*box.min)
    assert figure.bbox.contains(*box.max)
    assert figure.axes[0].bbox.height > 2 * figure.dpi
    with pytest.raises(ConfigError, match="has no known format"):
        study.save(tmp_path / "a.jpg")
    assert "use --out=a.pdf" in runs.call("compare", str(tmp_path), "--png=a.pdf").stderr
