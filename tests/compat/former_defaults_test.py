"""What began with a former default algorithm can be continued, and never joins today's runs."""

import functools
import shutil

import numpy as np
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.studies import rows, workdirs
from tests.support import runs

pytestmark = pytest.mark.slow

SWEEP = """import jaxdec
def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=2, checkpoint_every=1, batch_size=2, eval_examples=8)
    config.model.hidden = (2,)
    return config
def sweep(add):
    for seed in range({}):
        add(label="Baseline", seed=seed, **{})
"""


@pytest.mark.parametrize(("former", "algorithm"), [("accumulated_adamw", None), ("allreduce",) * 2])
def test_a_run_of_fit_continues_with_its_optimizer(former, algorithm, tmp_path):
    fields = dict(train=np.ones(8, "f"), nodes=2, batch_size=2, steps=1, workdir=tmp_path)
    fit = functools.partial(jaxdec.fit, np.zeros((), "f"), lambda w, x: (w * x).mean(), **fields)
    first = fit(optimizer=former)
    with pytest.raises(ConfigError, match=r"another run, with algorithm.*pass the values before"):
        fit(algorithm=algorithm)
    assert fit(algorithm=algorithm, optimizer=former).model == first.model


def test_the_former_baseline_of_a_sweep_continues_alone_and_shares_no_row(tmp_path):
    file, folder = tmp_path / "mine.py", tmp_path / "sweep"

    def optimizers():
        [row] = workdirs.read([folder]).values()
        return [run.config.algorithm.optimizer for run in row if run.summary]

    def sweep(seeds, **overrides):
        file.write_text(SWEEP.format(seeds, {"algorithm.name": "allreduce"} | overrides))
        assert runs.call("sweep", f"--config={file}", f"--workdir={folder}").returncode == 0

    sweep(1, **{"algorithm.optimizer": None})  # Up to 0.10, the baseline lost its optimizer.
    [old] = folder.glob("runs/*")
    (old / "summary.json").unlink()
    shutil.rmtree(old / "checkpoints" / "2")
    done = runs.call("train", f"--config={old}", f"--workdir={old}")
    assert "continuing from the checkpoint of step 1" in done.stdout, done.stderr
    assert optimizers() == [None]
    sweep(2)
    assert optimizers() == ["adamw", "adamw"]
    assert ["outdated" in row for row in rows.read(folder).values()] == [True, False, False]
