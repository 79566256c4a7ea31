"""Tests the simulator's event timing, and that its models match those of the real engine."""

import heapq
import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.sparse import linalg

import jaxdec
from jaxdec.engines.asynchronous.replica import NodeModel, Replica
from jaxdec.engines.simulator.ad_psgd import AdPsgd, Cluster, TimingOnlyReplica, no_gradient
from jaxdec.engines.simulator.baselines import ParameterServer, allreduce_ends, dpsgd_ends
from jaxdec.engines.simulator.check import resolve_config
from jaxdec.engines.simulator.clock import PRESETS, Clock, GradientTimes, NicQueues
from jaxdec.engines.simulator.statistics import GradientStatistics, gap, mean_mixing_matrix, odds
from jaxdec.engines.simulator.timing import simulate_timing
from jaxdec.errors import ConfigError, TrainingDivergedError
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Link, Network
from jaxdec.tools import replay
from jaxdec.topology import pairs as graph
from jaxdec.trainer.trainer import simulate, train_and_evaluate
from tests.references import algorithms as reference
from tests.support import runs
from tests.support.asynchronous_configs import SGD, asynchronous_config

RATE = 0.05
ALLREDUCE = SGD | {"algorithm.name": "allreduce", "clock.method": "allreduce"}
DPSGD = SGD | {"algorithm.name": "awc_dmsgd", "clock.method": "dpsgd"}
SERVER = SGD | {"clock.method": "parameter_server", "algorithm.name": "dsgd"}
METHODS = {"ad_psgd": SGD, "allreduce": ALLREDUCE, "dpsgd": DPSGD, "parameter_server": SERVER}
SMALL = {"steps": 40, "eval_every": 20, "clock.spread": 0.2}


class Fixed:
    """Fixed gradient times for each worker."""

    def __init__(self, *seconds):
        self._seconds = seconds

    def next(self, worker):
        return self._seconds[worker]


def _nics(n, latency=0.0, bandwidth=float("inf"), devices=1, **fields):
    return NicQueues(n, Network(Link(bandwidth, latency), devices=devices), **fields)


def _still(n):
    return [TimingOnlyReplica() for _ in range(n)]


def _pairs(topology):
    return graph.pairs(topology).asks


def _measured(course, n):
    throughput = GradientStatistics(n)
    for applied in course:
        throughput.add(applied)
    return throughput.summary()


def _descent(X, A, B, mode="delta"):
    """Returns SGD replicas and their gradient function, in float64."""

    def replica(x):
        update = jax.jit(lambda grads, opt_state, params, step: (params - RATE * grads, opt_state))
        return Replica(NodeModel(jnp.asarray(x), (), ()), update, mode)

    def gradient(worker, model, number):
        del number
        x = model.params
        return (), A[worker].T @ (A[worker] @ x - B[worker]), ()

    return [replica(x) for x in X], gradient


def test_without_delays_it_is_the_recursion_of_the_paper():
    """Checks X ← W X − γ G on a path graph, where G is one worker's stale gradient."""
    n, total, seconds = 3, 40, (1.0, 2**0.5, 3**0.5)
    A, B = (np.asarray(each) for each in reference.least_squares(n, 5, 4, noise=0.1, seed=0))
    X = np.random.default_rng(1).normal(size=(n, 4))
    with jax.enable_x64(True):
        replicas, gradient = _descent(X, A, B)
        cluster = Cluster(n, Fixed(*seconds), _nics(n), 1.0)
        applied = list(AdPsgd(cluster, replicas, gradient, total, {0: (1,), 2: (1,)}))
        found = np.array([replica.model.params for replica in replicas])
    assert found.dtype == np.float64

    X, read = X.copy(), X.copy()
    queue, begun, times = [(seconds[i], i) for i in range(n)], n, []
    heapq.heapify(queue)
    while queue:
        now, i = heapq.heappop(queue)
        times.append((now, i))
        X[i] -= RATE * A[i].T @ (A[i] @ read[i] - B[i])
        read[i] = X[i]
        if i != 1:
            apart = np.eye(n)[i] - np.eye(n)[1]
            X = (np.eye(n) - np.outer(apart, apart) / 2) @ X
        if begun < total:
            begun += 1
            heapq.heappush(queue, (now + seconds[i], i))
    np.testing.assert_allclose([each[1::-1] for each in applied], times, rtol=1e-12)
    np.testing.assert_allclose(found, X, rtol=1e-12)


