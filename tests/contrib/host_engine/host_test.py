"""The host engine, with one node per MPI process, matches the spmd engine."""

import os
import re
import signal

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxdec import nodes, topology
from jaxdec.contrib.host_engine import buckets
from jaxdec.contrib.host_engine.rounds import NeighbourTable
from jaxdec.contrib.host_engine.steps import GossipStepper
from jaxdec.errors import ConfigError
from jaxdec.run import build as run
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir.stored import StoredState
from tests.programs import host_runs
from tests.support import runs
from tests.support.host_jobs import check_buckets, start, trainer
from tests.support.mpi_jobs import process_of, wait_for_records

__all__ = ["start"]  # A fixture.


@pytest.mark.slow
@pytest.mark.weekly(reason="mpi_features_test.py compares the two engines on smaller models")
def test_host_matches_spmd(tmp_path, start):
    """The models are so large that they are sent, evaluated and saved in several chunks."""
    program = "tests.programs.small_messages", "tests.programs.host_runs"
    running = start(host_runs.NODES, *program, str(tmp_path))
    out, err = running.communicate(timeout=runs.HANGS)
    assert running.returncode == 0, out + err
    for name in host_runs.RUNS:
        assert_matches_spmd(name, tmp_path / name, tmp_path / f"{name} alone")


def assert_matches_spmd(name, together, alone):
    """Compares parameters and optimizer states after twenty steps."""
    config = host_runs.config_of(name, "spmd")
    config.lift = "simulate"
    train_and_evaluate(config, alone)
    like = run.build(config).program.abstract_state()
    ours, theirs = (
        StoredState(folder, host_runs.STEPS).restore(like, range(host_runs.NODES))
        for folder in (together, alone)
    )
    for (path, x), y in zip(
        jax.tree_util.tree_leaves_with_path(ours), jax.tree.leaves(theirs), strict=True
    ):
        where = jax.tree_util.keystr(path)
        distance = np.linalg.norm(np.subtract(x, y))
        # Moments, small beside the gradients they sum, differ by 1.5e-6 on some CPUs.
        rounding = 5e-6 if "opt_state" in where else 1e-6
        assert distance <= rounding * np.linalg.norm(y), where
    for own, other in zip(runs.records(together), runs.records(alone), strict=True):
        assert own.keys() == other.keys()
        for field in own.keys() & {"train/loss_nodes", "eval/loss_nodes", "eval/loss"}:
            np.testing.assert_allclose(own[field], other[field], rtol=1e-5)
    sent, other = (
        runs.summary(folder)["bytes_sent_per_node_per_step"] for folder in (together, alone)
    )
    share = 1 if name == "all-reduce" else pytest.approx(0.845, abs=0.005)  # compressed
    assert sent / other == share


@pytest.mark.slow
def test_buckets_arrive_and_sums_are_equal_bitwise(tmp_path, start):
    check_buckets(tmp_path, start)


@pytest.mark.slow
@pytest.mark.weekly(reason="mpi_features_test.py stops and resumes a run too")
def test_a_run_is_stopped_and_continues_as_if_it_had_not_been(tmp_path, start):
    flags = ("--config.steps=400", "--config.eval_every=100")
    stopped = start(2, *trainer(tmp_path / "a", *flags))
    wait_for_records(tmp_path / "a", 5)
    os.kill(process_of(tmp_path / "a", 1), signal.SIGTERM)
    out, err = stopped.communicate(timeout=runs.HANGS)
    assert stopped.returncode == 75, out + err
    assert err.count("the state is saved; run the same command to resume") == 2
    for folder in ("a", "b"):
        again = start(2, *trainer(tmp_path / folder, *flags))
        out, err = again.communicate(timeout=runs.HANGS)
        assert again.returncode == 0, out + err
    ours, theirs = (
        [runs.untimed(record) for record in runs.records(tmp_path / folder)] for folder in "ab"
    )
    assert ours == theirs


@pytest.mark.slow
def test_a_lost_process_ends_the_run_and_says_so(tmp_path, start):
    running = start(2, *trainer(tmp_path, "--config.steps=1000000"))
    wait_for_records(tmp_path, 3)
    os.kill(process_of(tmp_path, 1), signal.SIGKILL)
    out, err = running.communicate(timeout=runs.HANGS)
    assert running.returncode != 0, out + err
    assert "worker 1 is lost (its process has died) and the run cannot continue" in err, out + err


class Mailbox:
    """Holds the messages of all nodes in one process."""

    def __init__(self, graph):
        self.graph, self.messages = graph, {}

    def of(self, node):
        return FakeExchange(self, node)


class FakeExchange:
    """A fake `Exchange` for one node of a `Mailbox`."""

    def __init__(self, mailbox, node):
        self._mailbox, self._node = mailbox, node

    def start(self, step, number, message):
        self._mailbox.messages[self._node, step, number] = np.array(message)
        return step, number

    def get(self, arrived):
        step, number = arrived
        graph, messages = self._mailbox.graph, self._mailbox.messages
        if graph.is_mean(step):
            return [sum(messages[node, step, number] for node in range(graph.n))]
        return [
            messages[route.source, step, number]
            for route in NeighbourTable(graph, self._node).routes(step)
            if route.source is not None
        ]


