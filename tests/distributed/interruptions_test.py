"""A script of two processes ends as the manual's table of interruptions says, also on GPUs."""

import re

import pytest

from jaxdec.workdir import stored
from tests import ROOT
from tests.support import gpus

pytestmark = pytest.mark.slow
POD = ROOT / "tests/programs/pod.py"


@pytest.mark.gpu(long=True)
def test_ctrl_c_in_one_process_saves_and_interrupts_both(tmp_path):
    one_device = {"JAX_NUM_CPU_DEVICES": "1"}
    for output in gpus.run_job(POD, "interrupt", tmp_path, env=one_device, code=130):
        assert f"error: interrupted; saved step {max(stored.steps(tmp_path))} " in output
        assert output.count("error") == output.count("to resume") == 1
        assert "SIGTERM" not in output
        assert "Traceback" not in output


@gpus.NEEDS_EMULATOR
@pytest.mark.gpu(only=True)
def test_a_transfer_that_never_ends_ends_the_job(tmp_path):
    output = gpus.run_on_hosts(POD, "cut", tmp_path, 15, cards=1, code=1)
    assert output.count("a collective hangs") == 2


@pytest.mark.gpu(only=True)
def test_an_error_that_follows_the_loss_of_a_host_gives_way_to_its_name(tmp_path):
    """A collective that XLA has aborted returns arbitrary values, which look like divergence."""
    with gpus.job(POD, "freeze", tmp_path, 15) as (survivor, _):
        output = survivor.finish(1)
    assert re.search(r"error: process 1 .* sent no heartbeat", output)
    assert "lower the learning rate" not in output


@pytest.mark.gpu(only=True, cards=8, long=True)
def test_a_host_that_is_late_for_a_new_round_only_delays_the_run(tmp_path):
    """Two GPUs of the other host wait for it to set up NCCL, and two wait for those."""
    for output in gpus.run_job(POD, "late", tmp_path, cards=4):
        assert "sum " in output
