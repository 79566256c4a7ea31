"""Tests the step-time model against event simulation and bounds, and the planning tools."""

import dataclasses
import gzip
import heapq
import itertools
import json
import os
import pathlib
import re
import subprocess
import sys
import time
from collections import defaultdict

import numpy as np
import pytest
from rich.console import Console

from configs import quickstart
from jaxdec import topology as topologies
from jaxdec.engines.simulator.ad_psgd import Cluster
from jaxdec.engines.simulator.baselines import allreduce_ends, dpsgd_ends
from jaxdec.engines.simulator.clock import GradientTimes, NicQueues
from jaxdec.errors import ConfigError
from jaxdec.planning.runtime import fitting, options, report, traces
from jaxdec.planning.runtime.profile import load
from jaxdec.run.compiled_step import TrainStep
from jaxdec.runtime_model.compute import DISTRIBUTIONS, Compute
from jaxdec.runtime_model.model import OVERLAPS, Work, ends, step_seconds
from jaxdec.runtime_model.network import Link, Network, NetworkRound
from jaxdec.tools import calibrate
from tests import ROOT
from tests.references.step_time import least_seconds, slowest_seconds
from tests.support import runs
from tests.support.profiles import planned, written

LINK = Link(bandwidth=100.0, latency=0.01)
GRAPHS = [
    topologies.ring(5),
    topologies.one_peer_exponential(6),
    topologies.exponential(8),
    topologies.alternating_exponential_ring(8),
    topologies.random_matching(7, period=3),
]


def events(seconds, work, link, graph):
    """Returns step end times by event simulation with full overlap; seconds is [steps, nodes]."""
    steps, n = seconds.shape
    found = np.zeros((steps, n))
    queue, count = [], itertools.count()
    free, came = np.zeros(n), defaultdict(int)
    computed, part = np.zeros(n, bool), np.zeros(n, int)
    step = np.zeros(n, int)
    busy = np.zeros(n, bool)

    def exchanges(at):
        return [each.source for each in graph.rounds[at % graph.period]]

    def at(when, act, *args):
        heapq.heappush(queue, (when, next(count), act, args))

    def send(now, node, of_step, bucket):
        if of_step == steps:
            return
        targets = [i for s in exchanges(of_step) for i in range(n) if s[i] == node != i]
        free[node] = max(now, free[node])
        free[node] += len(targets) * work.size / work.buckets / link.bandwidth
        for target in targets:
            at(free[node] + link.latency, arrive, target, of_step, bucket)

    def arrive(now, node, of_step, bucket):
        came[node, of_step, bucket] += 1
        advance(now, node)

    def compute(now, node):
        computed[node] = True
        advance(now, node)

    def advance(now, node):
        if step[node] == steps or not computed[node] or busy[node]:
            return
        needed = sum(s[node] != node for s in exchanges(step[node]))
        if came[node, step[node], part[node]] == needed:
            busy[node] = True
            at(now + work.update / work.buckets, update, node)

    def update(now, node):
        busy[node] = False
        send(now, node, step[node] + 1, part[node])
        part[node] += 1
        if part[node] == work.buckets:
            found[step[node], node] = now
            computed[node], part[node] = False, 0
            step[node] += 1
            if step[node] < steps:
                at(now + seconds[step[node], node], compute, node)
        advance(now, node)

    for node in range(n):
        for bucket in range(work.buckets):
            send(0.0, node, 0, bucket)
        at(seconds[0, node], compute, node)
    while queue:
        now, _, act, args = heapq.heappop(queue)
        act(now, *args)
    return found


@pytest.mark.parametrize("graph", GRAPHS, ids=lambda graph: graph.name)
@pytest.mark.parametrize("size", [20.0, 100.0, 300.0])
def test_the_recursion_matches_an_event_simulation(graph, size):
    work = Work(Compute(1.0, 0.5), size, update=0.06, buckets=3)
    drawn = list(work.compute.draw(30, graph.n, 2, seed=1))
    ours = np.stack(list(ends(drawn, work, Network(LINK), graph, "previous")))
    for draw in range(2):
        theirs = events(np.stack(drawn)[..., draw], work, LINK, graph)
        np.testing.assert_allclose(ours[..., draw], theirs, rtol=1e-9)