# Messages of each format, irregular weights, idle nodes, global averages, a norm over all buckets.
ALGORITHMS = {
    "accumulated Adam": {"algorithm.clip_norm": 0.5, "algorithm.decay": "matrices"},
    "Adam on a star, int8": {
        "algorithm.name": "decentralized_adamw",
        "topology.name": "star",
        "wire_dtype": "int8",
    },
    "momentum with means, bfloat16": {
        "algorithm.name": "awc_dmsgd",
        "topology.mean_every": 3,
        "wire_dtype": "bfloat16",
        "wire_compression": True,
    },
    "SGD in matchings of five, means, int8": {
        "nodes": 5,
        "batch_size": 5,
        "algorithm.name": "dsgd",
        "algorithm.order": "awc",
        "topology.name": "random_matching",
        "topology.mean_every": 2,
        "wire_dtype": "int8",
        "wire_compression": True,
    },
    "DecentLaM": {
        "algorithm.name": "decentlam",
        "algorithm.order": "awc",
        "algorithm.momentum": 0.8,
        "topology.name": "one_peer_ring",
    },
}


@pytest.mark.slow
@pytest.mark.weekly("Adam on a star*", "SGD in matchings*", "accumulated Adam")
@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.in_ci
def test_every_algorithm_matches_simulated_nodes(name, monkeypatch):
    monkeypatch.setattr(buckets, "members", lambda leaves, least: [(0,), (1, 2, 3), (4, 5)])
    config = host_runs.config_of("accumulated Adam", "host")
    config.algorithm.clip_norm = config.algorithm.decay = None
    config.model.hidden = (16, 8)
    config.update_from_flattened_dict(ALGORITHMS[name])
    built = run.build(config)
    n, mailbox = config.nodes, Mailbox(built.program.topology)
    spread = nodes.stack(built.program.model.params, n)
    params = jax.tree.map(lambda x: x + np.random.default_rng(1).normal(size=x.shape), spread)
    params = jax.tree.map(lambda x: x.astype("float32"), params)
    opt_state = nodes.simulate(built.program.tx.init, donate_argnums=())(params)
    steppers = [
        GossipStepper(built.program, i, *jax.tree.map(lambda x, i=i: x[i], (params, opt_state)))
        for i in range(n)
    ]
    for i, stepper in enumerate(steppers):
        stepper.begin(mailbox.of(i), 0)

    def update(grads, opt_state, params, step, *, phase):
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(config.seed), step), n)
        updates, opt_state = built.program.tx.update(grads, opt_state, params, phase=phase, key=key)
        return optax.apply_updates(params, updates), opt_state

    lifted = nodes.simulate(update, in_axes=(0, 0, 0, None), donate_argnums=())
    for step in range(7):
        grads = jax.tree.map(lambda x: jnp.sin(3 * x), params)
        for i, stepper in enumerate(steppers):
            stepper.take(step, jax.tree.map(lambda x, i=i: x[i], grads))
        phase = built.program.topology.phase(step)
        params, opt_state = lifted(grads, opt_state, params, step, phase=phase)
    for i, stepper in enumerate(steppers):
        ours = stepper.params, stepper.opt_state
        theirs = jax.tree.map(lambda x, i=i: x[i], (params, opt_state))
        assert jax.tree.structure(ours) == jax.tree.structure(theirs)
        for x, y in zip(jax.tree.leaves(ours), jax.tree.leaves(theirs), strict=True):
            np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-5)


def test_the_parts_of_a_state_are_stepped_as_the_whole():
    params = {"a": np.ones(3), "b": {"c": np.full(2, 2.0), "d": np.zeros((2, 2))}}
    grads = jax.tree.map(lambda x: x + 1.5, params)
    tx = optax.adamw(0.1)
    state = tx.init(params)
    updates, after = tx.update(grads, state, params)
    parted = buckets.Buckets(params, least=8)
    assert parted.members == [(0,), (1,), (2,)]
    found = [
        tx.update(g, s, p)
        for g, s, p in zip(
            parted.split(grads), parted.split_state(tx, state), parted.split(params), strict=True
        )
    ]
    ours = buckets.join([each for each, _ in found]), buckets.join([each for _, each in found])
    for x, y in zip(jax.tree.leaves(ours), jax.tree.leaves((updates, after)), strict=True):
        np.testing.assert_array_equal(x, y)


@pytest.mark.parametrize(
    "graph",
    [
        topology.star(5),
        topology.random_matching(5, period=3, seed=1),
        topology.alternating_exponential_ring(8, local=2),
        topology.exponential(6),
    ],
    ids=lambda graph: graph.name,
)
def test_parts_of_a_round_make_its_matrix(graph):
    for step in range(graph.period):
        matrix = np.zeros((graph.n, graph.n))
        for node in range(graph.n):
            parts = NeighbourTable(graph, node).routes(step)
            for part in parts:
                if part.source is not None:
                    matrix[node, part.source] += part.weight[1]
                    (back,) = [
                        each
                        for each in NeighbourTable(graph, part.source).routes(step)
                        if each.tag == part.tag
                    ]
                    assert node in back.targets
            matrix[node, node] += 1 - matrix[node].sum()
        np.testing.assert_allclose(matrix, graph.matrix(step), atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"algorithm.order": "atc"}, "config.wire_compression=True needs one device per node"),
        (
            {"algorithm.name": "gradient_tracking", "elastic": True},
            "config.elastic=True cannot continue config.algorithm.name='gradient_tracking'",
        ),
        (
            {"engine": "spmd", "wire_compression": True},
            "config.wire_compression=True is not supported by config.engine='spmd'",
        ),
        (
            {"algorithm.name": "allreduce", "wire_compression": True},
            "config.wire_compression=True only applies to gossip",
        ),
        ({}, "start it with mpirun -n 4"),
    ],
)
def test_bad_input(tmp_path, fields, message):
    config = host_runs.config_of("accumulated Adam", "host")
    config.update_from_flattened_dict({"algorithm.decay": None} | fields)
    with pytest.raises(ConfigError, match=re.escape(message)):
        train_and_evaluate(config, tmp_path / "run")
    assert not (tmp_path / "run").exists()
