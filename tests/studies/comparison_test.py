"""`Comparison` tunes, tabulates and plots made-up runs."""

import csv
import dataclasses
import re

import pytest
import scipy.stats

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.studies import tuning, workdirs
from jaxdec.studies.outcome import RATE, SPLIT, TRAINING_LOSS
from tests.support import runs
from tests.support.outcomes import run


def test_validation_chooses_all_tuned_fields_and_a_diverged_seed_disqualifies():
    losses = {(1, 0): (0, None), (2, 0): (2, 2), (2, 5): (1, 2), (3, 0): (0, 4)}
    tried = [
        run(*([None] if x is None else [9, x]), seed=seed, rate=rate, beta=beta, tunes=True)
        for (rate, beta), each in losses.items()
        for seed, x in enumerate(each)
    ]
    tried = [dataclasses.replace(x, tune=["beta"]) for x in tried]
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


def test_the_arguments_of_a_registered_method_are_tuned_only_on_request():
    def rows(name, **options):
        settings = [{RATE: x, "algorithm.eps": y, SPLIT: 0.1} for x in (1, 2) for y in (1, 2)]
        entry = {"config": {"algorithm.name": name}, **options}
        tried = [
            workdirs.as_listed(entry | {"settings": x}, run(9, x[RATE] + x["algorithm.eps"]))
            for x in settings
        ]
        return {name: row.best for name, row in tuning.rows("a", tried).items()}

    assert rows("private") == {"a, eps=1": {RATE: 1}, "a, eps=2": {RATE: 1}}
    both = {"a": {RATE: 1, "algorithm.eps": 1}}
    assert rows("private", tune=["algorithm.eps"]) == rows("decentralized_adamw") == both


def test_differences_are_paired_by_seed_and_a_miss_is_not_averaged_away():
    first = [run(2, 1, seed=0), run(9, 2, seed=1), run(2, 6, seed=2)]
    second = [run(9, 6.5, seed=2), run(9, 1.2, seed=0), run(9, 2.2, seed=1)]
    table = jaxdec.Comparison({"a": first, "b": second}).cells("tokens", reach=2.5)
    a, b = (dict(zip(table.header, row, strict=True)) for row in table.rows)
    assert b["minus first"] == f"+0.30 ± {scipy.stats.sem([0.2, 0.2, 0.5]):.2f}"
    assert (a["tokens to 2.5"], b["tokens to 2.5"]) == ("1,330 ± 330", "2 of 3 reached it")


def test_a_table_has_even_digits_percentages_and_a_bold_winner():
    scores = {"a": [0.901], "b": [0.9588], "c": [0.99, None]}
    study = jaxdec.Comparison(
        {
            name: [run(9, 1, summary={"eval/accuracy": x}) if x else run(None) for x in each]
            for name, each in scores.items()
        }
    )
    table = study.cells(y="eval/accuracy")
    assert table.header[2:4] == ["test accuracy (%)", "minus first"]
    assert [row[2] for row in table.rows] == ["90.10", "95.88", "99.00"]
    assert "| **95.88** |" in table.as_markdown()  # A method that diverged once is not the best.
    assert table.as_latex().count("textbf") == table.as_latex().count(r"\textbf{95.88}") == 1
    losses = {"a": [run(9, 0.901)], "b": [run(9, 0.9588)], "c": [run(9, 3e20)], "d": [run(9, 0)]}
    shown = [row[2] for row in jaxdec.Comparison(losses).cells().rows]
    assert shown == ["0.9010", "0.9588", "3.00e+20", "0.0000"]


def test_a_method_that_always_diverged_has_no_winning_rate():
    study = jaxdec.Comparison({"a": [run(None, rate=x, tunes=True) for x in (1, 2)]})
    assert (study.table[0]["learning_rate"], study.cells().rows[0][1]) == (None, "–")
    assert "†" not in str(study)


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
