"""A study tunes and reports each condition by itself, by the criterion that it states."""

import csv
import dataclasses
import itertools
import json
import pathlib

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.studies import conditions, tuning, workdirs
from jaxdec.studies.outcome import RATE, SPLIT
from jaxdec.tools import sweep as sweeps
from jaxdec.trainer import arguments
from tests import ROOT
from tests.support import runs
from tests.support.outcomes import run

METHODS, RATES = ("Baseline", "Ours"), (0.01, 0.1, 1.0)


def made_up(alphas=(0.1, 10.0)):
    """Returns a study with random losses, in which every rate has been trained with every seed."""
    rng, found = np.random.default_rng(1), {name: [] for name in METHODS}
    for name, alpha, rate, seed in itertools.product(METHODS, alphas, RATES, range(4)):
        found[name].append(run(2, rng.uniform(), seed=seed, rate=rate, tunes=not seed, alpha=alpha))
    return jaxdec.Comparison(found)


def test_a_table_with_two_conditions_follows_from_the_csv(tmp_path):
    for name in ("all.csv", "table.md"):
        made_up().save(tmp_path / name)
    lines = np.genfromtxt(tmp_path / "all.csv", None, delimiter=",", names=True, encoding="utf-8")
    lines = lines[lines["step"] == 20]
    rate, loss, tunes = lines["algorithmlearning_rate"], lines["evalloss"], lines["seed"] == 0
    best, scores = np.zeros((2, 2)), np.zeros((2, 2, 3))  # [method, condition, seed]
    for (i, name), (j, alpha) in itertools.product(enumerate(METHODS), enumerate((0.1, 10))):
        own = (lines["method"] == name) & (lines["alpha"] == alpha)
        best[i, j] = rate[own & tunes][loss[own & tunes].argmin()]
        scores[i, j] = loss[own & ~tunes & (rate == best[i, j])]
        np.testing.assert_array_equal(loss[own & lines["reported"]], scores[i, j])
    assert (best[:, 0] != best[:, 1]).any()

    def cell(x, sign="", is_best=False):
        text = f"{x.mean():{sign}.2f} ± {x.std(ddof=1) / 3**0.5:.2f}".replace("-", "−")
        return f"**{text}**" if is_best else text

    winners = scores.mean(2).argmin(0)
    expected = [["alpha", "0.1", "10"], ["*test loss*", "", ""]]
    for i, name in enumerate(METHODS):
        expected.append([name, *(cell(scores[i, j], "", winners[j] == i) for j in range(2))])
    expected += [
        ["*minus first*", "", ""],
        ["Ours", *(cell(x, "+") for x in scores[1] - scores[0])],
    ]
    expected.append(["*learning rate*", "", ""])
    for name, own in zip(METHODS, best, strict=True):
        expected.append([name, *(f"{x:g}" + "†" * int(x != 0.1) for x in own)])
    text = (tmp_path / "table.md").read_text().splitlines()
    assert [line[2:-2].split(" | ") for line in text if line.startswith("| ")] == expected


@pytest.mark.parametrize(
    ("field", "is_tuned"),
    [
        *((x, True) for x in ("algorithm.momentum", "outer.momentum", "schedule.warmup_steps")),
        *((x, False) for x in ("algorithm.keep", "outer.delay", "outer.fragments", "data.alpha")),
        *((x, False) for x in ("algorithm.beta", "algorithm.nesterov", "schedule.name", "nodes")),
    ],
)
def test_only_hyperparameters_are_tuned_unless_a_field_is_named(field, is_tuned):
    tried = [run(9, x, tunes=True, **{field: x}) for x in (2, 1)]
    found = [row.best for row in tuning.rows("a", tried).values()]
    assert found == ([{field: 1}] if is_tuned else [{}, {}])
    [row] = tuning.rows("a", [dataclasses.replace(x, tune=[field]) for x in tried]).values()
    assert row.best == {field: 1}


def test_validation_runs_may_be_shorter_than_those_that_they_tune():
    tried = [run(9, x, rate=x, tunes=True, steps=5) for x in (1, 2)]
    tested = [run(9, 0, rate=x, steps=20) for x in (1, 2)]
    assert {k: x.runs for k, x in tuning.rows("a", tried + tested).items()} == {"a": tested[:1]}


def test_conditions_do_not_enter_default_labels():
    added = [("dsgd", {"data.alpha": x, "algorithm.momentum": x, RATE: x}) for x in (1, 2)]
    assert conditions.default_labels(added) == ["dsgd", "dsgd"]
    validated = [(name, x | {SPLIT: 0.1}) for name, x in added]
    assert conditions.default_labels(validated) == ["dsgd, momentum=1", "dsgd, momentum=2"]


