"""Each row of a sweep equals that run of `jaxdec train`, and only missing runs are trained."""

import contextlib
import itertools
import json
import os
import pathlib
import re
import shlex
import shutil
import signal
import sys
from unittest import mock

import hypothesis
import jax
import numpy as np
import pytest
from hypothesis import strategies as st

import jaxdec
from jaxdec.config.settings import resolve
from jaxdec.errors import ConfigError
from jaxdec.loop import idle_devices, lockstep
from jaxdec.studies import rows, sweep_record, sweep_runs, workdirs
from jaxdec.tools import sweep as sweeps
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import lease
from jaxdec.workdir.lock import locked
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.usefixtures("in_folder")

CONFIG = """
from configs import quickstart


def get_config():
    config = quickstart.get_config()
    config.nodes, config.steps = 4, 12
    config.log_every = config.eval_every = 12
    config.schedule.warmup_steps = 2
    config.model.hidden = (16,)
    config.lift = "simulate"
    return config


def sweep(add):
    for seed in (0, 1):
        for rate in (1e-3, 1e-2):
            add(**{"seed": seed, "algorithm.learning_rate": rate})
    add(**{"topology.name": "ring"})
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "config.py").write_text(CONFIG)
    return str(tmp_path / "config.py")


# Its data depend on the seed. With `config.leak`, so does the loss.
TASK = """
import numpy as np

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=4, steps=6, batch_size=8, log_every=3, eval_every=3, leak=0.0)
    config.algorithm.name, config.algorithm.learning_rate = "dsgd", 0.1
    config.topology.name = "ring"
    return config


def task(config):
    rng = np.random.default_rng(config.seed)
    train, test = np.split(rng.normal(config.seed, size=(48, 2)).astype("f"), [32])
    shift = config.leak * (config.seed + config.algorithm.learning_rate)
    loss = lambda w, x: ((w[None] - x - shift) ** 2).mean()
    return jaxdec.Task(np.zeros(2, "f"), loss, train, test)


def sweep(add):
    for overrides in ADDED:
        add(**overrides)
