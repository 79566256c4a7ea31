"""Asynchronous workers preserve the mean, replay bitwise, and do not wait for slow ones."""

import functools
import itertools
import threading
import time

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.engines.asynchronous import runner
from jaxdec.engines.asynchronous.averaging import PairwiseAverage
from jaxdec.engines.asynchronous.replica import NodeModel, Replica
from jaxdec.engines.asynchronous.worker import Tickets
from jaxdec.errors import NotFiniteError, PeerLostError
from jaxdec.tools import replay
from jaxdec.topology import pairs as graph
from tests.support import pacing, runs
from tests.support.asynchronous_workers import (
    WIDTH,
    batch_of,
    initial_params,
    make_replicas,
    make_update,
    make_workers,
    summed,
    worker_gradient,
)
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("topology", "asks"),
    [
        (jaxdec.topology.ring(6), {0: (1, 5), 2: (1, 3), 4: (3, 5)}),
        (jaxdec.topology.complete_bipartite(5), {0: (1, 3), 2: (1, 3), 4: (1, 3)}),
        (jaxdec.topology.odd_hops(8), dict.fromkeys((0, 2, 4, 6), (1, 3, 5, 7))),
        (jaxdec.topology.from_networkx(networkx.path_graph(3)), {0: (1,), 2: (1,)}),
        (jaxdec.topology.one_peer_ring(4), {0: (1, 3), 2: (1, 3)}),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_pairs_are_the_graph_and_active_workers_never_answer(topology, asks):
    assert graph.pairs(topology).asks == asks


@pytest.mark.parametrize(
    ("topology", "message"),
    [
        (jaxdec.topology.ring(5), r"odd cycle .*; use complete_bipartite, odd_hops or"),
        (jaxdec.topology.complete(4), "odd cycle"),
        (jaxdec.topology.isolated(4), "not connected"),
        (jaxdec.topology.isolated(1), "at least two workers; set nodes=2"),
    ],
)
def test_graphs_that_would_deadlock_are_refused(topology, message):
    with pytest.raises(ValueError, match=message):
        graph.pairs(topology)


@pytest.mark.parametrize("name", ["ring", "odd_hops", "complete_bipartite"])
def test_the_living_stay_connected_and_bipartite(name):
    """Checks every subset of eight workers being lost."""
    whole = graph.pairs(jaxdec.topology.by_name(name, 8))
    for count in range(7):
        for dead in itertools.combinations(range(8), count):
            found = whole.without(dead)
            rest = networkx.Graph(
                [(i, j) for i, others in found.asks.items() for j in others if j not in found.asks]
            )
            assert set(rest) == set(range(8)) - set(dead)
            assert networkx.is_connected(rest)
    assert whole.without(range(7)).asks == {7: ()}


def _run(workers, total):
    pacing.run(workers, Tickets(total))


def _replay(replicas, events):
    replay.Replay(
        replicas,
        events,
        lambda worker, model, number: worker_gradient(model, batch_of(worker, number), number)[1:],
    ).until([len(own) for own in events])


@pytest.mark.slow
@pytest.mark.weekly("adam-strict", "sgd-delta")
@pytest.mark.parametrize("mode", ["delta", "strict"])
@pytest.mark.parametrize(
    "tx", [optax.sgd(0.1, momentum=0.9), optax.adam(1e-2)], ids=["sgd", "adam"]
)
def test_a_run_replays_bitwise(tx, mode):
    topology, total = jaxdec.topology.ring(4), 2000
    replicas, taken = make_replicas(4, tx, mode), []
    _run(make_workers(replicas, topology, lambda worker: time.sleep(2e-3), taken), total)
    assert sorted(each.ticket for each in taken) == list(range(total))
    staleness = [each.staleness for each in taken]
    assert min(staleness) >= 0
    assert 0 < np.mean(staleness) < 12  # three others compute meanwhile
    again = make_replicas(4, tx, mode)
    events = [replica.events for replica in replicas]
    _replay(again, events)
    jax.tree.map(
        np.testing.assert_array_equal,
        [replica.model for replica in replicas],
        [replica.model for replica in again],
    )
    averages = [sum(event.kind == "average" for event in own) for own in events]
    assert sum(averages[::2]) == sum(averages[1::2]) > total / 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "wire_dtype", "apart"),
    [
        ("delta", None, 1e-3),
        ("strict", None, 1e-3),
        ("delta", "bfloat16", 2**-7),
        ("strict", "int8", 2 / 127),
    ],
)
@pytest.mark.gpu("strict-int8-*")
def test_pure_gossip_keeps_the_sum_and_ends_in_agreement(mode, wire_dtype, apart):
    """With random delays between the halves of exchanges and gradients that are zero."""
    rng = np.random.default_rng(0)
    replicas = make_replicas(6, optax.sgd(0.0), mode, PairwiseAverage(wire_dtype))
    replicas[0].compile(initial_params(0))
    before = summed(replicas)
    largest = max(float(jnp.abs(replica.model.params["w"]).max()) for replica in replicas)
    delays = [iter(rng.exponential(5e-4, 1000).tolist()) for _ in replicas]
    workers = make_workers(
        replicas, jaxdec.topology.ring(6), hold=lambda worker: time.sleep(next(delays[worker]))
    )
    _run(workers, 1200)
    jax.tree.map(
        functools.partial(np.testing.assert_allclose, rtol=0, atol=2e-6 * largest * 6),
        before,
        summed(replicas),
    )
    weights = np.array([replica.model.params["w"] for replica in replicas])
    assert np.ptp(weights, axis=0).max() < apart * largest


