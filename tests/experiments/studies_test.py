"""Checks that each study's README matches its results, and that a small case of it runs."""

import dataclasses
import importlib
import pathlib

import jax
import numpy as np
import pytest

import jaxdec
from configs import pretrain
from experiments import logistic
from experiments import study as studies
from experiments.cost import small_jaxdec as with_jaxdec
from experiments.cost import small_plain as plain
from experiments.cost import small_problem as problem
from experiments.slow_links import baselines
from experiments.worth import rows, search, tasks
from jaxdec.algorithms import outer_rates
from jaxdec.planning import token_cost
from jaxdec.studies import sweep_record
from jaxdec.studies.outcome import RATE
from tests.support import runs

FOLDER = pathlib.Path(studies.__file__).parent
MODULES = {
    path.parent.name: importlib.import_module(f"experiments.{path.parent.name}.run")
    for path in sorted(FOLDER.glob("*/run.py"))
}
WITH_TABLES = [name for name, module in MODULES.items() if hasattr(module, "tables")]
RUN = [name for name in WITH_TABLES if (FOLDER / name / "results.jsonl").exists()]
TUNED = [name for name, module in MODULES.items() if hasattr(module, "STUDIES")]


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_TABLES)
@pytest.mark.in_ci
def test_tables_are_the_results(name):
    """A study without results must say so."""
    readme = (FOLDER / name / "README.md").read_text()
    assert ("Not run yet" in readme) == (name not in RUN)
    if name in RUN:
        for title, table in MODULES[name].tables().items():
            assert f"<!-- table {title} -->\n{table}\n<!-- /table -->" in readme
        assert "FILL" not in readme + (FOLDER / name / "run.py").read_text()


COSTS = [x.stem for x in sorted(FOLDER.glob("cost/*.py")) if "\ndef tables(" in x.read_text()]


@pytest.mark.parametrize(
    ("name", "part"),
    [
        *(("cost", part) for part in COSTS),
        ("trans_de_en", "packing"),
        ("ad_psgd", "many_workers"),
        ("vision_variety", "detection.run"),
    ],
)
def test_a_second_part_of_a_study_is_as_reported(name, part):
    readme = (FOLDER / name / "README.md").read_text()
    for title, table in importlib.import_module(f"experiments.{name}.{part}").tables().items():
        assert f"<!-- table {title} -->\n{table}\n<!-- /table -->" in readme


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in RUN if hasattr(MODULES[name], "plot")])
def test_plots_are_drawn_from_the_results(name):
    drawn = [axes for axes in MODULES[name].plot().axes if axes.has_data()]
    assert drawn
    assert all(np.isfinite(axes.dataLim.get_points()).all() for axes in drawn)


SMALL = {
    "data.name": "digits",
    "batch_size": 64,
    "steps": 3,
    "schedule.name": "constant",
    "schedule.warmup_steps": 0,
    "model.name": "mlp",
    "model.hidden": (8,),
    "eval_examples": 100,
    "eval_every": 3,
}


@pytest.mark.parametrize("name", TUNED)
def test_a_study_recognizes_its_finished_runs(name):
    """Stored keys must match the configs, or the study would repeat its runs."""
    for study in MODULES[name].STUDIES:
        for line in studies.read_lines(study.folder)[::50]:
            config = study.get_config()
            config.update_from_flattened_dict(line["overrides"])
            assert sweep_record.key(config) == line["key"]


@pytest.mark.slow
@pytest.mark.weekly("fashion_mnist", "stdlib_gpt", "trans_de_en")
@pytest.mark.parametrize("name", TUNED)
def test_a_small_cell_of_a_tuned_study_runs(name, tmp_path):
    """Runs the last cell on digits with a small model."""
    whole = MODULES[name].STUDIES[-1]
    config = whole.get_config()
    others = {f"model.{field}": None for field in config.model if field not in ("name", "hidden")}
    title, cell = list(whole.cells.items())[-1]
    small = studies.Cell(
        cell.overrides | others | {"data.context": None} | SMALL, (cell.rates[0], 2 * cell.rates[0])
    )
    reduced = dataclasses.replace(whole, folder=tmp_path, cells={title: small}, seeds=(0, 1))
    row = reduced.run()[title]
    *tuning, reported = studies.read_lines(tmp_path)
    best = min(tuning, key=lambda line: line["eval/loss"])["overrides"]
    assert (len(tuning), best["data.validation_split"], bool(row.edges)) == (2, 0.1, True)
    assert reported["overrides"] == small.at(best["algorithm.learning_rate"], seed=1)
    assert row.values("eval/accuracy").tolist() == [reported["eval/accuracy"]]