def test_it_agrees_with_the_virtual_clock():
    """Covers pairwise gossip that overlaps the gradient, and all-reduce that follows it."""
    n, steps = 6, 20
    seconds = np.random.default_rng(0).uniform(0.5, 2.0, (n, steps))

    work, network = Work(Compute(1.0), 40.0), Network(Link(float("inf"), 0.4))

    def cluster():
        times = GradientTimes(n, seconds.ravel())  # each worker starts at its own row
        return Cluster(n, times, NicQueues(n, network), 40.0)

    pairs = topologies.one_peer_ring(n)
    drawn = list(seconds.T[..., np.newaxis])
    ours = np.stack(list(ends(drawn, work, network, pairs, "step")))[..., 0]
    np.testing.assert_allclose(ours, list(dpsgd_ends(cluster(), pairs, steps)), rtol=1e-12)
    ours = np.stack(list(ends(drawn, work, network, topologies.complete(n), "none")))[..., 0]
    theirs = np.array(list(allreduce_ends(cluster(), steps)))
    np.testing.assert_allclose(ours, np.broadcast_to(theirs[:, np.newaxis], ours.shape), rtol=1e-12)


@pytest.mark.parametrize("bandwidth", [20.0, 200.0])
def test_planner_and_simulator_agree_on_bucketed_all_reduce(bandwidth):
    n, steps, graph = 6, 20, topologies.complete(6)
    seconds = np.random.default_rng(0).uniform(0.5, 2.0, (n, steps))
    network = Network(Link(bandwidth))
    work = Work(Compute(1.0), 40.0, buckets=4)
    ours = np.stack(list(ends(list(seconds.T[..., np.newaxis]), work, network, graph, "backward")))
    cluster = Cluster(n, GradientTimes(n, seconds.ravel()), NicQueues(n, network), 40.0)
    theirs = list(allreduce_ends(cluster, steps, bucket_bytes=10.0))
    np.testing.assert_allclose(ours[:, 0, 0], theirs, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", OVERLAPS)
@pytest.mark.parametrize("bandwidth", [50.0, 160.0, 1000.0])
def test_no_step_is_shorter_than_its_bound_and_equal_ones_meet_it(overlap, bandwidth):
    network = Network(Link(bandwidth))
    for graph in (
        topologies.complete(8),
        topologies.ring(8),
        topologies.one_peer_exponential(8),
        topologies.alternating_exponential_ring(8),
        topologies.star(5),
    ):
        alike = Work(Compute(1.0), 100.0, update=0.05, buckets=4)
        least = least_seconds(alike, network, graph, overlap)
        found = step_seconds(alike, network, graph, overlap, steps=60, draws=1)
        assert found >= least * (1 - 1e-9), graph.name
        if "alternating" not in graph.name and "star" not in graph.name:
            np.testing.assert_allclose(found, least, rtol=1e-9, err_msg=graph.name)
        varied = dataclasses.replace(alike, compute=Compute(1.0, 0.4))
        least = least_seconds(varied, network, graph, overlap)
        found = step_seconds(varied, network, graph, overlap, steps=200, draws=50)
        assert found.mean() >= least * 0.995, graph.name


def test_all_reduce_waits_for_the_slowest():
    work = Work(Compute(1.0, 0.4, "normal", correlation=0.3), 100.0)
    network, complete = Network(Link(200.0)), topologies.complete(8)
    found = step_seconds(work, network, complete, "none", steps=400, draws=100)
    least = least_seconds(work, network, complete, "none")
    np.testing.assert_allclose(found.mean(), least, rtol=2e-3)


@pytest.mark.parametrize("distribution", DISTRIBUTIONS)
@pytest.mark.parametrize("correlation", [0.0, 0.6])
def test_distributions_have_their_mean_deviation_and_correlation(distribution, correlation):
    samples = tuple(np.random.default_rng(0).gamma(3.0, size=300))
    compute = Compute(2.0, 0.2, distribution, correlation, samples)
    (drawn,) = compute.draw(1, 4, 100_000)
    np.testing.assert_allclose(drawn.mean(), 2.0, rtol=5e-3)
    np.testing.assert_allclose(drawn.std(), 0.4, rtol=2e-2)
    found = np.corrcoef(drawn)[0, 1:]
    np.testing.assert_allclose(found, correlation, atol=0.06)  # the parameter applies to z
    np.testing.assert_allclose(drawn.max(axis=0).mean(), slowest_seconds(compute, 4), rtol=5e-3)


def test_hierarchical_gossip_sends_one_model_per_host():
    """Without hierarchy, a round between two hosts of four devices sends four times as much."""
    inside = Link(1e4)
    network = Network(Link(100.0), inside, devices=4)
    hosts = topologies.hierarchical(topologies.one_peer_exponential(2), 4)
    flat = topologies.one_peer_exponential(8)
    assert NetworkRound(hosts, 0, network, 50.0).bytes_sent == 50.0
    assert [NetworkRound(flat, phase, network, 50.0).bytes_sent for phase in range(3)] == [
        50,
        100,
        200,
    ]
    work = Work(Compute(0.1), 50.0)
    seconds = [
        step_seconds(work, network, graph, "step", steps=60, draws=1).item()
        for graph in (hosts, flat)
    ]
    # Half a second between hosts; two thirds of a model twice inside. Flat: (½ + 1 + 2)/3.
    np.testing.assert_allclose(seconds, [0.5 + 2 * 0.75 * 50 / 1e4, 3.5 / 3], rtol=1e-6)


def test_all_reduces_by_hand():
    network = Network(Link(100.0, 1.0), Link(1000.0, 0.1), devices=4, all_reduce="hierarchical")
    cost = network.sum_cost(8, 200.0)
    np.testing.assert_allclose(cost, (2 * 0.75 * 0.2 + 2 * 0.5 * 2.0, 6 * 0.1 + 2 * 1.0))
    ring = dataclasses.replace(network, all_reduce="ring").sum_cost(8, 200.0)
    np.testing.assert_allclose(ring, (2 * 7 / 8 * 2.0, 14.0))
    tree = dataclasses.replace(network, all_reduce="tree").sum_cost(8, 200.0)
    np.testing.assert_allclose(tree, (4.0, 6.0))


def test_messages_queue_at_the_centre_of_a_star():
    star, network = topologies.star(5), Network(Link(100.0))
    arrived = NetworkRound(star, 0, network, 100.0).transfer(np.zeros((5, 1)), {})
    np.testing.assert_allclose(arrived.ravel(), 4.0)


@pytest.mark.parametrize(("hidden", "seconds"), [(1.0, 1.0), (0.5, 1.1), (0.0, 1.6)])
def test_partial_overlap_exposes_the_remainder(hidden, seconds):
    work = Work(Compute(1.0), 30.0, hidden=hidden)  # twice, to two neighbours
    found = step_seconds(work, Network(Link(100.0)), topologies.ring(3), "step", draws=1)
    np.testing.assert_allclose(found, seconds)


@pytest.mark.slow
def test_256_nodes_for_1000_steps_a_hundred_times():
    work = Work(Compute(1.0, 0.1), 100.0, 0.01, buckets=4)
    began = time.process_time()
    graph = topologies.one_peer_exponential(256)
    found = step_seconds(work, Network(Link(120.0)), graph, "previous", steps=1000, draws=100)
    assert found.shape == (100,)
    assert time.process_time() - began < 20


def test_a_profile_is_read_as_it_was_saved(tmp_path):
    profile = load(written(tmp_path))
    assert profile.between.bandwidth == 12.5e6
    profile.save(tmp_path / "again.json")
    assert load(tmp_path / "again.json") == profile
    changed = load(tmp_path / "again.json", {"bandwidth": "1Gbit/s", "compute_std": "0.3"})
    assert (changed.between.bandwidth, changed.compute.std) == (125e6, 0.3)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"version": 2}, "version=2 is not 1"),
        ({"between": {"latency": 1e-4}}, "between.bandwidth is missing"),
        ({"between": {"bandwidth": -5}}, "between.bandwidth=-5 must be above 0"),
        (
            {"between": {"bandwidth": "fast"}},
            "between.bandwidth=fast is not a bandwidth; use a value such as",
        ),
        ({"between": {"bandwidth": 1e9, "permute": 1.5}}, "between.permute=1.5 must be at most 1"),
        ({"engine": "hosts"}, "engine='hosts' is unknown; did you mean host?"),
        ({"compute": {"mean": 0.1, "sdt": 1}}, "compute.sdt is unknown; did you mean std?"),
        ({"compute": {"mean": True}}, "compute.mean=True must be a number"),
        ({"compute": {}}, "compute.mean is missing; add it, or a device"),
        ({"devices": 4}, "'inside' is required because each host has 4 devices"),
        ({"compute": {"mean": 1, "distribution": "empirical"}}, "needs compute.samples with two"),
    ],
)
def test_bad_profiles(tmp_path, changes, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        load(written(tmp_path, **changes))


def test_a_low_rate_needs_a_unit(tmp_path):
    with pytest.raises(ConfigError, match="bandwidth=25 has no unit; write '25Gbit/s'"):
        load(written(tmp_path), {"bandwidth": "25"})
    for rate, read in ("25B/s", 25), ("3e9", 3e9):
        assert load(written(tmp_path), {"bandwidth": rate}).between.bandwidth == read


@pytest.mark.slow
def test_gossip_wins_on_slow_links_and_all_reduce_where_nothing_is_to_gain(tmp_path):
    profile, slow = planned(tmp_path, 8)
    assert slow[0].name != options.ALL_REDUCE
    assert slow[0].speedup[0] > 1.5
    assert "use gossip on" in report.reasons(profile, 8, slow)
    alike = {"compute": {"mean": 0.02}, "between": {"bandwidth": "100Gbit/s"}}
    profile, fast = planned(tmp_path, 8, **alike)
    assert fast[0].name == options.ALL_REDUCE
    assert "use all-reduce in bfloat16" in report.reasons(profile, 8, fast)


def test_peers_wait_for_their_hub_only_in_short_rounds(tmp_path):
    def seconds(local_steps):
        fields = {"engine": "peers", "local_steps": local_steps, "outer.delay": local_steps}
        link = {"bandwidth": "100Gbit/s", "latency": 0.05}
        _, found = planned(tmp_path, 4, fields, compute={"mean": 0.1}, between=link)
        return next(x.seconds for x in found if x.is_own)

    # Eight round trips take 0.8 s, of which half of a round's 1 s is hidden.
    assert seconds(10) - seconds(20) == pytest.approx(0.3 / 10, abs=1e-3)


def test_unstable_topologies_are_marked(tmp_path):
    fields = {"algorithm.name": "decentlam", "algorithm.order": "awc"}
    fields |= {"algorithm.weight_decay": None, "algorithm.momentum": 0.9}
    _, found = planned(tmp_path, 8, fields)
    by_name = {each.name: each for each in found}
    assert "unstable" in by_name["one_peer_exponential"].problem
    assert by_name["ring"].problem is None
    assert all(each.problem is None for each in found[:2])


@pytest.mark.parametrize(
    ("nodes", "fields", "changes", "message"),
    [
        (
            8,
            {"model.hidden": (64,)},
            {},
            "the profile is for model.name='mlp' with model.bytes=340008",
        ),
        (8, {"engine": "host", "wire_compression": True}, {}, "True cannot be planned"),
        (8, {"local_steps": 4, "outer.delay": 5}, {}, "delay=5 must be an integer from 0 to"),
        (6, {"topology.name": "hypercube"}, {}, "--nodes=6: config: topology hypercube: n=6 must"),
        (6, {}, {"devices": 4, "inside": {"bandwidth": 1e9}}, "--nodes=6 must be a multiple of"),
    ],
)
def test_bad_plans(tmp_path, nodes, fields, changes, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        planned(tmp_path, nodes, fields, **changes)


def test_the_command_plans(tmp_path):
    audit = tmp_path / "audit.json"
    shares, rest = ("flops_in_flight_share", "compute_in_flight_share"), {"gossip_bytes": 1}
    phases = [dict.fromkeys(shares, x) | rest | {"sent_at": []} for x in (1.0, 0.5)]
    audit.write_text(json.dumps({"phases": phases, "gossips": True, "allreduce": None}))
    flags = ["--config=configs/quickstart.py", f"--profile={written(tmp_path)}", "--nodes=4"]
    flags += [f"--json={tmp_path / 'plan.json'}", f"--audit={audit}"]
    done = runs.call("plan", *flags, "--set", "bandwidth=1Gbit/s", "latency=0", "engine=spmd")
    assert done.returncode == 0, done.stderr
    assert "note: these predictions are not calibrated" in done.stdout
    plan = json.loads((tmp_path / "plan.json").read_text())
    assert plan["profile"]["between"]["bandwidth"] == 125e6
    assert plan["profile"]["hidden"] == 0.5


def test_names_stay_whole_in_a_narrow_terminal(tmp_path, capsys):
    ring = "alternating_exponential_ring"
    _, found = planned(tmp_path, 16, {"topology.name": ring}, devices=4, inside={"bandwidth": 1e9})
    Console(width=80).print(report.table(16, 4, found))
    assert ring in capsys.readouterr().out


def test_the_picture_is_drawn(tmp_path):
    profile = load(written(tmp_path))
    sent = options.traffic_of(quickstart.get_config(), profile)
    assert report.picture(profile, topologies.ring(4), "previous", sent).axes


@pytest.mark.parametrize("model", [400, 300_000, 10**8])
def test_the_calibrated_bandwidth_does_not_depend_on_the_model(model):
    """The link has 1 GB/s and a latency of 100 µs, and the times have errors of 5 %."""
    sizes, rng = calibrate.sizes_of(model), np.random.default_rng(0)
    for errors in rng.normal(1, 0.05, (20, len(sizes))):
        times = (1e-4 + np.array(sizes) / 1e9) * errors
        points = [fitting.Point("permute", 2, *each) for each in zip(sizes, times, strict=True)]
        assert fitting.line(points).rate == pytest.approx(1e9, rel=0.2)


def test_times_that_do_not_grow_with_the_message_give_a_finite_bandwidth():
    points = [fitting.Point("permute", 2, size, 1 - size / 1e5) for size in (10, 100, 1000)]
    assert fitting.line(points).rate == pytest.approx(1000 / fitting.FAR, rel=0.02)


@pytest.mark.slow
def test_a_machine_is_calibrated_and_planned_for(tmp_path, monkeypatch):
    """With one process, links within the host are measured and the NIC's bandwidth is given."""
    config = quickstart.get_config()
    config.schedule.update(name="steps", boundaries=(100,))
    monkeypatch.setattr(calibrate, "STEPS", 5)
    with pytest.raises(ConfigError, match="NIC's bandwidth as --link=25Gbit/s"):
        calibrate.calibrate(config)
    profile = calibrate.calibrate(config, bandwidth=125e6)
    profile.save(tmp_path / "profile.json")
    profile = load(tmp_path / "profile.json")
    assert (profile.devices, profile.engine, profile.between.bandwidth) == (8, "serial", 125e6)
    assert profile.inside.bandwidth > 1e6
    assert 0 < profile.compute.mean < runs.HANGS
    assert len(profile.calibration.points) == 2 * calibrate.SIZES
    found = options.options(profile, config, options.traffic_of(config, profile), 16)
    assert found[0].seconds > profile.compute.mean


@pytest.mark.slow
@pytest.mark.weekly("extra0")
@pytest.mark.parametrize(
    "extra",
    [[], ["--config.algorithm.name=dmsgd", "--config.local_steps=5", "--config.outer.delay=2"]],
)
def test_processes_are_calibrated(tmp_path, extra):
    pytest.importorskip("mpi4py")
    mpirun = pathlib.Path(sys.executable).parent / "mpirun"
    command = [
        mpirun,
        "--allow-run-as-root",
        "--oversubscribe",
        "-n",
        "2",
        sys.executable,
        "-m",
        "jaxdec",
        "calibrate",
    ]
    flags = ["--config=configs/quickstart.py", "--config.engine=host", "--config.nodes=2"]
    done = subprocess.run(
        [*command, *flags, *extra, f"--out={tmp_path / 'profile.json'}"],
        cwd=ROOT,
        env=os.environ | {"JAX_NUM_CPU_DEVICES": "1"},
        capture_output=True,
        text=True,
        check=False,
        timeout=runs.HANGS,
    )
    assert done.returncode == 0, done.stderr
    profile = load(tmp_path / "profile.json")
    assert (profile.engine, profile.calibration.nodes) == ("host", (2, 2))
    assert profile.between.bandwidth > 1e6


@pytest.mark.slow
@pytest.mark.parametrize("axis", ["data", "model"])
def test_calibration_times_each_device_on_its_share_of_the_batch(axis, monkeypatch):
    rows, call = set(), TrainStep.__call__

    def watched(self, state, batch, phase):
        rows.update(x.data.shape for x in batch["labels"].addressable_shards)
        return call(self, state, batch, phase=phase)

    monkeypatch.setattr(TrainStep, "__call__", watched)
    monkeypatch.setattr(calibrate, "SIZES", 1)
    config = quickstart.get_config()
    config.update(nodes=4, batch_size=4 * 4 * 13, mesh={axis: 4}, model={"hidden": ()})
    assert calibrate.calibrate(config, bandwidth=1e9).batch == 13 * (64 + 1)
    assert rows == {(1, 13)}
    config.mesh[axis] = 16
    with pytest.raises(ConfigError, match="= 16 devices, but found 8; use that many"):
        calibrate.calibrate(config, bandwidth=1e9)


def test_seconds_of_a_trace(tmp_path):
    """Two executions of a program; operations overlap, and collectives do not count."""

    def ran(name, start, seconds, run, module="jit_step"):
        args = {"hlo_op": name, "hlo_module": module, "run_id": run}
        return {"ph": "X", "ts": 1e6 * start, "dur": 1e6 * seconds, "name": name, "args": args}

    events = [
        ran("dot.1", 0.0, 2.0, "1"),
        ran("fusion", 1.0, 2.0, "1"),
        ran("collective-permute-done.3", 3.0, 5.0, "1"),
        ran("dot.1", 10.0, 1.5, "2"),
        ran("copy", 20.0, 0.5, "3", module="jit_other"),
        {"ph": "M", "name": "process_name", "args": {"name": "/host:CPU"}},
    ]
    with gzip.open(tmp_path / "vm.trace.json.gz", "wt") as file:
        json.dump({"traceEvents": events}, file)
    assert traces.step_seconds(tmp_path).tolist() == [3.0, 1.5]
    with pytest.raises(
        ConfigError, match=r"holds no trace; record one with --config\.profile_steps"
    ):
        traces.step_seconds(tmp_path / "nothing")


def test_a_trace_that_cannot_be_opened_is_not_called_damaged(tmp_path):
    (tmp_path / "a.trace.json.gz").mkdir()
    with pytest.raises(ValueError, match="cannot be read"):
        traces.step_seconds(tmp_path)
