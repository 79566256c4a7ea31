"""`epochs` counts the rows that are trained on, and a stored run keeps its number of steps."""

import json

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.tools import sweep
from jaxdec.trainer import epochs

X = np.arange(100, dtype=np.float32)
GIVEN = dict(nodes=2, batch_size=10, data={"validation_split": 0.2}, lift="simulate", verbose=False)


def loss(w, batch):
    return ((w - batch) ** 2).mean()


@pytest.mark.parametrize(
    ("train", "trained"),
    [
        (X, 80),
        (jaxdec.each_node(lambda i: (X[:4], X[4:])[i]), 4 + 77),
        (jaxdec.split_by({"x": X, "user": np.repeat([0, 1, 2], [3, 93, 4])}, "user"), 6 + 75),
    ],
)
def test_the_held_out_rows_do_not_count(train, trained):
    config = jaxdec.default_config()
    config.nodes, config.data.validation_split = 2, 0.2
    assert epochs.count_rows(1, train, config, JAX_PROCESSES) == (trained, 100)


def test_a_stored_run_and_its_study_keep_the_steps_of_all_rows(tmp_path):
    def compare(folder, variants, **length):
        given = dict(train=X, optimizer=optax.sgd(0.1), seeds=1, workdir=tmp_path / folder)
        variants = {name: {} for name in variants}
        study = jaxdec.compare(np.float32(0), loss, variants=variants, **given, **GIVEN, **length)
        return [run.steps for runs in study.runs.values() for run in runs]

    assert compare("new", "a", epochs=2) == [16]
    compare("old", "a", steps=20)
    index = tmp_path / "old/comparison.json"
    index.write_text(json.dumps({"format": 2, "runs": json.loads(index.read_text())["runs"]}))
    for _ in range(2):
        with pytest.warns(UserWarning, match="stays 20 steps"):
            assert compare("old", "ab", epochs=2) == [20, 20]
    given = dict(train=X, optimizer=optax.sgd(0.1), epochs=2, workdir=tmp_path / "old/a/seed_0")
    with pytest.warns(UserWarning, match="a new workdir gets 16 steps"):
        assert jaxdec.fit(np.float32(0), loss, **given, **GIVEN).summary["steps"] == 20


def test_the_steps_of_a_sweeps_epochs_are_no_setting(tmp_path):
    (path := tmp_path / "study.py").write_text(
        "from jaxdec import default_config as get_config\n"
        "def sweep(add):\n"
        "    add(batch_size=64, steps=5)\n"
        "    add(batch_size=64, **{'data.validation_split': 0.2})\n"
    )
    listed = sweep.read(str(path), {"epochs": "2"})
    assert [config.steps for _, config in listed] == [45, 36]  # Of 1,437 and 1,150 rows.
    assert not any("steps" in overrides for overrides, _ in listed)