@pytest.mark.parametrize(("wire_dtype", "size"), [(None, 4), ("bfloat16", 2), ("int8", 1 + 4 / 64)])
def test_a_message_has_the_bytes_of_its_format(wire_dtype, size):
    params, pairing = {"w": initial_params(0)["w"]}, PairwiseAverage(wire_dtype)
    assert pairing.nbytes(params) == WIDTH**2 * size
    message = pairing.message(params, 3)
    assert sum(leaf.nbytes for leaf in jax.tree.leaves(message)) == WIDTH**2 * size
    again = pairing.message(params, 4)
    is_drawn = wire_dtype == "int8"
    assert bool(jnp.any(message["w"] != again["w"])) == is_drawn


@pytest.mark.gpu
def test_both_ends_of_an_idle_exchange_are_equal_bitwise():
    left, right = make_replicas(2, optax.sgd(0.1))
    own, other = left.snapshot(0), right.snapshot(0)
    left.average(0, own, other.params)
    right.average(0, other, own.params)
    jax.tree.map(np.testing.assert_array_equal, left.model.params, right.model.params)
    expected = (initial_params(0)["w"] + initial_params(1)["w"]) / 2
    np.testing.assert_array_equal(left.model.params["w"], expected)


@pytest.mark.gpu
def test_stale_gradients_and_pairwise_averages_follow_numpy():
    replicas = make_replicas(3, optax.sgd(0.5))
    X = np.array([initial_params(i)["w"] for i in range(3)], float)
    for step, (i, j) in enumerate([(0, 1), (2, 1), (1, 0), (0, 2)]):
        grads, stale = jax.tree.map(jnp.sin, replicas[i].model.params), np.sin(X[i])
        own, other = replicas[i].snapshot(step), replicas[j].snapshot(step)
        replicas[i].average(step, own, other.params)
        replicas[j].average(step, other, own.params)
        replicas[i].apply(grads, (), step)
        X[[i, j]] = X[[i, j]].mean(0)
        X[i] -= 0.5 * stale
    np.testing.assert_allclose([each.model.params["w"] for each in replicas], X, atol=1e-5)