def test_a_field_of_one_method_splits_its_row_and_the_others_are_level_lines():
    ours = [run(9, x + y, alpha=x, beta=y) for x in (1, 2) for y in (0, 0.01, 0.1, 1)]
    study = jaxdec.Comparison({"a": [run(9, x, alpha=x) for x in (1, 2)], "b": ours})
    assert [row[0] for row in study.cells().rows[1:4]] == ["a", "b, beta=0", "b, beta=0.01"]
    _, axes = study.plot("beta").axes
    level, line = (x.get_xydata().tolist() for x in axes.lines)
    assert (axes.get_title(), axes.get_xscale(), level) == ("alpha=2", "symlog", [[0, 2], [1, 2]])
    assert line == [[y, 2 + y] for y in (0, 0.01, 0.1, 1)]


@pytest.mark.parametrize(
    ("alphas", "scale"),
    [((10, 1, 0.1), "log"), ((1, 2, 3), "linear"), ((1, 2, np.inf), "linear"), ("ab", "linear")],
)
def test_final_scores_are_drawn_against_a_condition(alphas, scale):
    study = made_up(alphas)
    [axes] = study.plot("alpha").axes
    assert axes.get_xscale() == scale
    rows = [row for row in study.table if row["variant"] == "Ours"]
    bars = [[x["eval/loss"] + sign * x["eval/loss_sem"] for sign in (-1, 1)] for x in rows]
    drawn = np.array(axes.collections[1].get_segments())[..., 1]
    np.testing.assert_allclose(drawn[::-1] if scale == "log" else drawn, bars)
    with pytest.raises(ConfigError, match="x='alpa' cannot be shown; did you mean alpha"):
        study.plot("alpa")


def test_a_baseline_without_the_field_is_in_every_column():
    methods = {name: [run(9, k * x, alpha=x) for x in (1, 2)] for name, k in (("a", 1), ("b", 3))}
    study = jaxdec.Comparison({"base": [run(9, 1.5)]} | methods)
    table = study.cells()
    assert table.header == ["alpha", "1", "2"]
    assert table.rows[1] == ["base", "1.500", "1.500"]
    assert [[*map(float, x[1:])] for x in table.rows[6:7]] == [[1.5, 4.5]]
    assert sorted(table.bold) == [(1, 2), (2, 1)]
    panels = {axes.get_title(): len(axes.lines) for axes in study.plot().axes}
    assert panels == {"alpha=1": 3, "alpha=2": 3}
    last = jaxdec.Comparison(methods | {"base": [run(9, 1.5)]}).cells()
    assert last.rows[6] == ["base", "+0.500", "−0.500"]


def test_the_y_axis_takes_a_scale_and_limits():
    study = made_up()
    for x in (None, "alpha"):
        for axes in study.plot(x, yscale="log", ylim=(0.1, 3)).axes:
            assert (axes.get_yscale(), axes.get_ylim()) == ("log", (0.1, 3))
    assert study.plot(yscale="linear", ylim=(None, 3)).axes[1].get_yscale() == "linear"
    for options in ({"ylim": (2, 1)}, {"ylim": (0, 1), "yscale": "log"}, {"yscale": "logit"}):
        with pytest.raises(ConfigError, match=f"^{next(iter(options))}="):
            study.plot(**options)


def test_a_method_keeps_its_colour_in_the_panels():
    first, second = ([run(2, 1, alpha=x) for x in each] for each in ((1, 2), (2, 3)))
    panels = jaxdec.Comparison({"a": first, "b": second}).plot().axes
    assert [[x.get_color() for x in axes.lines] for axes in panels] == [
        ["C0"],
        ["C0", "C1"],
        ["C1"],
    ]


def test_latex_continues_columns_that_do_not_fit():
    narrow, wide = (made_up(range(count)).cells().as_latex() for count in (2, 8))
    assert (narrow.count(r"\toprule"), wide.count(r"\toprule")) == (1, 2)
    assert (r"alpha & 0 & 1 & 2 & 3 \\" in wide, r"alpha & 4 & 5 & 6 & 7 \\" in wide) == (
        True,
        True,
    )


def test_a_criterion_is_read_from_the_validation_data_in_its_direction():
    def best(tune_on):
        scores = {"eval/validation/loss": 1, "eval/validation/accuracy": 1, "eval/accuracy": -1}
        scores |= {"eval/f1": 1, "eval/bleu": 1}
        tried = [run(9, 9, rate=x, summary={k: x * y for k, y in scores.items()}) for x in (1, 2)]
        tried = [dataclasses.replace(x, tune_on=tune_on, logged=["eval/f1"]) for x in tried]
        return tuning.rows("a", tried)["a"].best[RATE]

    assert [best(x) for x in (None, "eval/accuracy", "max:eval/f1", "min:eval/f1")] == [1, 2, 2, 1]
    with pytest.raises(ConfigError, match="use 'min:eval/f1' or 'max:eval/f1'"):
        best("eval/f1")
    with pytest.raises(ConfigError, match="names no metric of the validation runs"):
        best("max:eval/bleu")


