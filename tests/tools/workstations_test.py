"""The tools notice a node that spans hosts, and know the GPUs of workstations."""

import ctypes
import dataclasses
import json
import os
import re
import types

import jax
import pytest

from configs import gpt2_small, quickstart
from jaxdec.config import spanning, variants
from jaxdec.config.completion import with_overrides
from jaxdec.config.validate import validate
from jaxdec.distributed import autotuning, hosts
from jaxdec.errors import ConfigError
from jaxdec.planning import verdict
from jaxdec.planning.audit import build_for, fitted, targets
from jaxdec.planning.runtime import profile
from jaxdec.tools.launch import job_shape
from jaxdec.tools.plan import for_config
from tests.support import runs
from tests.support.cluster import ROOT

A100 = ROOT / "experiments/runtime_model/a100.json"
FAST = gpt2_small.get_config("fast")
INT2 = {"wire_dtype": "int2", "gossip_momentum": 0.95}
RING = {"topology": {"name": "alternating_exponential_ring", "local": 2}, "mesh": {"local": 2}}


@pytest.mark.parametrize(
    ("fields", "sizes", "expected"),  # The nodes, mesh.data, mesh.model, batch and microbatches.
    [
        (INT2, [1] * 4, (4, 1, 1, 480, 5)),
        (INT2, [2] * 4, (4, 2, 1, 480, 3)),
        (INT2, [1] * 3, (3, 1, 1, 480, 8)),
        (INT2, [2, 1, 1], (4, 1, 1, 480, 5)),
        (RING, [1] * 7, (7, 1, 1, 483, 3)),
        ({"mesh": {"data": 1, "model": 4}}, [2] * 2, (2, 1, 2, 480, 5)),
    ],
)
def test_the_printed_flags_give_a_valid_config_for_the_hosts(fields, sizes, expected):
    config = with_overrides(FAST, **fields)
    text = spanning.problem(config, sizes)
    for name, value in re.findall(r"--config\.(\S+)=(\S+)", text):
        value = int(value) if value.isdigit() else {"None": None}.get(value, value)
        config.update_from_flattened_dict({name: value})
    mesh = validate(config, abstract=True)[0].mesh
    assert (config.nodes, mesh.data, mesh.model, config.batch_size, config.accumulate) == expected
    assert ("same global batch" in text) == (config.batch_size == 480)
    assert spanning.problem(config, sizes) is None


def test_launch_and_audit_name_the_flags_if_there_are_too_few_gpus():
    flags = "--config.nodes=4 --config.batch_size=480 --config.mesh.data=1 --config.accumulate=5"
    with pytest.raises(ConfigError, match=flags):
        job_shape.shape_of_job(FAST, hosts=4, gpus=1)
    with pytest.raises(ConfigError, match=flags):
        build_for(FAST, dataclasses.replace(targets.find("cpu:4"), platform="cuda"))
    with pytest.warns(UserWarning, match="spans hosts.*--config.nodes=8"):
        assert job_shape.shape_of_job(FAST, gpus=2).hosts == 8


def test_a_run_looks_at_hosts_and_not_at_processes(monkeypatch):
    devices = [types.SimpleNamespace(process_index=i) for i in range(4)]
    monkeypatch.setattr(jax, "devices", lambda: devices)
    monkeypatch.setattr(jax, "process_count", lambda: 4)
    monkeypatch.setattr(jax, "device_count", lambda: 4)
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    config = with_overrides(quickstart.get_config(), nodes=2, mesh={"data": 2})
    monkeypatch.setattr(hosts, "_hostnames", list("aabb"))
    validate(config)
    monkeypatch.setattr(hosts, "_hostnames", list("abcd"))
    with pytest.warns(UserWarning, match="spans hosts.*--config.nodes=4"):
        validate(config)
    with pytest.raises(ConfigError, match=r"needs 16 devices.*--config.mesh.data=1"):
        validate(FAST)
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    validate(config)