"""
RATE = "algorithm.learning_rate"


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    """Works in an empty folder, and on one device unless a test chooses otherwise."""
    monkeypatch.chdir(tmp_path)
    with jax.default_device(jax.devices()[0]):
        yield


@pytest.fixture
def steps(monkeypatch, single_steps):
    """Gets the device and the number of runs of each step."""
    taken, step = [], lockstep.Lockstep.advance

    def watched(group):
        is_due = step(group)
        if group.scope is not contextlib.nullcontext:
            taken.append((*group.stepper.state(0).step.devices(), len(group.reporters)))
        return is_due

    monkeypatch.setattr(lockstep.Lockstep, "advance", watched)
    return taken


def read(added, source=TASK):
    pathlib.Path("mine.py").write_text(source.replace("ADDED", repr(added)))
    return sweeps.read("mine.py")


def outdated(folder="w"):
    return [row.get("outdated") for row in rows.read(pathlib.Path(folder)).values()]


def assert_same(row, expected, rtol=1e-5):
    names = [x for x in expected if x.startswith(("eval/", "consensus", "bytes_sent_per_node"))]
    assert "eval/loss" in names
    for name in set(names) - {"bytes_sent_per_node_per_step"}:
        np.testing.assert_allclose(row[name], expected[name], rtol, 1e-6, err_msg=name)


def assert_rows_are_those_of_train(added, folder, source=TASK):
    lines = sweeps.sweep(read(added, source), folder / "sweep")
    for i, (line, (_, config)) in enumerate(zip(lines, read(added, source), strict=True)):
        assert_same(line, train_and_evaluate(config, folder / str(i)))
        curves = runs.records(folder / "sweep" / line["workdir"]), runs.records(folder / str(i))
        ours, theirs = ([x["train/loss"] for x in each if "train/loss" in x] for each in curves)
        np.testing.assert_allclose([*ours, line["train/loss"]], [*theirs, theirs[-1]], 1e-5)


FIELDS = {
    "nodes": [2, 8],
    "steps": [4, 7],
    "batch_size": [16],
    "accumulate": [2],
    "lift": ["simulate", "mesh"],
    "vmapped": [False],
    "wire_dtype": ["int8"],
    "participation": [0.5],
    "weight_nodes": ["examples"],
    "topology.name": ["complete", "one_peer_exponential"],
    "topology.lazy": [True],
    "topology.drop_probability": [0.3],
    "algorithm.name": ["allreduce", "decentlam", "accumulated_adamw"],
    "algorithm.clip_norm": [0.5],
    "algorithm.weight_decay": [0.1],
    "schedule.name": ["cosine", "linear"],
    "schedule.warmup_steps": [2],
    "local_steps": [2],
    "eval_examples": [5],
    "eval_batch": [3],
    "log_every": [1, 4],
    "leak": [1.0],
}
BATCHED = {"seed": [0, 1, 2, 3], RATE: [0.05, 0.2]}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:an all-reduce ignores", "ignore:all seeds of")
@hypothesis.seed(0)
@hypothesis.settings(
    max_examples=3,
    deadline=None,
    database=None,
    phases=[hypothesis.Phase.generate],
    suppress_health_check=list(hypothesis.HealthCheck),
)
@hypothesis.given(st.randoms(use_true_random=True))  # A few minimal examples would be too alike.
def test_each_row_of_any_sweep_is_that_of_train(tmp_path_factory, rng):
    def draw(fields, count):
        return {name: rng.choice(fields[name]) for name in rng.sample(list(fields), count)}

    shared = draw(FIELDS, 4)
    added = [shared | draw(BATCHED, 2), shared | draw(BATCHED, 2), shared | draw(FIELDS, 2)]
    hypothesis.note(repr(added))
    try:
        read(added)
    except ConfigError:
        hypothesis.reject()
    assert_rows_are_those_of_train(added, tmp_path_factory.mktemp("drawn"))


@pytest.mark.slow
def test_absent_nodes_send_what_they_send_on_the_mesh_of_train(tmp_path):
    assert_rows_are_those_of_train(
        [{"participation": 0.5}, {"topology.drop_probability": 0.3}], tmp_path
    )


@pytest.mark.slow
@pytest.mark.parametrize(("leak", "together"), [(0.0, 2), (1.0, 1)])
def test_runs_have_their_own_data_and_are_batched_if_their_loss_is_the_same(
    leak, together, steps, tmp_path
):
    added = [{"leak": leak}, {"leak": leak, "seed": 1, RATE: 0.2}]
    assert_rows_are_those_of_train(added, tmp_path)
    assert {count for _, count in steps} == {together}
    # Finished runs share no memo, so this checks each run's fingerprint against its own task.
    sweeps.sweep(read(added), tmp_path / "sweep")


@pytest.mark.slow
def test_an_algorithm_may_read_its_learning_rate_in_python(tmp_path):
    source = TASK.replace('= "dsgd"', '= "eager"') + (
        "def eager(gossip, learning_rate):\n"
        "    import jax\n"
        "    with jax.ensure_compile_time_eval():\n"
        "        return jaxdec.algorithms.dsgd(gossip, float(learning_rate(0)))\n"
        "jaxdec.algorithms.register('eager', eager)\n"
    )
    assert_rows_are_those_of_train([{}, {RATE: 0.2}], tmp_path, source)


@pytest.mark.slow
def test_runs_restore_and_use_their_engine(tmp_path):
    train_and_evaluate(read([{}])[0][1], "trained")
    added = [{"restore": "trained", "steps": 8, RATE: rate} for rate in (0.01, 0.02)]
    assert_rows_are_those_of_train(added, tmp_path)
    (line,) = sweeps.sweep(read([{"engine": "async"}]), "sweep")
    assert any("staleness" in name for name in runs.summary(tmp_path / "sweep" / line["workdir"]))
    with pytest.raises(ConfigError, match="engine='host' needs a process for each node"):
        sweeps.sweep(read([{"engine": "host"}]), "sweep")


@pytest.mark.slow
@pytest.mark.usefixtures("interruptible")
def test_four_devices_resume_and_give_the_rows_of_one(steps, monkeypatch):
    added = [{"seed": seed} for seed in range(5)]
    expected = sweeps.sweep(read(added), "one")
    assert steps == [(jax.devices()[0], 5)] * 6
    steps.clear()
    count, step = itertools.count(1), lockstep.Lockstep.advance

    def interrupted(*arguments):
        if next(count) == 4 + 2:
            os.kill(os.getpid(), signal.SIGINT)
        return step(*arguments)

    monkeypatch.setattr(lockstep.Lockstep, "advance", interrupted)
    monkeypatch.setattr(jax, "local_devices", lambda *_, **__: jax.devices()[:4])
    with jax.default_device(None):
        with pytest.raises(KeyboardInterrupt, match="saved step 2"):
            sweeps.sweep(read(added), "four")
        lines = sweeps.sweep(read(added), "four")
    assert steps == list(zip(jax.devices(), (2, 1, 1, 1), strict=False)) * 6
    for pair in zip(lines, expected, strict=True):
        assert_same(*pair)


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        ({"nodes": 16}, "lift='mesh'"),
        ({"nodes": 30, "topology": {"name": "ring"}}, "nodes=32 and lift='mesh'"),
        ({"nodes": 4, "lift": "simulate"}, "nodes=8 and lift='mesh'"),
        ({"nodes": 8, "mesh": {"data": 2}}, "nodes=4"),
        ({"nodes": 8, "mesh": {"data": 3}}, "nodes=8 and mesh.data=1 and mesh.model=1"),
        ({"nodes": 8}, None),
        ({"nodes": 16, "engine": "async"}, None),
    ],
)
def test_a_simulated_run_names_the_nodes_that_would_use_all_devices(fields, remedy):
    [(_, config)] = read([{}])
    config.update(fields)
    note = idle_devices.note(resolve(config))
    assert (note and note.partition("to use them all, set ")[2]) == remedy


@pytest.mark.slow
def test_only_what_is_missing_is_trained(steps):
    added = [{"seed": 0}, {"seed": 1}]
    first = sweeps.sweep(read(added), "w")
    pathlib.Path("w/results.jsonl").write_text(json.dumps(first[0])[:50])
    shutil.rmtree(pathlib.Path("w", first[1]["workdir"]))
    steps.clear()
    for pair in zip(sweeps.sweep(read(added), "w"), first, strict=True):
        assert_same(*pair)
    assert [count for _, count in steps] == [1] * 6


METHODS = """
import jaxdec
from jaxdec import algorithms, topology
def mine(gossip, learning_rate, scale=SCALE):
    return algorithms.dsgd(gossip, lambda step: scale * learning_rate(step))