def test_the_baselines_average_in_int8():
    x = np.random.default_rng(0).standard_normal((4, 1001), np.float32)
    mean = baselines.mean_over_nodes(4, "int8")
    update = jax.vmap(lambda x: mean.update(x, (), x, key=jax.random.key(0))[0], axis_name="node")
    found = np.asarray(jax.jit(update)(x))
    assert (found == found[0]).all()
    assert 0 < abs(found[0] - x.mean(axis=0)).max() < 2 * abs(x).max() / 127


@pytest.mark.slow
@pytest.mark.weekly(reason="a long study, whose commands another test checks")
def test_a_run_of_the_study_of_worth_is_the_recipe_with_its_flags(tmp_path, monkeypatch):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))
    assert runs.call("data", "prepare", "stdlib").returncode == 0
    small = {"model.layers": 1, "model.width": 16, "eval_examples": 64, "lift": "simulate"}
    monkeypatch.setitem(tasks.TASKS, "small", tasks.Task("pretrain:int2", small, batches=40))
    monkeypatch.setattr(search, "HERE", tmp_path)
    (tmp_path / "results.jsonl").touch()
    row = "method=exact machines=2 link=fast task=small seeds=1"
    tuned = "outer.momentum=0.5 algorithm.learning_rate=0.01 schedule.warmup_steps=10"
    search.main(f"{row} {tuned} local_steps=8 outer.fragments=1".split())

    config = pretrain.get_config("int2")
    config.update_from_flattened_dict(small)
    config.update(nodes=2, steps=40, seed=1, local_steps=8)
    config.outer.update(momentum=0.5, delay=4)  # 1.9 uploads of 2.1 steps.
    config.algorithm.learning_rate, config.schedule.warmup_steps = 0.01, 10
    expected = jaxdec.trainer.trainer.train_and_evaluate(config, tmp_path / "run")["eval/loss"]
    assert [x.loss for x in search.recorded()] == [pytest.approx(expected, rel=1e-3)]


@pytest.mark.slow
@pytest.mark.in_ci
def test_the_commands_of_the_study_of_worth_are_those_of_its_runs():
    study = MODULES["worth"]
    assert (study.HERE / "commands.sh").read_text() == study.commands()
    for row, (run, *_) in study.reported().items():
        assert row.flags(run.flags) == run.flags, row


@pytest.mark.parametrize(
    "row", [rows.Row("exact", 16, "fast"), rows.Row("single", 8), rows.Row("single", 16)]
)
def test_the_study_of_worth_shows_its_commands_and_losses(row):
    own = MODULES["worth"].reported()[row]
    readme = (FOLDER / "worth" / "README.md").read_text().replace("\\\n", "")
    words = [*rows.command(row, own[0].flags), "--config.seed=1"]
    assert " ".join(words) in " ".join(readme.split())
    assert f"{np.mean([x.loss for x in own]):.3f}" in readme


@pytest.mark.parametrize("nodes", [4, 16])
def test_the_worth_of_the_recipe_was_measured_with_its_settings(nodes):
    flags = MODULES["worth"].reported()[rows.Row("exact", nodes, "fast")][0].flags
    assert not [x for x in flags if x.startswith(("algorithm.", "schedule.")) and "name" not in x]
    rates = outer_rates.suggested(nodes, flags["local_steps"], flags["outer.delay"])
    assert (flags["outer.learning_rate"], flags["outer.momentum"]) == rates


def test_muon_costs_the_products_of_five_iterations():
    """Each multiplies a matrix by its transpose, squares that, and multiplies it back."""
    sides = [88, 256, 256, 256, 264] * 2  # Of the hidden matrices, whose other side is 88.
    muon = sum(5 * 2 * (2 * 88 * 88 * n + 88**3) for n in sides)
    per_token = 6 * 88 * (sum(sides) + 256) + 2 * 12 * 32 * 88  # The head, and attention's scores.
    assert tasks.TASKS["stdlib"].muon_cost == pytest.approx(muon / (128 * per_token))


