"""The installed wheel trains under real Slurm, on two hosts with two devices each."""

import re

import pytest

from jaxdec.training.reporting.metrics import read_records
from tests import runs, slurm
from tests.cluster import ROOT, Cluster, until
from tests.wheel_test import install, python, wheel

__all__ = ["python", "wheel"]  # fixtures

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(wheel, python, tmp_path):
    with Cluster(shared=[tmp_path]) as cluster:
        slurm.start(cluster)
        install(wheel, python)
        cluster.environment.pop("PYTHONPATH", None)
        cluster.environment["PATH"] = f"{python.parent}:{cluster.environment['PATH']}"
        cluster.environment["JAX_NUM_CPU_DEVICES"] = "2"
        (tmp_path / "job.sbatch").write_text(cluster.head.run("jaxdec", "launch", "--print=slurm"))
        yield cluster


def _submit(cluster, folder, *program):
    options = ("--parsable", "--nodes=2", "--gpus-per-node=0")
    return cluster.head.run("sbatch", *options, "job.sbatch", *program, cwd=folder).strip()


def _has_ended(cluster, number):
    return slurm.job(cluster, number)["JobState"] in ("COMPLETED", "FAILED")


def _finish(cluster, folder, number):
    until(lambda: _has_ended(cluster, number))
    output = (folder / f"jaxdec-{number}.out").read_text()
    assert slurm.job(cluster, number)["JobState"] == "COMPLETED", output
    return output


def test_the_quickstart_is_signalled_requeued_and_resumed(cluster, tmp_path):
    flags = ("--config=quickstart", "--config.nodes=4", "--workdir=q")
    number = _submit(cluster, tmp_path, "train", *flags)
    until(lambda: read_records(tmp_path / "q") or _has_ended(cluster, number))
    cluster.head.run("scancel", "--signal=TERM", f"{number}.0")
    output = _finish(cluster, tmp_path, number)
    assert slurm.job(cluster, number)["Restarts"] == "1"
    step = int(re.search(r"SIGTERM at step (\d+)", output)[1])
    assert 0 < step < 600
    assert f"from the checkpoint of step {step}\n" in output
    logged = [record["step"] for record in runs.records(tmp_path / "q") if "train/loss" in record]
    assert logged == list(range(10, 601, 10))
    summary = runs.summary(tmp_path / "q")
    print(f"requeued at step {step}, accuracy {summary['eval/accuracy']:.4f}")
    assert summary["processes"] == 2
    assert summary["eval/accuracy"] >= 0.97


def test_the_readme_program_matches_its_single_process_loss(cluster, tmp_path):
    program = re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1]
    report = "print('result {processes} {eval/loss}'.format_map(result.summary))\n"
    (tmp_path / "readme.py").write_text(program + report)
    output = _finish(cluster, tmp_path, _submit(cluster, tmp_path, "readme.py"))
    together = [float(loss) for loss in re.findall(r"result 2 (\S+)", output)]
    alone = re.search(r"result 1 (\S+)", cluster.head.run("python", tmp_path / "readme.py"))[1]
    print(f"loss on two hosts {together}, in one process {alone}")
    assert together == pytest.approx([float(alone)] * 2, abs=1e-5)
