"""What began with a former default algorithm is refused, and continues as the refusal says."""

import functools
import json

import numpy as np
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from tests.support import runs

pytestmark = pytest.mark.slow

SWEEP = """import jaxdec
def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=1, batch_size=2, eval_examples=8, model=dict(hidden=(2,)))
    return config
def sweep(add):
    add(**{})
    add(**{})
"""


@pytest.mark.parametrize(("former", "algorithm"), [("accumulated_adamw", None), ("allreduce",) * 2])
def test_a_run_of_fit_names_the_argument(former, algorithm, tmp_path):
    fields = dict(train=np.ones(8, "f"), nodes=2, batch_size=2, steps=1, workdir=tmp_path)
    fit = functools.partial(jaxdec.fit, np.zeros((), "f"), lambda w, x: (w * x).mean(), **fields)
    first = fit(optimizer=former)
    with pytest.raises(ConfigError, match=f"pass optimizer='{former}' to resume it"):
        fit(algorithm=algorithm)
    assert fit(algorithm=algorithm, optimizer=former).model == first.model


def test_a_sweep_names_the_flag_and_trains_nothing(tmp_path):
    file, folder = tmp_path / "mine.py", tmp_path / "sweep"
    call = functools.partial(runs.call, "sweep", f"--config={file}", f"--workdir={folder}")
    baseline = {"algorithm.name": "allreduce"}
    former = {"algorithm.name": "accumulated_adamw"}, baseline | {"algorithm.optimizer": None}
    file.write_text(SWEEP.format(*former))
    assert call().returncode == 0
    saved = sorted(folder.glob("runs/*/config.json"))
    for path in saved:
        content = json.loads(path.read_text())
        content["jaxdec"]["version"] = "0.10.0"
        path.write_text(json.dumps(content))
    file.write_text(SWEEP.format({}, baseline))
    done = call()
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "add --former_defaults" in done.stderr
    assert call("--former_defaults").returncode == 0
    assert sorted(folder.glob("runs/*/config.json")) == saved
    assert "outdated" not in (folder / "results.jsonl").read_text()
