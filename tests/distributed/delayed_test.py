"""The manual's command for the delayed all-reduce, on two hosts with disks of their own."""

import re
import shlex
import shutil

import numpy as np
import pytest
import safetensors.numpy

import jaxdec
from jaxdec.training.checkpointing import migration, stored
from tests import ROOT, runs
from tests.cluster import HOME, Cluster, until
from tests.distributed.slurm_test import FLAGS
from tests.distributed.workstations_test import _tokenize
from tests.programs.separate_disks import arrays_in

pytestmark = pytest.mark.hosts


def _command(page, start):
    text = (ROOT / "docs" / page).read_text().replace("\\\n", "")
    return re.search(f"(?m)^{start}.*", text)[0]


@pytest.mark.weekly(reason="trainer/delayed_test.py kills and resumes a run on a mesh")
def test_it_learns_real_text_resumes_to_the_bit_and_exports(tmp_path):
    data = f"--config.data.data_dir={tmp_path}/data"
    prepare = _command("cluster.md", "jaxdec data prepare tokens")
    _tokenize(f"{prepare} --data_dir={tmp_path}/data", tmp_path)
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
    for name, x in migration.named_leaves(result.params).items():
        np.testing.assert_allclose(exported[name], x, atol=1e-6)
    losses = list(result.history["train/loss"].values())
    print(f"the loss falls from {losses[0]:.3f} to {losses[-1]:.3f}")
    assert losses[-1] < losses[0] - 1