@pytest.mark.parametrize("mode", ["delta", "strict"])
def test_the_real_engine_replays_simulated_events_bitwise(mode):
    n, total = 6, 300
    A, B = (np.float32(each) for each in reference.least_squares(n, 5, 4, noise=0.1, seed=0))
    X = np.random.default_rng(1).normal(size=(n, 4)).astype(np.float32)
    replicas, gradient = _descent(X, A, B, mode)
    cluster = Cluster(n, GradientTimes(n, Compute(1.0, 0.3)), _nics(n, 0.1, 10.0), 4.0)
    course = AdPsgd(cluster, replicas, gradient, total, _pairs(jaxdec.topology.ring(n)), mode)
    assert len(list(course)) == total
    again, gradient = _descent(X, A, B, mode)
    events = [replica.events for replica in replicas]
    replay.Replay(again, events, lambda *each: gradient(*each)[1:]).until(list(map(len, events)))
    for one, other in zip(replicas, again, strict=True):
        np.testing.assert_array_equal(one.model.params, other.model.params)


def _exchanges(replica):
    """Returns the events that concern exchanges."""
    return [event.kind for event in replica.events if event.kind in ("snapshot", "average")]


def _amid(replica):
    """Gradients that were applied while an exchange was under way."""
    exchanging, found = False, 0
    for event in replica.events:
        found += exchanging and event.kind == "apply"
        exchanging = {"snapshot": True, "average": False}.get(event.kind, exchanging)
    return found


