"""What the extras, the audit and the launcher do for the GPUs that people have. None is needed."""

import importlib.util
import os
import tomllib
import types
from unittest import mock

import jax
import numpy as np
import pytest
from packaging.requirements import Requirement

import jaxdec
from jaxdec.distributed import gpus, launchers, startup
from jaxdec.planning import verdict
from jaxdec.planning.audit import audit, memory, report, targets
from jaxdec.run import precision
from jaxdec.run.build import build
from jaxdec.tools import check
from jaxdec.trainer import arguments
from jaxdec.xla.tracing import flops
from tests import ROOT


def test_only_jax_chooses_the_version_of_a_plugin():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = {k: list(map(Requirement, x)) for k, x in project["optional-dependencies"].items()}
    assert not [
        x for each in extras.values() for x in each if x.name.startswith(("jax-", "libtpu"))
    ]
    assert [x.extras for x in extras["audit-cuda"] if x.name == "jax"] == [{"cuda12-local"}]


@pytest.mark.parametrize("plugin", ["jax_cuda12_plugin", "jax_cuda13_plugin"])
def test_the_audit_takes_either_plugin(plugin, monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: name == plugin or None)
    described = types.SimpleNamespace(devices=["card"])
    monkeypatch.setattr(targets.topologies, "get_topology_desc", lambda **_: described)
    with mock.patch.dict(os.environ):
        assert targets.find("cuda:t4:1x1").devices == ["card"]


@pytest.mark.parametrize(
    ("kind", "gigabytes", "teraflops"),
    [("p100", 16, 18.7), ("rtx2080ti", 11, 53.8), ("v100-16gb", 16, 125), ("t4", 16, 65)],
)
def test_an_older_card_has_its_memory_and_its_peak_for_float16(kind, gigabytes, teraflops):
    chip = targets.describe_target(f"cuda:{kind}:1x1").in_float16().chip
    assert (chip.memory, chip.flops) == (gigabytes * 1e9, teraflops * 1e12)
    assert flops.peak_seconds(flops.Flops(float16=chip.flops), chip.name) == 1


@pytest.mark.slow
def test_one_device_gets_no_verdict_on_messages(monkeypatch):
    config = jaxdec.default_config()
    config.nodes = 2
    results = report.to_json(audit(config, targets.find("cpu:1")))
    assert results["verdict"] == verdict.ONE_DEVICE
    assert "plan" not in results
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    assert check.Check.compare(None, config, 1, None) == verdict.ONE_DEVICE


def test_a_card_without_bfloat16_is_told_the_flag_for_float16(monkeypatch):
    monkeypatch.setattr(precision, "lacks_bfloat16", lambda device: True)
    config = jaxdec.default_config()
    config.model.name = "cnn"
    remedies = memory._activation_remedies(build(config, abstract=True).evaluator, "step")
    assert "config.model.dtype=float16" in remedies
    config.model.dtype = "bfloat16"
    with pytest.warns(UserWarning, match="--config.model.dtype=float16"):
        build(config, abstract=True)


def test_peers_keep_no_scale():
    model, train = np.zeros((), np.float16), np.ones(128, np.float32)
    options = dict(train=train, engine="peers", local_steps=2)
    request = arguments.parse(model, lambda w, x: (w * x).mean(), **options)
    run = build(request.config, request.task)
    assert not jax.tree.leaves(run.program.abstract_state().statistics)


@pytest.mark.parametrize(
    ("coordinator", "visible", "claimed", "fraction"),
    [
        ("127.0.0.1:1", "0,1", "1", None),
        ("127.0.0.1:1", "0,1,2,3", "2,3", None),
        ("127.0.0.1:1", "0", "0", "0.375"),
        ("", "0,1", "all", None),  # The other peer may be on another machine.
    ],
)
def test_launched_peers_share_the_gpus(coordinator, visible, claimed, fraction):
    variables = {launchers.COORDINATOR: coordinator, "CUDA_VISIBLE_DEVICES": visible}
    try:
        with (
            mock.patch.dict(os.environ, variables, clear=True),
            startup.connect("peers", launchers.Job(processes=2, process=1), 1, 1),
        ):
            assert jax.config.values["jax_cuda_visible_devices"] == claimed
            assert os.environ.get(gpus.FRACTION) == fraction
    finally:
        jax.config.update("jax_cuda_visible_devices", "all")
        jax.config.update("jax_rocm_visible_devices", "all")