@pytest.mark.parametrize(
    ("fields", "shared", "nodes_decide"),
    [
        ({}, None, True),
        ({}, "eval/loss", False),
        ({}, "eval/validation/loss", False),
        ({"algorithm.name": "allreduce"}, None, False),
        ({"topology.mean_every": 4}, None, False),
        ({"topology.name": "complete", "local_steps": 2, "outer.name": "fedavg"}, None, False),
        ({"topology.name": "complete", "algorithm.name": "shares_the_body"}, None, True),
    ],
)
def test_personal_models_decide_on_their_own_data(fields, shared, nodes_decide):
    config, tried = jaxdec.default_config(), []
    config.update_from_flattened_dict(fields)
    for rate in (1, 2):
        scores = {"eval/validation/loss": rate, "eval/validation/loss_node_mean": -rate}
        scores |= {f"{x}_worst_tenth": 0 for x in {"eval/loss", "eval/validation/loss"} - {shared}}
        tried.append(dataclasses.replace(run(9, 9, rate=rate, summary=scores), config=config))
    assert tuning.rows("a", tried)["a"].best == {RATE: 2 if nodes_decide else 1}


def test_compare_tunes_each_condition_and_its_csv_has_each_nodes_score(tmp_path):
    def own(curvature):
        data = jaxdec.each_node(lambda i: (np.full(4, curvature, "f"), np.full(4, 1.0 + i, "f")))
        return dict(train=data, validation=data, test=data)

    def log(progress):
        progress.log({"eval/score": -progress.metrics["eval/validation/loss_node_mean"]})

    with pytest.warns(UserWarning, match="edge of the grid"):
        study = jaxdec.compare(
            np.zeros((), "f"),
            lambda w, x: (x[0] * (w - x[1]) ** 2).mean() / 2,
            variants={"local": dict(topology="isolated")},
            conditions={"flat": {}, "steep": own(10)},
            **own(1),
            **dict(optimizer=optax.sgd, learning_rates=[0.05, 0.5], tune_on="max:eval/score"),
            **dict(callbacks=[log], seeds=1, nodes=2, steps=3, batch_size=4, lift="simulate"),
            workdir=tmp_path / "w",
        )
    found = [(row["variant"], row["condition"], row["learning_rate"]) for row in study.table]
    assert found == [("local", "flat", 0.5), ("local", "steep", 0.05)]
    assert list(study.results) == ["local, flat", "local, steep"]
    assert str(jaxdec.Comparison(workdirs.read([tmp_path / "w"]))) == str(study)
    study.save(tmp_path / "all.csv")
    lines = csv.DictReader((tmp_path / "all.csv").read_text().splitlines())
    last = [line for line in lines if line["reported"] == "True"][-1]
    scores = [float(last[f"eval/loss_nodes[{i}]"]) for i in range(2)]
    np.testing.assert_allclose(scores, 5 * (np.array([1, 2]) * 0.5**3) ** 2, 1e-5)


CONFIG = """
import numpy as np

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=4, steps=2, batch_size=8, OWN)
    config.data.partition, config.data.alpha = "dirichlet", 1.0
    return config


def sweep(add):
"""


def write(*lines, own=""):
    pathlib.Path("mine.py").write_text("\n    ".join([CONFIG.replace("OWN", own), *lines]))


@pytest.fixture
def submit(tmp_path, monkeypatch):
    """Returns a function that lists a sweep's jobs, which trains nothing."""
    monkeypatch.chdir(tmp_path)
    return lambda: runs.call("sweep", "--config=mine.py", "--workdir=w", "--print=slurm")