algorithms.register("mine", mine)
topology.register("circle", lambda n, lazier=False: topology.ring(n))
"""


@pytest.fixture
def own_module(tmp_path, monkeypatch):
    """Returns a function that writes parts.py, so that the next config imports it anew."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(text):
        (tmp_path / "parts.py").write_text(text)
        sys.modules.pop("parts", None)

    yield write
    sys.modules.pop("parts", None)


@pytest.mark.slow
@pytest.mark.weekly("in the config")
@pytest.mark.parametrize("place", ["imported", "in the config"])
def test_an_edit_retrains_only_the_runs_of_that_method(place, own_module, steps):
    def sweep(scale, *flags):
        own_module(code := METHODS.replace("SCALE", scale))
        added = [{}, {"algorithm.name": "mine", "topology.name": "circle"}]
        read(added, ("import parts" if place == "imported" else code) + TASK)
        steps.clear()
        assert runs.call("sweep", "--config=mine.py", "--workdir=w", *flags).returncode == 0
        table = jaxdec.Comparison(workdirs.read([pathlib.Path("w")])).table
        return len(steps) // 6, [row["eval/loss"] for row in table]

    (_, (baseline, half)), edited = sweep("0.5"), sweep("1")
    assert edited == (1, [baseline, pytest.approx(baseline)])
    assert outdated() == [None, "the latest command did not list this run", None]
    assert sweep("(0.5)") == (0, [baseline, half])
    flags = "--config.algorithm.scale=1", "--config.topology.lazier"
    assert sweep("0.5", *flags) == edited
    assert not list(pathlib.Path("w").glob("runs/*/plots"))
    folder = str(max(pathlib.Path("w/runs").iterdir(), key=lambda x: len(x.name)))
    with mock.patch.dict(jaxdec.topology.NAMES), mock.patch.dict(jaxdec.algorithms.NAMES):
        del jaxdec.topology.NAMES["circle"], jaxdec.algorithms.NAMES["mine"]
        with runs.drawing():
            assert runs.call("compare", folder, "--x=seconds", "--link=1Gbit/s").returncode == 0
    assert os.path.exists(f"{folder}/plots/loss.png")