def test_a_link_that_is_too_slow_for_the_local_steps_is_refused():
    with pytest.raises(ValueError, match="use at least 8"):
        rows.Row("gossip", 16, "fast", "int8").flags({"local_steps": 7, "outer.fragments": 1})


def test_the_search_for_worth_changes_the_best_setting_and_repeats_no_run(tmp_path, monkeypatch):
    trained = []

    def final_loss(words):
        flags = dict(x.removeprefix("--config.").split("=") for x in words[2:])
        rate = float(flags["algorithm.learning_rate"])
        trained.append(
            (rate, flags["local_steps"], flags["seed"], "data.validation_split" in flags)
        )
        return 1 + abs(rate - 0.01)

    monkeypatch.setattr(search, "final_loss", final_loss)
    monkeypatch.setattr(search, "HERE", tmp_path)
    (tmp_path / "results.jsonl").touch()
    rate = "algorithm.learning_rate"
    for given in (f"{rate}=0.01 local_steps=7", f"{rate}=0.02", "seeds=0,1"):
        search.main(f"method=single machines=1 {given}".split())
    assert trained == [(0.01, "7", "0", True), (0.02, "7", "0", True), (0.01, "7", "1", False)]


@pytest.mark.slow
def test_asynchronous_workers_shrink_the_gradient():
    study = MODULES["convergence"].ad_psgd
    first, last = (study.mean_squared_gradient(study.Setting(4), K, seed=0) for K in (500, 4000))
    assert last < first / 2


@pytest.mark.slow
def test_both_sides_of_the_study_of_small_runs_learn():
    work = problem.Workload(4, 60, 30, rates=(1e-2,))
    with jax.numpy_rank_promotion("allow"):
        accuracies = plain.accuracy(work), with_jaxdec.accuracy(work)
    assert min(accuracies) > 0.9


def test_rates_are_tried_outward_unless_they_are_published(tmp_path, monkeypatch):
    cells = dict.fromkeys(("new", "published"), studies.Cell({}, (1, 2, 4, 8, 16, 32, 64)))
    study, lines = studies.Study(tmp_path, None, cells, seeds=(0, 1)), []
    studies.write_lines(tmp_path, [dict(cell="published", rate=1, at_edge=True)], "rates.jsonl")
    with pytest.raises(LookupError, match="new is not tuned"):
        study.outcomes()

    def train(_, added, *options):
        lines.extend({"overrides": x, "eval/loss": abs(x[RATE] - 30)} for x in added)
        studies.write_lines(tmp_path, lines)

    monkeypatch.setattr(studies.Study, "_train", train)
    monkeypatch.setattr(studies, "keep_compiled", lambda: None)
    assert [(x.settings[RATE], bool(x.edges)) for x in study.run().values()] == [(32, 0), (1, 1)]
    assert [line["overrides"][RATE] for line in lines] == [4, 8, 16, 32, 64, 32, 1]


@pytest.mark.slow
def test_bias_is_as_theory_says_at_a_small_cell():
    bias = MODULES["decentlam_bias"]
    A, b = bias.problem(0)
    topology = bias.mixing("mesh", "dmsgd")
    with jax.enable_x64(True):
        tx = bias.algorithm("dmsgd", topology, 1e-3, 0.5)
        models = bias.simulate(tx, A, b, records=1, every=4000)["last"][:, -1]
    expected = bias.theory("dmsgd", topology.matrix(0), 1e-3, 0.5, A, b)
    np.testing.assert_allclose(models, expected, rtol=0, atol=1e-8)


@pytest.mark.slow
def test_predicted_and_seen_stability_agree_at_small_cells():
    stability = MODULES["stability"]
    for beta, diverges in ((0.5, False), (0.9, True)):
        topology = stability.mixing("decentlam", "exponential", 4)
        assert stability.diverges("decentlam", topology, beta) == diverges
        radius = jaxdec.analysis.spectral_radius("decentlam", topology, beta)
        assert (radius > 1) == diverges