@pytest.mark.slow
@pytest.mark.weekly("None")
@pytest.mark.parametrize("devices", [None, 1])
def test_a_plan_refuses_only_a_known_spanning_node(devices, tmp_path):
    fields = json.loads(A100.read_text()) | {"devices": devices, "inside": None, "batch": None}
    (tmp_path / "profile").write_text(json.dumps({k: x for k, x in fields.items() if x}))
    flags = "--config=gpt2_small:fast", f"--profile={tmp_path}/profile", f"--json={tmp_path}/plan"
    done = runs.call("plan", *flags)
    assert done.returncode == (2 if devices else 0)
    if devices:
        assert re.search("cannot predict.*spans hosts.*--config.mesh.data=1", done.stderr)
        return
    [plan] = json.loads((tmp_path / "plan").read_text())["plans"]
    [own] = [each for each in plan["options"] if each["is_own"]]
    assert own["nic_bytes"] == pytest.approx(fields["model"]["bytes"] / 2)


@pytest.mark.slow
@pytest.mark.weekly("rtx*")
@pytest.mark.parametrize(("device", "peak"), [("RTX 4090", 165.2), ("rtxa6000", 154.8)])
def test_another_device_replaces_the_compute_time_and_the_link(device, peak):
    found = for_config(profile.load(A100, {"device": device}), FAST, None)
    assert found.compute.mean == pytest.approx(0.187 * 312 / peak, rel=0.01)
    assert found.inside.bandwidth == 16e9
    own = profile.load(A100, {"compute.mean": "2", "inside.bandwidth": "5GB/s", "device": device})
    assert (own.compute.mean, own.inside.bandwidth) == (2, 5e9)


def test_the_verdict_says_where_it_holds_the_cost_in_tokens_constant():
    methods = [verdict.TrainingMethod("gossip", 1.0, 1.2, ())]
    assert "one seed" not in verdict.text(methods, 16)
    assert "one seed" in verdict.text(methods, 17)
    assert "flatters" not in verdict.text(methods, 64)
    assert "flatters" in verdict.text(methods, 65)


def driver(clock):
    """Returns a stand-in for CUDA's driver, with one GPU."""

    def attribute(result, which, _):
        result[0] = clock if which == 13 else 1

    return types.SimpleNamespace(
        cuInit=lambda _: 0,
        cuDeviceGetCount=lambda result: result.__setitem__(0, 1),
        cuDeviceGet=lambda result, i: result.__setitem__(0, i),
        cuDeviceGetAttribute=attribute,
    )


@pytest.mark.parametrize(
    ("clocks", "given", "added"),
    [
        ((2520, 2520), "", ""),
        ((2520, 2610), "--xla_dump_to=x", " --xla_gpu_shard_autotuning=false"),
        ((2520, 2610), "--xla_gpu_shard_autotuning=true", ""),
    ],
)
def test_cards_that_differ_only_in_their_clocks_autotune_alone(clocks, given, added, monkeypatch):
    drivers = map(driver, clocks)
    monkeypatch.setattr(ctypes, "CDLL", lambda _: next(drivers))
    monkeypatch.setattr(os, "environ", {"XLA_FLAGS": given})
    monkeypatch.setattr(autotuning.cache, "share", lambda _: None)
    autotuning.choose(lambda own: [own, autotuning.cards()])
    assert os.environ["XLA_FLAGS"] == given + added


@pytest.mark.parametrize(("count", "accumulate"), [(2, 10), (3, 8), (4, 5)])
def test_the_recipe_for_workstations_keeps_its_batch_on_fewer_hosts(count, accumulate):
    target = targets.describe_target(f"cuda:rtx4090:{count}x1")
    config = fitted(gpt2_small.get_config("workstations"), target)
    settings, _ = validate(config, abstract=True)
    assert (settings.nodes, settings.batch_size, settings.accumulate) == (count, 480, accumulate)


def test_the_recipe_for_ethernet_is_what_the_verdict_recommends_for_gossip_in_int2():
    summed = with_overrides(FAST, wire_dtype="int2", algorithm={"b2": 0.95})
    assert variants.flags(variants.with_scaling(summed), gpt2_small.get_config("ethernet")) == ()
