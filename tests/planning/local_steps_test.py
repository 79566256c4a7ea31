"""Tests the planner and the audit on runs with local steps, against times worked out directly."""

import json
import types

import numpy as np
import pytest

from configs import quickstart
from jaxdec import topology
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.contrib.peers.protocol import pacing
from jaxdec.contrib.peers.protocol.records import Speed
from jaxdec.planning.audit import audit, targets
from jaxdec.planning.audit.report import tables
from jaxdec.planning.runtime import advice, local_steps, options, peers, report
from jaxdec.run.build import build
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.model import Work
from jaxdec.runtime_model.network import Link, Network
from jaxdec.studies import timing
from tests.references.local_steps import sparse_bytes
from tests.support import runs
from tests.support.profiles import planned, written

PAIRS = topology.one_peer_exponential(4)


@pytest.mark.parametrize(
    ("graph", "size", "overlap", "delay", "fragments", "waits"),
    [
        (PAIRS, 6, "previous", 0, 1, 6),
        (PAIRS, 6, "previous", 4, 1, 2),
        (PAIRS, 6, "previous", 10, 1, 0),
        (PAIRS, 6, "previous", 2, 2, 2),  # twice 3 s, of which 2 s overlap
        (PAIRS, 25, "previous", 10, 2, 15),  # the link is never idle
        (PAIRS, 6, "step", 4, 1, 5),
        (PAIRS, 6, "none", 4, 1, 6),
        (topology.complete(4), 6, "previous", 4, 1, 5),  # a ring all-reduce sends 1.5 models
    ],
)
def test_the_wait_per_ten_steps_of_one_second(graph, size, overlap, delay, fragments, waits):
    work, sync = Work(Compute(0.75), size, update=0.25), SyncSchedule(10, delay, fragments)
    seconds = local_steps.step_seconds(work, Network(Link(1.0)), graph, overlap, sync, draws=1)
    np.testing.assert_allclose(10 * seconds, 10 + waits)


def test_a_global_average_waits_for_the_slowest_sum_of_steps():
    work, graph = Work(Compute(1.0, 0.3, "normal"), 0.0), topology.complete(8)
    seconds = local_steps.step_seconds(
        work, Network(Link(1.0)), graph, "none", SyncSchedule(9), draws=500
    )
    steps = np.random.default_rng(0).normal(1.0, 0.3, (2000, 8, 9))
    assert seconds.mean() == pytest.approx(steps.mean(2).max(1).mean(), rel=0.01)


def test_the_plan_finds_the_shortest_interval_for_each_format(tmp_path):
    """Sending the model takes 34 steps in float32, 17 in bfloat16 and 8.7 in int8."""
    link = {"compute": {"mean": 0.01}, "between": {"bandwidth": "1MB/s"}}
    profile, found = planned(tmp_path, 4, {"local_steps": 4, "outer.delay": 4}, **link)
    assert [x.name.split(", ", 1)[1] for x in found if x.name.startswith("one_peer_exp")] == [
        "H=10, delay=10, int8",
        "H=20, delay=20, bfloat16",
        "H=50, delay=50, float32",
        "H=4, delay=4, float32",
    ]
    [own] = [x for x in found if x.is_own]
    assert (own.seconds, own.nic_bytes) == pytest.approx((0.340008 / 4, 340008 / 4))
    assert "H=10, delay=10, int8, 26.50 times as fast" in report.reasons(profile, 4, found)


def test_the_plan_shrinks_a_global_average_but_not_the_all_reduce_baseline(tmp_path):
    link = {"compute": {"mean": 0.001}, "between": {"bandwidth": "1MB/s"}}
    fields = {"local_steps": 4, "outer.name": "diloco", "topology.name": "complete"}
    _, found = planned(tmp_path, 4, fields | {"wire_dtype": "bfloat16"}, **link)
    sent = {x.name: x.nic_bytes for x in found}
    assert sent["all-reduce"] == pytest.approx(1.5 * 340008 / 2)  # Always in bfloat16.
    assert sent["complete, H=4, delay=0, bfloat16"] == pytest.approx(1.5 * 340008 / 2 / 4)


def test_the_plan_sends_sparse_updates_to_every_other_node(tmp_path):
    link = {"compute": {"mean": 0.001}, "between": {"bandwidth": "1MB/s"}}
    fields = {"local_steps": 4, "outer.name": "sparseloco", "topology.name": "complete"}
    _, found = planned(tmp_path, 4, fields, **link)
    assert {x.name.split(", ")[0] for x in found} == {"all-reduce", "complete"}
    [own] = [x for x in found if x.is_own]
    config = quickstart.get_config()
    config.update_from_flattened_dict(fields | {"nodes": 4})
    sent = build(config, abstract=True).traffic.mean_bytes_sent()
    assert own.name == "complete, H=4, delay=0, sparse"
    assert (own.seconds, own.nic_bytes) == pytest.approx((0.001 + sent / 1e6, sent))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "seconds", "engine", "best", "steps"),
    [
        (4, 0.1, "host", "DiLoCo", "1 with DiLoCo, 1 with sparse updates, 1 with gossip"),
        (4, 0.1, "peers", "DiLoCo", "1 with DiLoCo, 1 with sparse updates, 2 with gossip"),
        (4, 0.001, "host", "sparse updates", "34 with DiLoCo, 15 with sparse updates, 87 with"),
        (32, 0.001, "host", "DiLoCo", "44 with DiLoCo, 151 with sparse updates, 87 with"),
        (32, 0.0004, "host", "DiLoCo", "110 with DiLoCo"),
    ],
)
def test_the_plan_advises_a_method(nodes, seconds, engine, best, steps, tmp_path):
    """The model has 340,008 bytes, 86,338 in int8 and 22,583 in int2. A sparse update has 4,870."""
    link = {"compute": {"mean": seconds}, "between": {"bandwidth": "1MB/s"}}
    profile, _ = planned(tmp_path, 2, {"local_steps": 4}, **link)
    config = quickstart.get_config()
    config.local_steps, config.engine = 4, engine
    text = advice.method(profile, options.traffic_of(config, profile), nodes)
    assert f"try {best} (" in text
    assert f"takes are {steps}" in text
    assert ("warning: exchanges need 110 local steps" if seconds < 0.001 else "gossip.") in text
    assert ("warning" in text) == (seconds < 0.001)


