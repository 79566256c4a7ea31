"""Two processes agree on measured shares, and each trains on its part of the step's rows."""

import json
import subprocess
import sys

import numpy as np
import pytest

from tests.support import runs

# Process 1 reports three times the seconds of process 0.
TRAIN = """
import sys, jax, jaxdec, numpy as np, optax
from jaxdec.run import balance

jaxdec.initialize()
measure, seconds = balance.microbatch_seconds, 1 + 2 * jax.process_index()
balance.microbatch_seconds = lambda *args: (measure(*args) > 0) * np.float32(seconds)
result = jaxdec.fit(
    np.zeros(32, "f"), lambda w, rows: -w[rows].mean(), train=np.arange(32),
    optimizer=optax.sgd(8.0), nodes=2, topology="complete", batch_size=8, accumulate=2,
    node_microbatches="measured", steps=4, workdir=sys.argv[1],
)
if jax.process_index() == 0:
    print("uses:", result.model.tolist())
"""


@pytest.mark.slow
def test_two_processes_measure_and_use_each_example_once(tmp_path):
    (script := tmp_path / "train.py").write_text(TRAIN)
    command = [sys.executable, "-m", "jaxdec", "launch", "--processes=2", "--devices=1", script]
    output = subprocess.check_output([*command, tmp_path / "run"], text=True, timeout=runs.HANGS)
    assert output.count("node_microbatches=(3, 1)") == 1
    uses = json.loads(output.partition("uses:")[2].splitlines()[0])
    np.testing.assert_allclose(sorted(uses), [2 / 3] * 24 + [2] * 8, rtol=1e-6)  # 2 / the count.
    assert runs.summary(tmp_path / "run")["node_microbatches"] == [3, 1]