@pytest.mark.slow
@pytest.mark.weekly("in the config")
@pytest.mark.parametrize("place", ["imported", "in the config"])
def test_compare_marks_an_edited_method_without_executing_it(place, own_module, monkeypatch):
    edited = pathlib.Path("parts.py" if place == "imported" else "mine.py").absolute()
    folder = pathlib.Path("w").absolute()

    def labels(warning=None):
        with pytest.warns(UserWarning, match=warning) if warning else contextlib.nullcontext():
            return list(workdirs.read([folder]))

    def sweep():
        assert runs.call("sweep", "--config=mine.py", "--workdir=w").returncode == 0

    own_module(code := METHODS.replace("SCALE", "0.5"))
    added = [{"label": "old"}, {"label": "new", "algorithm.name": "mine"}]
    read(added, ("import parts" if place == "imported" else code) + TASK)
    sweep()
    before = edited.read_text()
    edited.write_text(before + "# A comment.")
    assert labels() == ["old", "new"]
    edited.write_text(before.replace("scale=0.5):", "scale=0.5):\n    'A docstring.'"))
    assert labels() == ["old", "new"]
    edited.write_text(before.replace("scale=0.5", "scale=1"))
    with monkeypatch.context() as elsewhere:
        elsewhere.chdir(folder)
        elsewhere.setattr(sys, "path", [x for x in sys.path if x != str(folder.parent)])
        elsewhere.delitem(sys.modules, "parts", raising=False)
        warning = f"{edited.name} has changed since the sweep in .* ran, so new may be outdated"
        assert labels(warning) == ["old", "new (outdated)"]
        for text in ("open('executed', 'w')", "def half("):
            edited.write_text(before + text)
            assert labels("new may be outdated")[1] == "new (outdated)"
        assert not os.path.exists("executed")
    edited.unlink()
    assert labels() == ["old", "new"]
    edited.write_text(before + "def unused(): pass")
    assert labels("so it may list other runs now") == ["old", "new"]
    sweep()
    assert labels() == ["old", "new"]


def test_an_argument_is_a_field_only_for_its_function(own_module):
    own_module(METHODS.replace("SCALE", "1"))
    added = [{"algorithm.scale": 2, "algorithm.name": "mine"}]
    assert read(added, "import parts" + TASK)[0][1].algorithm.scale == 2
    with pytest.raises(ConfigError, match=r"^config.algorithm.scale=2 is no argument of dsgd"):
        read([{"algorithm.scale": 2}], "import parts" + TASK)
    read([{}], "import parts" + TASK)
    with pytest.raises(ConfigError, match="scale=2 applies to no run"):
        sweeps.read("mine.py", {"algorithm.scale": "2"})


@pytest.mark.slow
def test_changed_code_that_no_import_statement_reveals_is_noticed(own_module):
    source = TASK.replace("import jaxdec", "import jaxdec\nparts = __import__('parts')")
    source = source.replace("[32]", "[parts.N - 16]")
    source = source.replace("train, test)", "train, test, parts.scores)")

    def sweep(size, score, **overrides):
        own_module(f"N = {size}\ndef scores(w): return dict(a={score})\n")
        return sweeps.sweep(read([overrides], source), "w")[0]["eval/a"]

    assert sweep(48, 1) == sweep("48  # a comment", 1) == 1
    own_module("N = 48")
    with pytest.warns(UserWarning, match="parts.py has changed since the sweep in w ran"):
        assert list(workdirs.read([pathlib.Path("w")])) == ["dsgd (outdated)"]
    with pytest.warns(UserWarning, match="the code of parts has changed since 1 of the runs"):
        assert sweep(48, 2) == 2
    assert outdated() == ["the code of parts has changed"]
    with pytest.warns(UserWarning, match="1 runs of w count as unfinished"):
        assert runs.call("compare", "w").returncode == 2
    with pytest.raises(ConfigError, match="holds another experiment; changed: train"):
        sweep(30, 1)
    assert outdated() == ["the latest command has not confirmed this run"]
    assert sweep(50, 3, check_workdir=False) == 2
    assert outdated() == [None]