@pytest.mark.parametrize(("tune", "jobs"), [((), 4), (("data.alpha",), 2)])
def test_a_sweep_trains_every_heterogeneity_unless_it_is_tuned(tune, jobs, submit):
    write(
        "for alpha, seed in zip(np.float32([0.5, 10]), np.arange(2)):",
        f"    add(**{{'data.alpha': alpha, {SPLIT!r}: 0.1}}, tune={tune})",
        "    add(**{'data.alpha': alpha}, seed=seed)",
    )
    done = submit()
    assert (done.returncode, len(done.stdout.splitlines())) == (0, jobs), done.stderr
    entries = json.loads(pathlib.Path("w/comparison.json").read_text())["runs"]
    assert [tuple(entry.get("tune", ())) for entry in entries] == [tune] * 4


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("add(tune='nodes')", "tune='nodes' must be a tuple of fields"),
        ("add(tune=('seed',))", "names seed, which"),
        ("add(tune=('node',), nodes=2), add()", "did you mean nodes?"),
        ("add(tune=('nodes',), nodes=2), add()", "needs validation data"),
        ("add(tune_on='eval/f1')", "should fall or rise"),
        ("add(tune_on='eval/loss'), add(tune_on='eval/accuracy', seed=1)", "use one of them"),
    ],
)
def test_a_sweep_refuses_a_tuning_that_it_cannot_do(line, message, submit):
    write(line)
    done = submit()
    assert (done.returncode, done.stdout, message in done.stderr) == (2, "", True), done.stderr


@pytest.mark.usefixtures("submit")
def test_add_sets_a_configs_own_field_named_tune():
    write("add(tune=np.int64(3), **{'model.hidden': (np.int32(8),)})", own="tune=1")
    [(overrides, config)] = sweeps.read("mine.py")
    assert (config.tune, json.dumps(overrides["model.hidden"])) == (3, "[8]")


TASK = """
import numpy as np

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=1, batch_size=4, algorithm={"name": "dsgd"})
    return config


def log(progress):
    progress.log({"eval/size": abs(float(progress.model))})


def task(config):
    x, loss = np.ones(4, "f"), lambda w, x: ((w - x) ** 2).mean() / 2
    return jaxdec.Task(np.zeros((), "f"), loss, x, test=x, validation=x / 2, callbacks=log)


def sweep(add):
    for rate in (0.25, 0.5, 1.0):
        add(label="loss", **{"algorithm.learning_rate": rate})
        add(label="size", tune_on="min:eval/size", **{"algorithm.learning_rate": rate})
"""


@pytest.mark.slow
def test_a_tasks_validation_data_and_callbacks_choose_instead_of_its_test_data(tmp_path):
    (tmp_path / "mine.py").write_text(TASK)
    done = runs.call("sweep", f"--config={tmp_path}/mine.py", f"--workdir={tmp_path}/w")
    assert done.returncode == 0, done.stderr
    table = jaxdec.Comparison(workdirs.read([tmp_path / "w"])).table
    assert [(x["learning_rate"], x["eval/loss"]) for x in table] == [(0.5, 0.125), (0.25, 0.28125)]


def test_a_split_holds_out_the_end_of_each_nodes_own_data():
    def build(load):
        fields = dict(train=jaxdec.each_node(load), test=np.ones(4, "f"), nodes=3, batch_size=3)
        fields |= dict(data={"validation_split": 0.25}, lift="simulate", topology="ring")
        return arguments.parse(np.ones((), "f"), lambda w, x: (w * x).mean(), **fields).build()

    built = build(lambda node: np.arange((4, 8, 2)[node], dtype="f"))
    scores = built.evaluator.create()(*built.program.initial_model())
    np.testing.assert_array_equal(scores["eval/loss_nodes"], [3, 6.5, np.nan])
    assert built.program.count_examples() == [3, 6, 2]
    with pytest.raises(ConfigError, match="cannot divide train, which is an iterator"):
        build(lambda node: itertools.repeat(np.ones(1, "f")))


def test_the_remedy_for_a_row_stochastic_graph_works():
    def build(topology):
        fields = dict(train=np.ones(4, "f"), optimizer=optax.sgd(0.1), topology=topology)
        return arguments.parse(np.ones((), "f"), lambda w, x: w, batch_size=4, **fields).build()

    links = np.eye(4) + np.roll(np.eye(4), 1, 0) + np.eye(4, k=-2)
    W = links / links.sum(1, keepdims=True)
    with pytest.raises(ConfigError, match=r"topology\.column_stochastic\(W / W\.sum\(0\)\)"):
        build(W)
    assert build(jaxdec.topology.column_stochastic(W / W.sum(0))).settings.chooses_push_sum


@pytest.mark.slow
def test_the_worked_study_runs(tmp_path):
    config = ROOT / "experiments" / "byzantine" / "config.py"
    flags = "--config.steps=40", "--config.algorithm.name=median"
    flags += ("--config.algorithm.learning_rate=0.1",)
    done = runs.call("train", f"--config={config}", f"--workdir={tmp_path}", *flags)
    assert done.returncode == 0, done.stderr
    summary = json.loads((tmp_path / "summary.json").read_text())
    honest = np.delete(summary["eval/accuracy_nodes"], [0, 10])
    assert summary["eval/accuracy_node_mean"] == pytest.approx(honest.mean())
    assert honest.mean() > 0.5
