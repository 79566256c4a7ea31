"""The delayed all-reduce, on two hosts."""

import re
import shlex
import shutil

import numpy as np
import pytest
import safetensors.numpy

import jaxdec
from jaxdec.workdir import array_names, stored
from tests import ROOT
from tests.programs.separate_disks import arrays_in
from tests.references import few_bits as few_bits_reference
from tests.support import runs
from tests.support.cluster import HOME, Cluster, until
from tests.support.cluster_commands import FLAGS, prepare_tokens
from tests.support.delayed_problem import expected
from tests.support.matrix_problem import START, TARGETS, stacked

pytestmark = pytest.mark.hosts


def _command(page, start):
    text = (ROOT / "docs" / page).read_text().replace("\\\n", "")
    return re.search(f"(?m)^{start}.*", text)[0]


# The workdir "run" is preempted in the first job. The second resumes it, and trains "whole".
TRAIN = """
import os, signal, sys, jaxdec
from tests.support.delayed_problem import IN_INT4
from tests.support.matrix_problem import fit

def preempt(progress):
    if progress.step == 1:
        signal.raise_signal(signal.SIGTERM)

jaxdec.initialize()
os.chdir(os.path.dirname(__file__))
fields = IN_INT4 | dict(log_every=1, eval_every=1, verbose=True)
fit(workdir="run", callbacks=[] if "resume" in sys.argv else [preempt], **fields)
fit(workdir="whole", **fields)
"""


def test_two_processes_follow_numpy_and_resume_to_the_bit(tmp_path):
    (script := tmp_path / "script.py").write_text(TRAIN)
    with Cluster(2, [tmp_path]) as cluster:
        for pod in cluster.start_pods("python", script, devices=2):
            pod.finish(75)
        assert (step := stored.latest(tmp_path / "run").step) < 4
        first, _ = (
            pod.finish() for pod in cluster.start_pods("python", script, "resume", devices=2)
        )
    assert f"continuing from the checkpoint of step {step}" in first
    assert arrays_in(tmp_path / "run") == arrays_in(tmp_path / "whole")
    reference = expected(START["kernel"], TARGETS[:4], wire_dtype="int4")
    few_bits_reference.assert_close(stacked(jaxdec.load(tmp_path / "run", START)), reference)


@pytest.mark.release
@pytest.mark.weekly(reason="repeats the test above with the manual's command, own disks and a kill")
def test_it_learns_real_text_resumes_to_the_bit_and_exports(tmp_path):
    data = f"--config.data.data_dir={tmp_path}/data"
    prepare = _command("cluster.md", "jaxdec data prepare tokens")
    prepare_tokens(f"{prepare} --data_dir={tmp_path}/data", tmp_path)
    fields = {"nodes": 2, "mesh.data": 2, "steps": 40, "checkpoint_every": 4, "eval_examples": 8}
    small = " ".join(f"--config.{name}={x}" for name, x in fields.items())
    train = _command("links.md", "jaxdec train.*algorithm.delayed=True")
    words = shlex.split(f"{train} {FLAGS} {small} {data}")
    with Cluster(2, [tmp_path]) as cluster:
        folder = cluster.hosts[0].path(f"{HOME}/run")
        first, second = cluster.start_pods(*words, devices=2)
        until(lambda: stored.steps(folder), first)
        second.kill()
        assert first.wait(runs.HANGS) != 0
        outputs = [pod.finish() for pod in cluster.start_pods(*words, devices=2)]
        assert "continuing from the checkpoint" in outputs[0]
        shutil.copytree(folder, tmp_path / "run")
        for pod in cluster.start_pods(*words, f"--workdir={tmp_path}/whole", devices=2):
            pod.finish()
    assert arrays_in(tmp_path / "run") == arrays_in(tmp_path / "whole")
    runs.call("export", str(tmp_path / "run"), str(tmp_path / "model.safetensors"))
    exported = safetensors.numpy.load_file(tmp_path / "model.safetensors")
    result = jaxdec.load_arrays(tmp_path / "whole")
    for name, x in array_names.named_leaves(result.params).items():
        np.testing.assert_allclose(exported[name], x, atol=1e-6)
    losses = list(result.history["train/loss"].values())
    print(f"the loss falls from {losses[0]:.3f} to {losses[-1]:.3f}")
    assert losses[-1] < losses[0] - 1
