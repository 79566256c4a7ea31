"""Tests what keeps gossip and a node's own collectives from waiting for each other on GPUs."""

import json
import os
import subprocess
import sys

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.distributed import autotuning, hosts, startup
from jaxdec.xla.scheduling import streams
from jaxdec.xla.tracing import jaxprs
from tests import ROOT
from tests.support import gpus

ORDER, SPLITTING = "NCCL_LAUNCH_ORDER_IMPLICIT", "--xla_gpu_enable_nccl_comm_splitting"


@pytest.mark.parametrize(("given", "expected"), [({}, "1"), ({ORDER: "0"}, "0")])
def test_importing_jaxdec_orders_the_launches_of_nccl(given, expected, monkeypatch):
    monkeypatch.delenv(ORDER)
    command = sys.executable, "-c", f"import jaxdec, os; print(os.environ['{ORDER}'])"
    assert subprocess.check_output(command, env=os.environ | given, text=True).strip() == expected


@pytest.mark.parametrize(
    ("cards", "per_node", "is_set"), [(2, 2, True), (2, None, True), (2, 1, False), (0, 2, False)]
)
def test_a_job_separates_communicators_unless_it_has_no_need(cards, per_node, is_set, monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", "")
    monkeypatch.setattr(autotuning, "cards", lambda: [[1]] * cards)
    monkeypatch.setattr(hosts, "connect", lambda *_: os.environ["XLA_FLAGS"])
    at_start = startup.join_with_jax(hosts.Job("127.0.0.1:1", 2, 0), 1, 1, per_node)
    assert at_start == (f"{SPLITTING}=false" if is_set else "")


def test_a_job_that_connected_by_itself_is_told_the_flag(monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    monkeypatch.setenv("XLA_FLAGS", f"{SPLITTING}=true")
    streams.choose("gpu", nodes=2, devices=4, disabled=())
    monkeypatch.setenv("XLA_FLAGS", "")
    streams.choose("gpu", nodes=4, devices=4, disabled=())
    with pytest.warns(UserWarning, match=f"lacks {SPLITTING}=false"):
        streams.choose("gpu", nodes=2, devices=4, disabled=())


@pytest.mark.parametrize(("parts", "sizes"), [(1, [8]), (2, [4, 4])])
def test_a_round_has_one_launch_for_each_part(parts, sizes):
    gossip = jaxdec.Gossip(jaxdec.topology.ring(4), parts=parts)
    grouping = streams.Streams(True, {}, annotates=True, groups=True)
    mix = grouping.apply(lambda tree: gossip.mixed(tree, 0))
    mesh, spec = jaxdec.nodes.make_mesh(node=4, devices=jax.devices()[:4]), jax.P("node")
    step = jax.jit(jax.shard_map(mix, mesh=mesh, in_specs=spec, out_specs=spec))
    x = np.random.default_rng(0).random((4, 4, 3), np.float32)
    calls = [each for each in jaxprs.walk(step.trace(list(x)).jaxpr.eqns) if jaxprs.inner_of(each)]
    assert [len(jaxprs.inner_of(each)) for each in calls if streams.is_group(each)] == sizes
    expected = (x + np.roll(x, 1, axis=1) + np.roll(x, -1, axis=1)) / 3
    np.testing.assert_allclose(step(list(x)), expected, rtol=1e-5)


@pytest.mark.gpu(only=True, cards=6)
@pytest.mark.parametrize("name", ["ring", "star"])
def test_gpus_run_a_launch_whose_results_are_sharded_in_another_way(name):
    topology = jaxdec.topology.NAMES[name](3)
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:6], (3, 2)), ("node", "model"))
    chosen = streams.choose("gpu", nodes=3, devices=6, disabled=(), exchanges=2)

    @jax.jit(compiler_options=chosen.options)
    @jax.shard_map(mesh=mesh, in_specs=jax.P("node"), out_specs=jax.P("node"), axis_names={"node"})
    @chosen.apply
    def step(x):
        by_rows = jax.lax.with_sharding_constraint(x, jax.P(None, "model"))
        delta = jaxdec.Gossip(topology)(by_rows, 0)
        return jax.lax.with_sharding_constraint(delta, jax.P(None, None, "model"))

    x = np.random.default_rng(0).random((3, 8, 8), np.float32)
    np.testing.assert_allclose(x + step(x), np.tensordot(topology.matrix(0), x, 1), atol=1e-6)


@gpus.NEEDS_EMULATOR
@pytest.mark.gpu(only=True)
def test_communicators_stay_separate_and_ordered_after_an_evaluation(tmp_path):
    env = {"EMU_NCCL_LOG": str(tmp_path / "log"), ORDER: None}
    gpus.run_on_hosts(ROOT / "tests/programs/evaluating_loop.py", env=env)
    lines = list(map(json.loads, (tmp_path / "log").read_text().splitlines()))
    assert {x["parent"] for x in lines if x["op"] == "init"} == {"0"}
    assert {x["ordered"] for x in lines if x["op"] == "ncclSendRecv"} == {1}
