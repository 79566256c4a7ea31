"""The three sweeps that give the papers' tables are fair, and the commands make those tables."""

import collections
import importlib

import pytest

from configs import stdlib_gpt
from jaxdec.studies.outcome import RATE, SPLIT
from jaxdec.tools import sweep
from tests.support import runs

CONDITIONS = {
    "stdlib_gpt": "batch_per_node",
    "decentlam_fashion_mnist": "batch_size",
    "adpsgd_fashion_mnist": "asynchronous.slow_factor",
}
# A recipe's sweep for its last label, at two rates, two conditions and one reported seed.
PART = """
from jaxdec.recipes.{recipe} import get_config, sweep as whole


def sweep(add):
    calls = []
    whole(lambda *variant, **run: calls.append((variant, run)))
    for field, count in (("label", 1), ("{condition}", 2), ("algorithm.learning_rate", 2)):
        kept = list(dict.fromkeys(run[field] for _, run in calls))[-count:]
        calls = [(variant, run) for variant, run in calls if run[field] in kept]
    for variant, run in calls:
        if run["seed"] < 2 and "data.alpha" not in run:
            add(*variant, **run)
"""


@pytest.mark.parametrize("recipe", [*CONDITIONS, "small_batches"])
def test_every_cell_tries_equally_many_rates_and_reports_three_other_seeds(recipe):
    cells = collections.defaultdict(lambda: collections.defaultdict(list))

    def add(*variant, seed, **run):
        rate, split = run.pop(RATE), run.pop(SPLIT, None)
        cells[repr(run)][rate].append((seed, split))

    importlib.import_module(f"configs.{recipe}").sweep(add)
    assert len({len(rates) for rates in cells.values()}) == 1
    seeds = {tuple(each) for rates in cells.values() for each in rates.values()}
    assert seeds == {((0, 0.1), (1, None), (2, None), (3, None))}


def test_the_nodes_follow_the_batch_per_node_and_the_total_batch():
    config = stdlib_gpt.get_config("small")
    config.update(batch_size=64, batch_per_node=2)
    assert config.nodes == 32


def test_a_row_names_the_algorithm_of_a_flag():
    listed = sweep._listed("llama_20m", [("algorithm.name", "allreduce")])
    assert {x.named["label"] for x in listed} == {"Decentralized Adam, algorithm=allreduce"}


@pytest.mark.slow
@pytest.mark.weekly("stdlib_gpt", "decentlam_fashion_mnist")
@pytest.mark.parametrize("recipe", CONDITIONS)
@pytest.mark.release
def test_a_part_of_a_sweep_gives_its_table_and_figure(recipe, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "part.py").write_text(PART.format(recipe=recipe, condition=CONDITIONS[recipe]))
    flags = "--config.steps=4", "--config.data.synthetic=True", "--config.eval_examples=16"
    swept = runs.call("sweep", "--config=part.py", "--workdir=w", *flags)
    assert "4 runs: 100 % after" in swept.stdout, swept.stderr
    assert "the best settings select 2 of 4 further runs" in swept.stdout
    files = "--out=table.md", "--out=figure.png"
    compared = runs.call("compare", "w", f"--x={CONDITIONS[recipe]}", "--reach=99", *files)
    assert compared.returncode == 0, compared.stderr
    table = (tmp_path / "table.md").read_text()
    assert ("seconds to 99" if "adpsgd" in recipe else "steps to 99") in table
    assert "Tuned on validation" in table
    assert (tmp_path / "figure.png").stat().st_size