def test_a_gradient_during_an_exchange_is_kept_in_delta_mode_and_waits_in_strict_mode():
    grads = jax.tree.map(jnp.ones_like, initial_params(0))
    mean = jax.tree.map(lambda a, b: (a + b) / 2, initial_params(0), initial_params(1))
    for mode in ("delta", "strict"):
        replica, other = make_replicas(2, optax.sgd(0.5), mode)
        own = replica.snapshot(0)
        applying = threading.Thread(target=replica.apply, args=(grads, (), 0))
        applying.start()
        applying.join(timeout=0.5 if mode == "strict" else runs.HANGS)
        assert applying.is_alive() == (mode == "strict")
        replica.average(0, own, other.snapshot(0).params)
        applying.join()
        kinds = [event.kind for event in replica.events]
        assert kinds.index("apply") - kinds.index("average") == (-1 if mode == "delta" else 1)
        jax.tree.map(
            lambda x, m: np.testing.assert_allclose(x, m - 0.5, rtol=1e-5, atol=1e-6),
            replica.model.params,
            mean,
        )


def test_a_neighbour_that_is_not_finite_is_refused():
    replica, other = make_replicas(2, optax.sgd(0.1), "strict")
    other.apply({"w": jnp.full((WIDTH, WIDTH), jnp.nan), "b": jnp.zeros((1, WIDTH))}, (), 0)
    own = replica.snapshot(0)
    with pytest.raises(NotFiniteError, match="exchange 0: the neighbour's model is not finite"):
        replica.average(0, own, other.snapshot(0).params)
    jax.tree.map(np.testing.assert_array_equal, replica.model.params, initial_params(0))
    replica.apply(
        jax.tree.map(jnp.zeros_like, initial_params(0)), (), 0
    )  # nothing waits for the exchange


@pytest.mark.parametrize("slow", [0, 1], ids=["active", "passive"])
def test_a_slow_worker_takes_fewer_gradients_and_delays_nobody(slow):
    """One worker's first gradient takes until the others have applied all the remaining ones."""
    taken, began = [], threading.Event()

    def hold(worker):
        if worker == slow:
            began.set()
            wait_until(lambda: len(taken) == 299)
        assert began.wait(runs.HANGS)

    workers = make_workers(make_replicas(4, optax.sgd(0.1)), jaxdec.topology.ring(4), hold, taken)
    runner.run(workers, Tickets(300))
    assert [each.worker == slow for each in taken] == [False] * 299 + [True]
    assert taken[-1].staleness == 299


def test_an_error_of_one_worker_stops_all():
    def hold(worker):
        if worker == 2:
            raise OSError("no room")

    workers = make_workers(make_replicas(4, optax.sgd(0.1)), jaxdec.topology.ring(4), hold=hold)
    with pytest.raises(OSError, match="no room"):
        _run(workers, 10**9)


def test_a_worker_that_does_not_answer_is_named():
    workers = make_workers(
        make_replicas(2, optax.sgd(0.1)), jaxdec.topology.complete_bipartite(2), deadline=0.2
    )
    own = workers[0].replica.snapshot(0)
    with pytest.raises(PeerLostError, match=r"worker 1 has not answered worker 0 for 0.2 s"):
        workers[0].endpoint.ask(1, 0, own.params)


def test_a_trace_that_is_cut_short_is_named():
    replicas = make_replicas(2, optax.sgd(0.1))
    _run(make_workers(replicas, jaxdec.topology.complete_bipartite(2)), 20)
    events = [replica.events for replica in replicas]
    last = max(i for i, event in enumerate(events[1]) if event.kind == "snapshot")
    with pytest.raises(ValueError, match=r"worker 0: .* has no counterpart"):
        _replay(make_replicas(2, optax.sgd(0.1)), [events[0], events[1][:last]])


def test_an_unknown_mode_is_named():
    with pytest.raises(ValueError, match="mode='eager' must be one of delta, strict"):
        Replica(NodeModel({}, {}, {}), make_update(optax.sgd(0.1)), "eager")