def test_consensus_of_small_graphs():
    topologies = MODULES["topologies"]
    distances, sent = topologies.consensus(jaxdec.topology.one_peer_exponential(8))
    assert len(distances) == 4
    assert sent == [0, 1, 2, 3]
    slow, _ = topologies.consensus(jaxdec.topology.ring(8))
    assert 50 < len(slow) < 80


@pytest.mark.slow
def test_gradients_shrink_with_the_horizon():
    gossip = jaxdec.Gossip(jaxdec.topology.ring(4))
    data = logistic.examples(4, seed=0)
    few, many = (
        logistic.mean_squared_gradient(
            jaxdec.algorithms.decentlam(gossip, 0.5 / steps**0.5), data, steps, seed=0
        )
        for steps in (100, 1600)
    )
    assert many < few / 2


def test_a_report_without_a_place_is_named(tmp_path):
    readme = tmp_path / "README.md"
    readme.write_text("a\n<!-- table x -->\nold\n<!-- /table -->\nb\n")
    studies.report(tmp_path, {"x": "new"})
    assert readme.read_text() == "a\n<!-- table x -->\nnew\n<!-- /table -->\nb\n"
    with pytest.raises(ValueError, match="no place for table y"):
        studies.report(tmp_path, {"y": "new"})


def test_every_study_is_in_the_index():
    index = (FOLDER / "README.md").read_text()
    names = [path.parent.name for path in FOLDER.glob("*/README.md")]
    assert [name for name in names if f"({name}/README.md)" not in index] == []


def test_plan_and_audit_use_the_measured_cost_in_tokens():
    study = MODULES["token_cost"]
    for nodes, layout in (4, study.FOUR), (16, study.SIXTEEN):
        costs = study.costs(study.Cell(study.BASE, layout), studies.Results(study.HERE))
        assert token_cost.interpolated_cost(nodes) == pytest.approx(costs.mean(), abs=0.005)
        for name, table in (
            (study.RULE, token_cost.SCALED),
            (study.MOMENTUM, token_cost.WITH_MOMENTUM),
        ):
            cell = study.Cell(study.MAIN, study.untuned(nodes, name))
            costs = study.costs(cell, studies.Results(study.HERE))
            assert table[nodes] == pytest.approx(costs.mean(), abs=0.005)
    short = "61,440 parameters, 1,200 steps"
    for name, table in (
        (study.UNCHANGED, token_cost.MEASURED),
        (study.RULE, token_cost.SCALED),
        (study.MOMENTUM, token_cost.WITH_MOMENTUM),
    ):
        costs = study.costs(study.Cell(short, study.untuned(64, name)), studies.Results(study.HERE))
        assert table[64] == pytest.approx(costs.mean(), abs=0.005)
    for nodes, title in (4, study.MAIN), (16, study.MAIN), (64, short):
        cell = study.Cell(study.with_delay(title), study.delayed(nodes))
        costs = study.costs(cell, studies.Results(study.SCALES[cell.scale].folder))
        assert token_cost.DELAYED[nodes] == pytest.approx(costs.mean(), abs=0.005)
    for layout, assumed in (
        (study.FOUR_INT2, token_cost.interpolated_cost(4) * token_cost.GOSSIP_IN_FEW_BITS),
        (study.SIXTEEN_INT4, token_cost.ALL_REDUCE_IN_INT4),
    ):
        costs = study.costs(study.Cell(study.BASE, layout), studies.Results(study.HERE))
        assert assumed == pytest.approx(costs.mean(), abs=0.005)


@pytest.mark.slow
def test_the_race_s_trainers_learn(monkeypatch):
    host = importlib.import_module("experiments.race.host")
    monkeypatch.setattr(host, "HOSTS", jax.device_count())
    monkeypatch.setattr(host.gpt, "TEST_ROWS", 64)
    for wire_dtype in None, "int2":
        trainer = host.Trainer(wire_dtype, steps=10, rate=0.01, b1=0.8).start(seed=0)
        [before] = trainer.test_losses([trainer.state[0]])
        for batch in trainer.batches:
            trainer.state = jax.block_until_ready(trainer.step(trainer.state, batch, phase=0))
        assert trainer.test_losses([trainer.state[0]])[0] < before - 0.5