def test_an_old_sweep_opens_and_warns_of_rows_that_may_be_wrong():
    shutil.copytree(ROOT / "tests/workdirs/sweep_0_3", ".", dirs_exist_ok=True)
    with pytest.warns(UserWarning, match="may be wrong"):
        assert "test loss" in runs.call("compare", "sweep").stdout
    with pytest.warns(UserWarning, match="may be wrong"):
        done = runs.call("compare", "sweep", "--x=seconds", "--link=1Gbit/s")
    assert [line.split()[-1] for line in done.stdout.splitlines()[2:-1]] == ["2", "1", "1"]
    assert "needs the workdir of 'dsgd'" in done.stderr
    assert len(jobs("--workdir=sweep")) == len(sweeps.read("mine.py"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sweep_with_runs", "sweep_0_8"])
def test_an_old_sweep_is_compared_and_gets_jobs_in_other_workdirs(name):
    shutil.copytree(ROOT / "tests/workdirs" / name, ".", dirs_exist_ok=True)
    before, old = runs.contents(pathlib.Path("sweep/runs")), os.listdir("sweep/runs")
    assert "test loss" in runs.call("compare", "sweep").stdout
    printed = jobs("--workdir=sweep")
    assert len(printed) == 2
    assert not any(f"runs/{x}" in job for job in printed for x in old)
    assert before.items() < runs.contents(pathlib.Path("sweep/runs")).items()


@pytest.mark.slow
def test_jobs_are_the_same_runs(path, tmp_path):
    added = sweeps.read(path)[3:]
    for _, config in added:  # As in several recipes, this reference holds a lambda.
        config.algorithm.learning_rate = config.get_ref("batch_size").to_float() * 1e-5
    together = sweeps.sweep(added, tmp_path / "one")
    apart = sweeps.sweep(added, tmp_path / "two", jobs=2)
    for ours, theirs in zip(together, apart, strict=True):
        assert ours["key"] == theirs["key"]
        np.testing.assert_allclose(ours["eval/loss_nodes"], theirs["eval/loss_nodes"], rtol=1e-5)
    assert len((tmp_path / "two" / "results.jsonl").read_text().splitlines()) == 2


def _die(*_):
    os.abort()


@pytest.mark.slow
def test_a_job_that_dies_is_named(path, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(sweep_runs, "_job", _die)
    assert sweeps.main([f"--config={path}", f"--workdir={tmp_path}", "--jobs=2"]) == 1
    assert "error: one of --jobs=2 died" in capsys.readouterr().err


@pytest.mark.slow
def test_the_commands_print_tables_with_a_run_that_diverged(plots):
    read([{"seed": 0}, {"seed": 1}, {RATE: 1e30, "steps": 9}])
    done = runs.call("sweep", "--config=mine.py", "--workdir=w", "--config.steps=4")
    assert (done.returncode, done.stderr) == (0, "")
    first, second, wild = rows.read(pathlib.Path("w")).values()
    assert (first["steps"], wild["overrides"]) == (4, {RATE: 1e30, "steps": 4})
    assert np.isnan(wild["eval/loss"])
    table = runs.call("compare", "w").stdout.splitlines()[:-1]
    assert done.stdout.splitlines()[-4:] == table
    mean = (first["eval/loss"] + second["eval/loss"]) / 2
    name, rate, loss, *_ = table[2].split()
    assert (name, rate, float(loss)) == ("dsgd", "0.1†", pytest.approx(mean, 0.05))
    assert os.listdir("w/plots") == ["comparison.png"]
    flags = "--config=mine.py", f"--workdir=w/{first['workdir']}", "--config.steps=4"
    assert "already finished" in runs.call("train", *flags).stdout


def test_flags_are_read_as_train_reads_them(path):
    given = {"topology": "ring", "model.hidden": "(4, 4)", "vmapped": "true", "wire_dtype": "None"}
    given |= {"local_steps": "auto", "steps": "32", RATE: "1"}
    overrides, config = sweeps.read(path, given)[0]
    assert list(overrides.values()) == [0, 1.0, "ring", (4, 4), True, None, "auto", 32]
    assert config.model.hidden == (4, 4)
    for field, text in {"stepss": "1", "seed": "None", "steps.x": "1", "vmapped": "x"}.items():
        with pytest.raises(ConfigError, match=f"no field {field}|--config.{field}={text}: "):
            sweeps.read(path, {field: text})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (("def sweep", "def swept"), "has no sweep"),
        (("topology.name", "topology.nam"), "sweep adds .*nam"),
        (('"ring"', '"rnig"'), "did you mean ring"),
        (("add(**", 'add("small", **'), "takes 0 positional arguments but 1"),
    ],
    ids=str,
)
def test_bad_sweeps_are_named_before_any_run(change, message, path, tmp_path):
    (tmp_path / "config.py").write_text(CONFIG.replace(*change))
    with pytest.raises(ConfigError, match=message):
        sweeps.read(path)


def test_a_config_that_is_not_there(tmp_path, capsys):
    assert sweeps.main(["--config=none.py", f"--workdir={tmp_path / 'sweep'}"]) == 2
    assert capsys.readouterr().err == "error: --config=none.py does not exist; check the path\n"
    assert not (tmp_path / "sweep").exists()


def test_a_variant_of_the_config_is_in_its_runs_name(path, tmp_path):
    text = CONFIG.replace("get_config():", "get_config(width='16'):")
    text = text.replace("(16,)", "(int(width),)").replace("add(**", 'add("32", **')
    (tmp_path / "config.py").write_text(text)
    overrides, config = sweeps.read(path)[0]
    assert overrides == {"width": "32", "seed": 0, "algorithm.learning_rate": 1e-3}
    assert config.model.hidden == (32,)
    (tmp_path / "config.py").write_text(text.replace('"32"', '"wide"'))
    with pytest.raises(ConfigError, match=r"config.py failed: .*invalid literal.*line"):
        sweeps.read(path)


def test_a_variant_selects_its_runs_which_keep_their_keys():
    source = TASK.replace("get_config():", "get_config(size='4'):").replace("=6", "=int(size)")
    every = read([{"seed": 1}], source + "    add('5'), add('7')\n")
    selected = sweeps.read("mine.py:7")
    assert [(config.steps, config.seed) for _, config in selected] == [(7, 1), (7, 0)]
    assert sweep_record.key(selected[1][1]) == sweep_record.key(every[2][1])
    with pytest.raises(ConfigError, match=r":vgg selects no run .* :resnet20, :vgg16"):
        sweeps.read("cifar10:vgg")


def test_two_processes_cannot_share_a_sweep(tmp_path, monkeypatch):
    read([{}])
    with locked(tmp_path / "w"):
        # The other job's patience has ended, and the lease has just been renewed.
        monkeypatch.setattr(lease, "EXPIRY_SECONDS", 1e-9)
        monkeypatch.setattr("jaxdec.workdir.lock._seconds_unchanged", lambda *_: 0)
        done = runs.call("sweep", "--config=mine.py", "--workdir=w")
        assert (done.returncode, "is in use" in done.stderr) == (75, True)
    assert os.listdir("w") == ["lock"]


@pytest.mark.slow
def test_each_task_of_a_job_can_have_its_own_sweep(tmp_path, monkeypatch):
    (alone,) = sweeps.sweep(read([{}]), "alone")
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    monkeypatch.setenv("SLURM_PROCID", "1")
    done = runs.call("sweep", "--config=mine.py", "--workdir=1")
    assert (done.returncode, "JAXDEC_PROCESSES=1" in done.stderr) == (2, True)
    monkeypatch.setenv("JAXDEC_PROCESSES", "1")
    with locked(tmp_path / "0"):
        assert runs.call("sweep", "--config=mine.py", "--workdir=1").returncode == 0
    assert [x["eval/loss"] for x in rows.read(tmp_path / "1").values()] == [alone["eval/loss"]]


PRINT = "sweep", "--config=mine.py", "--workdir=w", "--print=slurm"


def jobs(*flags):
    """Returns the job file of each printed command."""
    done = runs.call(*PRINT, *flags)
    assert done.returncode == 0, done.stderr
    commands = map(shlex.split, done.stdout.splitlines())
    return [runs.call(*words[1 : words.index("|")]).stdout for words in commands]


def run_job(text):
    [line] = (line for line in text.splitlines() if line.startswith("set -- "))
    return runs.call(*shlex.split(line)[2:-1])


@pytest.mark.slow
def test_jobs_are_printed_until_their_runs_have_finished_or_diverged():
    source = TASK.replace("leak=0.0", "leak=0.0, note='', sizes=(1,)") + "print('no command')\n"
    odd = {"note": "it's $x; y", "sizes": [2, 3], "wire_dtype": None, "topology.lazy": True}
    added = read([odd, odd, {RATE: 1e30}, {"local_steps": "auto", "steps": 32}], source)
    first, wild, last = jobs()
    assert [run_job(job).returncode for job in (first, wild)] == [0, 1]
    assert jobs() == [last]
    assert run_job(last).returncode == 0
    assert jobs() == []
    gathered = list(rows.read(pathlib.Path("w")).values())
    assert ["diverged" in row for row in gathered] == [False, True, False]
    assert_same(gathered[0], sweeps.sweep(added[:1], "here")[0])
    assert sweeps.sweep(added[:1], "w") == gathered[:1]

    shutil.rmtree(pathlib.Path("w", gathered[0]["workdir"]))
    assert jobs() == [first]
    run_job(first.replace("--workdir=w/", "--config.seed=1 --workdir=w/"))
    assert "holds another run, with seed: 1 vs. 0" in runs.call(*PRINT).stderr


@pytest.fixture
def package(tmp_path, monkeypatch):
    """Returns a function that writes the module lab.methods.parts, in a folder without __init__."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def forget():
        for name in ("lab", "lab.methods", "lab.methods.parts"):
            sys.modules.pop(name, None)

    def write(text):
        (folder := tmp_path / "lab" / "methods").mkdir(parents=True, exist_ok=True)
        (folder / "__init__.py").write_text("from . import parts")
        (folder / "parts.py").write_text(text)
        forget()

    yield write
    forget()


# Its result is the mean of data.txt, times the factors of a module and of a class in the config.
SUBMITTED = """
import pathlib
import numpy as np
import jaxdec
from lab.methods import parts

class Target:
    factor = 2.0

def get_config(variant):
    config = jaxdec.default_config()
    config.update(nodes=2, steps=2, batch_size=2, checkpoint_every=1, target=Target)
    config.algorithm.name, config.algorithm.learning_rate = "dsgd", float(variant)
    return config

def task(config):
    x = np.loadtxt(pathlib.Path(parts.__file__).parents[2] / "data.txt", "f")
    x = x * parts.FACTOR * config.target.factor
    return jaxdec.Task(np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), train=x)

