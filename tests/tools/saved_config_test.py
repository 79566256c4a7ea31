"""A workdir serves as --config, and its stored code runs only if this user has run or trusts it."""

import json
import pathlib
import shlex
import shutil
import subprocess
import sys

import numpy as np
import pytest

import jaxdec
from jaxdec.config import trust
from jaxdec.errors import ConfigError
from jaxdec.workdir import workdir
from tests.support import runs

pytestmark = pytest.mark.slow

HEAD = """
import pathlib, numpy as np, jaxdec

pathlib.Path("executed").touch()

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=4, batch_size=4, checkpoint_every=2, **OWN)
    config.model.hidden, config.algorithm.name, config.topology.name = (4,), "dsgd", NAME
    return config

def sweep(add):
    add(seed=0), add(steps=2)
"""
TASK = f"""{HEAD}
NAME, OWN = "chain", dict(sizes=(1, 2), others=[3])

def task(config):
    rows = np.float32([(0,) + config.sizes, [0, 0] + config.others] * 2)
    loss = lambda model, x: ((x @ model["w"]) ** 2).mean() / 10
    return jaxdec.Task({{"w": np.ones(3, "f")}}, loss, train=rows, test=rows)
"""
REGISTERED = f"""{HEAD}
NAME, OWN = "mine", dict()
jaxdec.topology.register(NAME, jaxdec.topology.chain)
"""


@pytest.fixture(autouse=True)
def as_user(tmp_path, monkeypatch):
    """Returns a function that starts anew as a user with the given state folder."""

    def as_user(state):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / state))
        monkeypatch.setattr(trust, "granted", set())
        jaxdec.topology.NAMES.pop("mine", None)
        pathlib.Path("executed").unlink(missing_ok=True)

    monkeypatch.chdir(tmp_path)
    as_user("author")
    return as_user


def train(source, *flags, folder="run"):
    pathlib.Path("mine.py").write_text(source)
    done = runs.call("train", "--config=mine.py", f"--workdir={folder}", *flags)
    assert done.returncode == 0, done.stderr


def test_the_refusal_s_command_continues_a_run_with_its_saved_values():
    train(TASK, "--config.seed=3", folder="quickstart")  # Without ./ that name means the recipe.
    folder = pathlib.Path("quickstart")
    finished = runs.summary(folder)
    shutil.rmtree(folder / "checkpoints" / "4")
    (folder / "summary.json").unlink()
    refused = runs.call("train", "--config=mine.py", "--workdir=quickstart")
    words = shlex.split(refused.stderr.partition("continue it with jaxdec ")[2].partition(",")[0])
    pathlib.Path("mine.py").unlink()
    assert "continuing from the checkpoint of step 2" in runs.call(*words).stdout
    assert runs.summary(folder) == finished
    assert f"{finished['eval/loss']:.4g}" in runs.call(*words, "--config.mode=evaluate").stdout
    assert runs.call(*words[:2], "--workdir=other", "--config.sizes=(2,2)").returncode == 0
    other = workdir.saved_config(pathlib.Path("other"), "")
    assert (other.seed, other.sizes, other.model.hidden) == (3, (2, 2), (4,))


def test_a_workdir_sizes_a_job_but_has_no_sweep():
    train(TASK)
    assert "--nodes=1" in runs.call("launch", "--print=slurm", "train", "--config=run").stdout
    assert "run is a workdir" in runs.call("sweep", "--config=run", "--workdir=new").stderr


def test_a_workdir_of_fit_says_how_it_continues():
    rows = np.ones(2, "f")
    jaxdec.fit(rows, lambda w, x: w.sum(), train=rows, nodes=2, batch_size=2, steps=1, workdir="w")
    assert "repeat that call" in runs.call("train", "--config=w", "--workdir=w").stderr


COMMANDS = [
    "train --config=run --workdir=run --config.mode=evaluate",
    "train --config=run --workdir=new",
    "export run model.safetensors",
    "replay run/trace_00000000.npz",
    "launch --print=slurm --config=run",
]


@pytest.mark.parametrize("source", [TASK, REGISTERED], ids=["task", "registered"])
def test_a_stranger_s_code_runs_only_once_it_is_trusted(source, as_user):
    train(source, "--config.engine=async")
    as_user("author")
    assert jaxdec.load("run").summary["steps"] == 4
    for reader, command in enumerate(COMMANDS):  # The file beside the workdir proves nothing.
        as_user(f"reader{reader}")
        refused = runs.call(*command.split())
        assert not pathlib.Path("executed").exists()
        if "launch" not in command or source == REGISTERED:  # A job's size needs no task.
            assert (refused.returncode, refused.stderr.count("\n")) == (2, 1)
            assert "--trust_code" in refused.stderr
        assert runs.call(*command.split(), "--trust_code").returncode == 0
    as_user("python")
    assert jaxdec.load_arrays("run").step == 4
    with pytest.raises(ConfigError, match="trust_code=True"):
        jaxdec.load("run")
    assert not pathlib.Path("executed").exists()
    jaxdec.load("run", trust_code=True)
    as_user("python")
    assert jaxdec.load("run").summary["steps"] == 4


@pytest.mark.parametrize(
    ("change", "record", "message"),
    [
        # The modules in that folder could be imported.
        ({"file": "run/mine.py"}, {"task_file": "moved.py"}, "--trust_code"),
        ({}, {"task_file": "run/mine.py"}, "--trust_code"),
        ({"source": f"{TASK}\nprint()"}, {}, "--trust_code"),
        ({"source": None}, {}, "lacks task.source"),
    ],
    ids=["path", "recorded path", "source", "only a path"],
)
def test_an_edited_config_is_not_trusted(change, record, message, as_user):
    train(TASK)
    shutil.copy("mine.py", "run")
    saved = json.loads((path := pathlib.Path("run/config.json")).read_text())
    saved |= {"task": saved["task"] | change, "jaxdec": saved["jaxdec"] | record}
    path.write_text(json.dumps(saved))
    as_user("author")
    with pytest.raises(ConfigError, match=message):
        jaxdec.load("run")
    assert not pathlib.Path("executed").exists()


def test_a_command_imports_no_module_of_the_workdir_that_it_runs_in():
    train(TASK)
    pathlib.Path("run/flax.py").write_text("open('imported', 'w')")
    command = [pathlib.Path(sys.executable).parent / "jaxdec", "export", ".", "model"]
    done = subprocess.run(command, cwd="run", capture_output=True, timeout=runs.HANGS)
    assert done.returncode == 0, done.stderr
    assert not pathlib.Path("run/imported").exists()


def test_stored_code_that_fails_to_import_names_its_line_and_load_arrays():
    train(TASK)
    path = pathlib.Path("run/config.json")
    path.write_text(path.read_text().replace("import pathlib,", "import jaxdec.gone, pathlib,"))
    with pytest.raises(ConfigError, match=r"jaxdec.gone' \(line 2\); jaxdec.load_arrays"):
        jaxdec.load("run", trust_code=True)


@pytest.mark.parametrize("jobs", [1, 2])
@pytest.mark.weekly("2")
def test_a_home_folder_that_cannot_be_written_stops_no_training(jobs, as_user):
    pathlib.Path("file").touch()
    as_user("file")
    pathlib.Path("mine.py").write_text(TASK)
    done = runs.call("sweep", "--config=mine.py", "--workdir=sweep", f"--jobs={jobs}")
    assert done.returncode == 0, done.stderr