def _home_plan(tmp_path, *changes):
    """Returns the output and the options of `jaxdec plan` for eight peers of `pretrain:1b`."""
    model = {"name": "gpt", "bytes": 4 * 1_071_998_976}
    link = {"bandwidth": "20Mbit/s", "latency": 0.025}
    profile = written(tmp_path, model=model, compute={"mean": 6.0}, between=link)
    flags = "--config=pretrain:1b", "--config.engine=peers", f"--config.data.data_dir={tmp_path}"
    files = f"--profile={profile}", f"--json={tmp_path}/plan.json"
    done = runs.call("plan", *flags, *files, "--set", "downlink=100Mbit/s", *changes)
    assert done.returncode == 0, done.stderr
    return done.stdout, json.loads((tmp_path / "plan.json").read_text())["plans"][0]["options"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "local_steps", "gigabytes"),
    [
        # An update has 285 MB. A peer uploads 9/8 of it, in 85 % of the time, and downloads two.
        ([], 26, "105.1"),
        (["bandwidth=100Mbit/s", "downlink=500Mbit/s"], 23, "118.9"),  # The recipe's limit holds.
        (["bandwidth=4Mbit/s"], 126, "21.7"),
    ],
)
def test_the_plan_for_home_gpus(changes, local_steps, gigabytes, tmp_path):
    text, found = _home_plan(tmp_path, *changes)
    assert f"'auto' takes {local_steps} local steps" in text
    assert f"the hub sends about {gigabytes} GB per hour" in text
    assert ("warning: exchanges need" in text) == (local_steps > 100)
    own = found[0]
    assert (own["is_own"], own["local_steps"], own["name"][-4:]) == (True, local_steps, "int2")
    assert 6 < own["seconds"] < 6 / 0.95


def test_peers_wait_for_an_exchange_that_outlasts_its_delay_or_its_round():
    work = pacing.Workload("gossip", peers=2, steps=100, size=4 * 10**9, shares=(1, 0.5))
    speed = Speed(1.0, 0.0, uplink=1e9, downlink=1e18)

    def seconds(*sync):
        return peers.step_seconds(work, speed, SyncSchedule(*sync))

    lasts = 4 * pacing.POLLING
    assert seconds(10, 5) == 1
    assert seconds(10, 1) == pytest.approx((9 + lasts) / 10, rel=1e-4)
    assert seconds(10, 0, 2) == pytest.approx((10 + lasts) / 10, rel=1e-4)
    assert seconds(2, 2, 2) == pytest.approx(2, rel=1e-4)


def test_a_comparison_waits_for_each_exchange():
    config = quickstart.get_config()
    config.local_steps = 10
    run = types.SimpleNamespace(config=config, bytes_per_step=6e5, messages={})
    assert timing.predict({"local": run}, "1MB/s", 1.0)[0] == pytest.approx({"local": 1.6})


@pytest.mark.slow
@pytest.mark.weekly("ring-2")
@pytest.mark.parametrize(("graph", "models"), [("ring", 2), ("complete", 1.5)])
def test_the_audit_averages_over_local_steps_and_exchanges(graph, models):
    config = quickstart.get_config()
    config.nodes, config.topology.name, config.model.hidden = 4, graph, ()
    config.local_steps, config.outer.fragments, config.outer.delay = 10, 2, 5
    found = audit(config, targets.find("cpu:4"))
    assert not found.phases[0].schedule.gossip
    assert found.least_host_bytes == {i: x.schedule.host_bytes for i, x in found.phases.items()}
    assert found.per_step["host_bytes"] == models * 4 * 650 / 10
    assert found.allreduce.schedule.host_bytes == pytest.approx(1.5 * 4 * 650, rel=0.01)
    assert "2 of every 10 steps communicate" in tables(found)[1].caption


@pytest.mark.slow
def test_the_audit_finds_only_packed_bytes_between_sharded_nodes():
    config = quickstart.get_config()
    config.nodes, config.topology.name, config.model.hidden = 4, "complete", ()
    config.local_steps, config.outer.name, config.mesh.model = 10, "sparseloco", 2
    found = audit(config, targets.find("cpu:8"), [9], compares=False)
    [transfer] = found.phases[9].schedule.gossip
    message = sparse_bytes(640, 1 / 32) + sparse_bytes(10, 1 / 32)
    assert (transfer.kind, transfer.bytes) == ("all-gather", -(-message // 2))


@pytest.mark.slow
def test_the_audit_and_the_plan_accept_automatic_local_steps(tmp_path):
    config = quickstart.get_config()
    config.nodes, config.topology.name, config.model.hidden = 4, "ring", ()
    config.local_steps = "auto"
    found = audit(config, targets.find("cpu:4"), [0, 15], compares=False)
    assert [bool(x.schedule.gossip) for x in found.phases.values()] == [False, True]
    _, found = planned(tmp_path, 4, {"local_steps": "auto"})
    assert ["H=16" in x.name for x in found if x.is_own] == [True]