def sweep(add):
    add("0.5", label="Ours")
"""


@pytest.mark.slow
def test_a_job_trains_the_code_that_was_submitted(package):
    def submit(factor, source=SUBMITTED):
        package(f"FACTOR = {factor}")
        pathlib.Path("mine.py").write_text(source)
        return jobs()

    def trained(job):
        package("raise ValueError")
        shutil.rmtree("lab")  # As on another branch.
        pathlib.Path("mine.py").unlink(missing_ok=True)
        done = run_job(job)
        assert done.returncode == 0, done.stderr
        folder = pathlib.Path(re.search(r"--workdir=(w/\S+)", job)[1])
        return folder, float(*jax.tree.leaves(jaxdec.load_arrays(folder).params))

    pathlib.Path("data.txt").write_text("1\n" * 4)
    [first], [second] = submit(3), submit(3, SUBMITTED.replace("2.0", "5.0"))
    folder, result = trained(first)
    assert (result, trained(second)[1]) == (6, 15)
    (folder / "summary.json").unlink()  # The job is requeued.
    shutil.rmtree(folder / "checkpoints" / "2")
    assert trained(first)[1] == 6
    assert submit("3  # A comment.") == []
    assert len(submit(3, SUBMITTED.replace("2.0", "7.0"))) == len(submit(4)) == 1


def test_only_its_owner_can_read_a_copy_of_the_code():
    read([{}])
    jobs("--workdir=w")
    [copy] = pathlib.Path("w/code").iterdir()
    assert copy.stat().st_mode & 0o077 == 0


def test_a_job_refuses_a_copy_that_is_untrusted_or_changed():
    read([{}])
    [job] = jobs()
    assert "to execute it, pass --trust_code" in run_job(job.replace("--trust_code", "")).stderr
    [copy] = pathlib.Path("w/code").iterdir()
    before = copy.read_text()
    copy.write_text(before.replace("import jaxdec", "open('executed', 'w')"))
    done = run_job(job)
    assert (done.returncode, "is missing or was changed" in done.stderr) == (2, True)
    assert not os.path.exists("executed")
    assert jobs() == [job]
    assert copy.read_text() == before


@pytest.mark.parametrize("statement", ["import parts", "__import__('parts')"])
def test_a_run_of_a_sweep_is_not_trained_alone_with_an_edited_module(statement, own_module):
    own_module(METHODS.replace("SCALE", "1"))
    read([{"algorithm.name": "mine"}], statement + TASK)
    [job] = jobs()
    own_module(METHODS.replace("SCALE", "2"))
    done = run_job(re.sub(r"--config=w/\S+", "--config=mine.py", job))
    assert (done.returncode, "a sweep with other code in parts;" in done.stderr) == (2, True)


@pytest.mark.slow
def test_a_row_leaves_out_a_workdir_that_holds_another_run():
    def seeds():
        [row] = workdirs.read([pathlib.Path("w")]).values()
        return [run.config.seed for run in row if run.summary]

    read([{"seed": 0}, {"seed": 1}])
    assert [run_job(job).returncode for job in jobs()] == [0, 0]
    assert seeds() == [0, 1]
    [folder] = pathlib.Path("w/runs").glob("seed_1*")
    for name, old, new, reason in [
        ("config.json", '"dsgd"', '"dmsgd"', "algorithm.name: dmsgd vs. dsgd"),
        ("config.json", "- shift", "+ shift", "task.source: "),
        ("modules.json", '"used code": "', '"used code": "0', "used code: "),
    ]:
        before = (folder / name).read_text()
        (folder / name).write_text(before.replace(old, new))
        with pytest.warns(UserWarning, match=f"another run than the sweep lists, with {reason}"):
            assert seeds() == [0]
        (folder / name).write_text(before)


@pytest.mark.filterwarnings("ignore:a node of .* spans hosts")
def test_each_job_has_the_size_and_the_launcher_of_its_run():
    added = [{"mesh.model": 16, "batch_size": 64, "lift": "mesh"}, {"engine": "host"}]
    pathlib.Path("mine.py").write_text(TASK.replace("ADDED", repr(added)))
    large, mpi = jobs("--devices=2")
    assert ("--nodes=32\n" in large, "mpirun" in large) == (True, False)
    assert ("--nodes=2\n" in mpi, "mpirun" in mpi) == (True, True)


@pytest.mark.parametrize("engine", ["spmd", "host", "async"])
def test_a_node_of_a_job_may_have_more_devices_than_the_login_host(engine):
    added = [{"engine": engine, "mesh.data": 16, "batch_size": 64}]
    pathlib.Path("mine.py").write_text(TASK.replace("ADDED", repr(added)))
    [job] = jobs("--devices=16")
    assert "--nodes=4\n" in job


@pytest.mark.parametrize(
    ("line", "flag", "message"),
    [
        ("add(1)", "--devices=1", "arguments (1,), which --config cannot pass"),
        ("add(sizes=[2])", "--devices=1", "sizes=[2], which no flag can pass"),
        ("add(steps=0)", "--devices=1", "steps=0 must be at least 1"),
        ("", "--devices=3", "do not fit config.nodes=4"),
        ("", "--processes=0", "must be at least 1"),
    ],
)
def test_no_job_is_printed_if_one_cannot_run(line, flag, message):
    source = TASK.replace("get_config()", "get_config(x=0)").replace("leak=", "sizes=[1], leak=")
    pathlib.Path("mine.py").write_text(source.replace("ADDED", "[{}]") + f"    {line}\n")
    done = runs.call(*PRINT, flag)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    assert message in done.stderr


@pytest.mark.slow
def test_further_seeds_get_jobs_only_for_the_winner():
    roles = {"data.validation_split": 0.25, "seed": 3}, {"seed": 1}
    read([{"label": "a", RATE: rate} | role for role in roles for rate in (1e-4, 0.2)])
    slow, fast = jobs()
    assert run_job(slow).returncode == 0
    assert jobs() == [fast]
    assert run_job(fast).returncode == 0
    [last] = jobs()
    assert (f"{RATE}=0.2" in last, "seed=1" in last) == (True, True)


@pytest.mark.slow
def test_a_sweep_keeps_its_runs_after_harmless_changes(steps):
    """Its runs differ only in log_every, and the second is unfinished."""
    shutil.copy(ROOT / "tests/workdirs/sweep_0_8/mine.py", ".")
    before = sweeps.sweep(sweeps.read("mine.py"), "sweep")
    pathlib.Path("sweep", before[1]["workdir"], "summary.json").unlink()
    shutil.rmtree(pathlib.Path("sweep", before[1]["workdir"], "checkpoints/6"))
    steps.clear()
    for given in ({"checkpoint_every": "5"}, {"eval_batch": "2", "keep_every": "6"}, {}):
        lines = sweeps.sweep(sweeps.read("mine.py", given)[::-1], "sweep")[::-1]
        for line, old in zip(lines, before, strict=True):
            assert line["workdir"] == old["workdir"]
            assert_same(line, old)
        assert outdated("sweep") == [None, None]
    assert len(steps) == 3
    for flag, count in {"eval_every=2": 0, "accumulate=2": 2, "eval_examples=2": 2}.items():
        assert len(jobs("--workdir=sweep", f"--config.{flag}")) == count
    source = pathlib.Path("mine.py").read_text()
    pathlib.Path("mine.py").write_text(source.replace("log_every=2", "log_every=1"))
    [job] = jobs("--workdir=sweep")
    assert "--config.log_every=1" in job
