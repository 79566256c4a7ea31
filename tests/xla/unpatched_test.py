"""A simulated run leaves JAX's functions and rules as they are, unless its model calls cuDNN."""

import json
import os
import subprocess
import sys

import pytest

from tests import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.oldest]


def replaced(case):
    """Runs in a new process, because other tests register rules in this one."""
    environment = os.environ | {"JAX_DISABLE_MOST_OPTIMIZATIONS": "0", "JAX_PLATFORMS": "cpu"}
    command = [sys.executable, "-m", "tests.programs.replaced_in_jax", case]
    return json.loads(subprocess.check_output(command, env=environment, cwd=ROOT))


def test_a_simulated_fit_replaces_nothing_even_while_it_builds_the_model():
    moments = "importing", "building", "training", "finished"
    assert replaced("convolution") == {moment: [] for moment in moments}


def test_a_model_with_cudnn_attention_replaces_only_the_rules_of_that():
    found = replaced("cudnn")
    assert found["building"] == []
    assert found["finished"]
    assert all("dot_product_attention_" in name for name in found["finished"])