@pytest.mark.parametrize("mode", ["delta", "strict"])
def test_a_gradient_waits_for_an_exchange_in_strict_mode_alone(mode):
    """Gradients of 1 s, exchanges of 2.5 s."""
    n = 4
    A, B = (np.float32(each) for each in reference.least_squares(n, 5, 4, noise=0.1, seed=0))
    replicas, gradient = _descent(np.zeros((n, 4), np.float32), A, B, mode)
    cluster = Cluster(n, GradientTimes(n, Compute(1.0)), _nics(n, 2.5), 0.0)
    course = AdPsgd(cluster, replicas, gradient, 80, _pairs(jaxdec.topology.ring(n)), mode)
    summary = _measured(course, n)
    amid = sum(map(_amid, replicas))
    for replica in replicas:  # exchanges never overlap, even with several requesters
        kinds = _exchanges(replica)
        assert kinds == ["snapshot", "average"] * (len(kinds) // 2)
    if mode == "delta":
        assert summary["virtual_seconds"] == 20
        assert amid > 0
    else:
        assert summary["virtual_seconds"] > 40
        assert amid == 0


def _timed(n, asks, total, mode="delta", compute=None, **network):
    compute = compute or GradientTimes(n, Compute(1.0))
    cluster = Cluster(n, compute, _nics(n, **network), 1.0)
    course = AdPsgd(cluster, _still(n), no_gradient, total, asks, mode)
    return _measured(course, n), course


def test_staleness_counts_the_updates_of_all_and_the_averages_of_oneself():
    """Worker 1 takes 10.6 s; meanwhile worker 0 applies ten, and both average as often."""
    cluster = Cluster(2, Fixed(1.0, 10.6), _nics(2), 1.0)
    course = AdPsgd(cluster, _still(2), no_gradient, 40, {0: (1,)})
    applied = [each for each in course if each.worker == 1]
    assert [each.staleness for each in applied] == [10, 11, 10, 5]
    assert [each.own_staleness for each in applied] == [10, 11, 10, 5]
    assert course.pair_counts == {(0, 1): 36}


@pytest.mark.slow
@pytest.mark.weekly("2.0")
@pytest.mark.parametrize("factor", [2.0, 100.0])
def test_a_slow_worker_does_not_slow_the_others(factor):
    n, steps, asks = 16, 2000, _pairs(jaxdec.topology.complete_bipartite(16))
    rates = []
    for slow in (1.0, factor):
        compute = GradientTimes(n, Compute(1.0, 0.2), slow_factor=slow)
        summary, _ = _timed(n, asks, n * steps, compute=compute, latency=0.1, bandwidth=5.0)
        rates.append(summary["gradients_per_virtual_second_workers"])
    assert rates[1][0] < 1.2 / factor
    assert min(np.divide(rates[1][1:], rates[0][1:])) >= 0.95
    assert min(rates[1][1:]) > 0.95


def test_a_step_of_allreduce_is_the_slowest_gradient_and_a_ring():
    n, size, latency, bandwidth, link = 5, 60.0, 0.25, 8.0, 3.0
    draw = GradientTimes(n, Compute(1.0, 0.5), seed=3)
    slowest = [max(draw.next(worker) for worker in range(n)) for _ in range(4)]
    nics = _nics(n, latency, bandwidth, slow_link=link)
    again = GradientTimes(n, Compute(1.0, 0.5), seed=3)
    ends = list(allreduce_ends(Cluster(n, again, nics, size), 4))
    ring = 2 * (n - 1) / n * size / (bandwidth / link) + 2 * (n - 1) * latency
    np.testing.assert_allclose(np.diff([0, *ends]), np.array(slowest) + ring)
    assert nics.sent == 4 * 2 * (n - 1) * size


@pytest.mark.parametrize("waits", [False, True])
def test_gossip_waits_for_the_neighbours_of_a_round_alone(waits):
    """The max-plus recursion, dense: F⁺ᵢ = max(Fᵢ + cᵢ, max_j Fⱼ + d), or Fⱼ + cⱼ + d."""
    n, delay, topology = 8, 1.5, jaxdec.topology.one_peer_exponential(8)
    draw = GradientTimes(n, Compute(1.0, 0.8), seed=1)
    expected, F = [], np.zeros(n)
    for step in range(9):
        computed = F + [draw.next(worker) for worker in range(n)]
        met = np.where(topology.matrix(step) > 0, 0.0, -np.inf)
        np.fill_diagonal(met, -np.inf)
        F = np.maximum(computed, (met + (computed if waits else F) + delay).max(axis=1))
        expected.append(F)
    again = GradientTimes(n, Compute(1.0, 0.8), seed=1)
    cluster = Cluster(n, again, _nics(n, delay), 4.0)
    np.testing.assert_allclose(list(dpsgd_ends(cluster, topology, 9, waits)), expected)


def test_a_parameter_servers_throughput_ends_at_its_nic():
    """With 1 s transfers and 4 s gradients, throughput is n/6 per second, capped at one."""
    rates = {}
    for n in (1, 3, 6, 24):
        cluster = Cluster(n, GradientTimes(n, Compute(4.0)), _nics(n, bandwidth=10.0), 10.0)
        course = ParameterServer(cluster, TimingOnlyReplica(), no_gradient, 60 * n)
        summary = _measured(course, n)
        rates[n] = summary["gradients_per_virtual_second"]
        assert cluster.network.sent == 2 * 60 * n * 10.0
    np.testing.assert_allclose(list(rates.values()), [1 / 6, 0.5, 1.0, 1.0], rtol=0.02)
    # A worker in the server's queue has not read the model yet.
    assert summary["staleness_max"] <= 6


def test_workers_of_a_host_share_its_nic():
    """Exchanges between two hosts queue at their NICs."""
    asks = {i: (i + 2,) for i in (0, 1)}
    fields = {"mode": "strict", "bandwidth": 0.5}
    apart, _ = _timed(4, asks, 400, **fields)
    shared, _ = _timed(4, asks, 400, **fields, devices=2)
    within, _ = _timed(4, {0: (1,), 2: (3,)}, 400, **fields, devices=2)
    assert within["virtual_seconds"] == 100
    assert apart["virtual_seconds"] == pytest.approx(200, rel=0.05)
    assert shared["virtual_seconds"] > 1.3 * apart["virtual_seconds"]


def test_messages_queue_at_sender_and_receiver():
    """Worker 0 sends to 1 and then to 2, while a message from 3 to 1 queues at the switch."""
    clock, nics, found = Clock(), _nics(4, latency=1.0, bandwidth=10.0), {}

    def send(source, target):
        nics.send(clock, source, target, 40.0, lambda: found.update({(source, target): clock.now}))

    clock.at(0.0, lambda: (send(0, 1), send(0, 2)))
    clock.at(2.0, lambda: send(3, 1))
    clock.at(3.0, lambda: send(3, 2))
    while clock.advance():
        pass
    assert found == {(0, 1): 5.0, (0, 2): 9.0, (3, 1): 9.0, (3, 2): 13.0}


def _sent(nics, sizes):
    """Returns the arrival times of models that are sent in sequence."""
    clock, found = Clock(), []
    for size in sizes:
        nics.send(clock, 0, 1, size, lambda: found.append(clock.now))
        while clock.advance():
            pass
    return np.array(found)


def test_traffic_of_others_takes_its_share():
    sizes = np.random.default_rng(0).exponential(50.0, 400)
    alone, shared = (
        _sent(_nics(2, bandwidth=10.0, traffic_share=share, traffic_seconds=0.5, seed=1), sizes)
        for share in (0.0, 0.9)
    )
    np.testing.assert_allclose(np.diff(alone), sizes[1:] / 10)
    assert np.all(np.diff(shared) >= sizes[1:] / 10 - 1e-9)
    assert np.all(np.diff(shared) <= sizes[1:] + 1e-9)
    # The slower of two NICs decides; each runs at a tenth of its speed half of the time.
    assert 1 / 0.55 < shared[-1] / alone[-1] < 1 / 0.3


def test_draws_have_their_mean_spread_and_pauses():
    plain = GradientTimes(2, Compute(0.3, 0.5), slow_factor=4.0, seed=5)
    fast = np.array([plain.next(1) for _ in range(20_000)])
    slow = np.array([plain.next(0) for _ in range(20_000)])
    assert fast.mean() == pytest.approx(0.3, rel=0.02)
    assert fast.std() / fast.mean() == pytest.approx(0.5, rel=0.05)
    assert slow.mean() == pytest.approx(1.2, rel=0.02)
    paused = GradientTimes(1, Compute(1.0), pause_probability=0.25, pause_seconds=8.0)
    assert np.mean([paused.next(0) for _ in range(10_000)]) == pytest.approx(3.0, rel=0.05)


def test_the_mean_mixing_matrix_and_its_gap():
    """On a ring of four, p = 1/4 an edge: λ₂(Σ p L) = 1/2, and ρ = 3/4."""
    asks = _pairs(jaxdec.topology.ring(4))
    assert gap(mean_mixing_matrix(odds(asks), 4)) == pytest.approx(0.25)
    compute = GradientTimes(4, Compute(1.0, 0.5))
    _, course = _timed(4, asks, 4 * 4000, compute=compute, latency=0.1)
    W = mean_mixing_matrix(course.pair_counts, 4)
    np.testing.assert_allclose(W.sum(axis=1), 1)
    assert gap(W) == pytest.approx(0.25, abs=0.01)


def test_the_gap_of_many_workers_needs_no_dense_matrix(monkeypatch):
    """A ring has λ₂(L) = 4 sin²(π / n), and a hypercube 2."""
    n = 8192
    ring = {(i, (i + 1) % n): 1 for i in range(n)}
    cube = {(i, i | 2**k): 1 for i in range(n) for k in range(13) if not i & 2**k}
    monkeypatch.delattr(np.linalg, "eigvalsh")
    assert gap(mean_mixing_matrix(ring, n)) == pytest.approx(
        2 * np.sin(np.pi / n) ** 2 / n, rel=1e-4, abs=0
    )
    assert gap(mean_mixing_matrix(cube, n)) == pytest.approx(1 / len(cube), rel=1e-6)
    assert gap(mean_mixing_matrix({(0, 1): 1}, n)) == 0


def test_the_gap_of_the_default_graph_needs_no_factorization(monkeypatch):
    """Its factors would be almost dense. A circulant matrix has the eigenvalues of an FFT."""
    n, hops = 8192, [1, *(1 + 2**k for k in range(1, 13))]
    matrix = mean_mixing_matrix({(i, (i + hop) % n): 1 for i in range(n) for hop in hops}, n)
    eigenvalues = np.sort(np.fft.fft(matrix[[0]].toarray()[0]).real)
    eigsh = linalg.eigsh
    monkeypatch.setattr(linalg, "eigsh", lambda *x, which, **y: eigsh(*x, which=which, **y))
    assert gap(matrix) == pytest.approx(1 - eigenvalues[-2], rel=1e-6)


@pytest.mark.weekly("allreduce")
@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_run_writes_its_outputs_and_is_reproducible(method, tmp_path, plots):
    config = asynchronous_config(**METHODS[method], **SMALL)
    again = simulate(config, tmp_path / "two")
    summary = simulate(config, tmp_path / "one")
    assert summary["eval/accuracy"] > 0.8
    assert summary["method"] == method
    lines = runs.records(tmp_path / "one")
    seconds = [line["virtual_seconds"] for line in lines if "train/loss" in line]
    assert seconds == sorted(seconds)
    assert seconds[-1] == pytest.approx(summary["virtual_seconds"])
    assert [line["step"] for line in lines if "eval/loss" in line] == [20, 40]
    assert (tmp_path / "one/plots/loss.png").exists()
    assert (tmp_path / "one/mixing.npy").exists() == (method == "ad_psgd")
    assert again == summary
    first, second = (tmp_path / name / "metrics.jsonl" for name in ("one", "two"))
    assert first.read_text() == second.read_text()
    assert simulate(config, tmp_path / "one") == summary  # finished
    config.clock.timing_only = True
    times = simulate(config, tmp_path / "timing")
    assert times == {name: summary[name] for name in times}


@pytest.mark.slow
def test_synchronous_models_are_those_of_the_trainer(tmp_path):
    # A loop over steps is compiled with other options, and rounds differently.
    fields = {"steps": 20, "engine": "spmd", "disable_passes": "step_loop"}
    for name, method in (("one", ALLREDUCE), ("two", DPSGD)):
        found = simulate(asynchronous_config(**method | fields), tmp_path / name)
        config = asynchronous_config(**method | fields, lift="simulate")
        with pytest.warns(UserWarning, match="ignores clock.method"):
            trained = train_and_evaluate(config, tmp_path / f"{name}_trainer")
        assert found["eval/loss_nodes"] == trained["eval/loss_nodes"]


def test_presets_override_the_fields_that_they_are_about():
    fields = {"clock.preset": "slow_worker_10x", "steps": 200}
    plain, slow = (
        simulate_timing(asynchronous_config(**SGD, **each)) for each in ({"steps": 200}, fields)
    )
    assert slow["gradients_per_virtual_second_workers"][0] == pytest.approx(1.0, rel=0.1)
    assert plain["gradients_per_virtual_second_workers"][0] == pytest.approx(10.0)
    for preset, overrides in PRESETS.items():
        found = resolve_config(asynchronous_config(**SGD, **{"clock.preset": preset}))
        assert {name: found[name.split(".")[0]][name.split(".")[1]] for name in overrides} == (
            overrides
        )


def test_measured_seconds_are_taken_from_a_file(tmp_path):
    np.savetxt(tmp_path / "seconds.txt", [0.5, 1.5])
    np.save(tmp_path / "seconds.npy", np.array([0.5, 1.5]))
    for name in ("seconds.txt", "seconds.npy"):
        summary = simulate_timing(
            asynchronous_config(**ALLREDUCE, steps=10, **{"clock.measured": f"{tmp_path}/{name}"})
        )
        assert summary["virtual_seconds"] == pytest.approx(10 * 1.5, rel=0.01)


def test_divergence_is_named(tmp_path):
    config = asynchronous_config(**SGD | {"algorithm.learning_rate": 1e20})
    with pytest.raises(TrainingDivergedError, match=r"of worker \d is not finite at virtual sec"):
        simulate(config, tmp_path)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"clock.method": "adpsgd"}, "clock.method='adpsgd' is unknown; did you mean ad_psgd"),
        ({"clock.preset": "slow"}, "config.clock.preset='slow' is unknown; .*slow_worker_10x"),
        ({"clock.seconds": 0.0}, "config.clock.seconds=0.0 must be above 0"),
        ({"clock.bandwidth": -1.0}, "config.clock.bandwidth=-1.0 must be above 0"),
        ({"clock.bucket_bytes": 0.0}, "config.clock.bucket_bytes=0.0 must be above 0"),
        ({"clock.traffic_seconds": 0.0}, "config.clock.traffic_seconds=0.0 must be above 0"),
        ({"clock.spread": -0.1}, "config.clock.spread=-0.1 must be 0 or more"),
        ({"clock.latency": -0.1}, "config.clock.latency=-0.1 must be 0 or more"),
        ({"clock.pause_seconds": -1.0}, "config.clock.pause_seconds=-1.0 must be 0 or more"),
        ({"clock.pause_probability": 2.0}, r"pause_probability=2.0 must be in \[0, 1\]"),
        ({"clock.workers_per_host": 0}, "config.clock.workers_per_host=0 must be 1 or more"),
        ({"clock.slow_link": 0.5}, "config.clock.slow_link=0.5 must be 1 or more"),
        ({"clock.model_bytes": -1.0}, "config.clock.model_bytes=-1.0 must be 0 or more"),
        ({"clock.traffic_share": 1.0}, r"config.clock.traffic_share=1.0 must be in \[0, 1\)"),
        ({"clock.measured": "nowhere.txt"}, "clock.measured: cannot read .* from nowhere.txt"),
        (
            {"clock.method": "allreduce"},
            "'dmsgd' is not supported .*'allreduce'; use one of allreduce",
        ),
        (
            ALLREDUCE | {"clock.method": "dpsgd"},
            "'allreduce' is not supported .*; use one of .*decen",
        ),
        (
            DPSGD | {"clock.method": "ad_psgd"},
            "'awc_dmsgd' is not supported by config.clock.method='ad_ps",
        ),
        (
            DPSGD | {"clock.method": "parameter_server"},
            "'awc_dmsgd' is not supported .*'parameter_ser",
        ),
        (
            DPSGD | {"wire_dtype": "int8"},
            "config.wire_dtype='int8' is not supported by config.clock.method='dpsgd'",
        ),
        (
            DPSGD | {"topology.mean_every": 4},
            "topology.mean_every=4 is not supported by config.clock.meth",
        ),
        ({"topology.name": "complete"}, "odd cycle"),
        ({"asynchronous.slow_factor": 0.5}, "slow_factor=0.5 must be 1 or more"),
    ],
)
def test_bad_configs_are_refused(overrides, message):
    with pytest.raises(ConfigError, match=message):
        simulate_timing(asynchronous_config(**SGD | overrides))


@pytest.mark.parametrize("content", ["", "1.0\nx", "1.0\n-2.0", "1 2\n3 4", "nan"])
@pytest.mark.filterwarnings("ignore:loadtxt")
def test_a_file_without_seconds_is_named(content, tmp_path):
    path = tmp_path / "seconds.txt"
    path.write_text(content)
    with pytest.raises(ConfigError, match=r"config.clock.measured: .*seconds.txt"):
        simulate_timing(asynchronous_config(**SGD, **{"clock.measured": str(path)}))


def test_the_command_prints_a_table_or_one_line(tmp_path):
    config = "--config=configs/adpsgd_fashion_mnist.py"
    flags = (config, f"--workdir={tmp_path / 'run'}", "--config.clock.timing_only=True")
    done = runs.call("simulate", *flags, "--config.clock.preset=nothing")
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "config.clock.preset='nothing' is unknown" in done.stderr
    short = ("--config.steps=50", "--config.schedule.warmup_steps=0")
    done = runs.call("simulate", *flags, *short)
    assert done.returncode == 0, done.stderr
    assert "gradients_per_virtual_second" in done.stdout
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["gradients_per_virtual_second"] == pytest.approx(40, rel=0.01)
