"""Nodes that share the devices of a mesh train as simulated nodes do."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology
from jaxdec.algorithms import TABLE, outer
from jaxdec.config import sharing
from jaxdec.distributed.placement import Placement
from jaxdec.planning import audit
from jaxdec.planning.audit import targets
from jaxdec.trainer import arguments
from tests.programs import placements
from tests.support import hlo
from tests.support.card import Card

N = 32
X = np.random.default_rng(0).normal(size=(256, 8)).astype(np.float32)
W = {"kernel": X[:8] / 4}


def loss(w, x, key):
    return ((jnp.tanh(x @ w["kernel"]) - x[:, ::-1] + 0.1 * jax.random.normal(key)) ** 2).mean()


def fit(loss=loss, **options):
    fields = dict(train=X, optimizer=optax.adam(0.01), nodes=N, topology="ring", steps=4)
    return jaxdec.fit(W, loss, **fields | dict(batch_size=256, verbose=False) | options)


@pytest.fixture(autouse=True)
def use_devices(monkeypatch):
    """Shows jaxdec four devices, or as many as the result is called with."""

    def use(count):
        monkeypatch.setattr(jax, "device_count", lambda: count)

    use(4)
    return use


def assert_same(found, expected):
    def values(result):
        metrics = {k: x for k, x in result.history.items() if "loss" in k or "consensus" in k}
        return jax.tree.leaves([metrics, result.model, *map(result.node, range(N))])

    for ours, theirs in zip(values(found), values(expected), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5, rtol=0)


def assert_as_simulated(**options):
    found = fit(lift="mesh", **options)
    assert found.summary["lift"] == "mesh"
    assert_same(found, fit(lift="simulate", **options))


def weekly_except(names, *kept):
    return [pytest.param(x, marks=() if x in kept else pytest.mark.weekly) for x in names]


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except(TABLE, "allreduce", "relay_sgd"))
def test_algorithms(name):
    row = TABLE[name]
    graph = topology.chain(N) if row.needs_tree else topology.ring(N)
    graph = topology.with_mean(graph, 2) if row.has_exact_means else graph
    options = {"learning_rate": 0.01} | ({"consensus_rate": 0.1} if row.compresses else {})
    assert_as_simulated(optimizer=name, algorithm=options, topology=graph, allow_unstable=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except(outer.NAMES, "diloco"))
def test_outer_optimizers(name):
    graph = "complete" if name in ("diloco", "sparseloco", "fedavg") else "ring"
    assert_as_simulated(local_steps=2, outer=name, topology=graph, allow_unstable=True)


def synchronized(w, x, key):
    return loss(w, x - jax.lax.pmean(x @ w["kernel"], "node"), key)


FEATURES = {
    "turns": dict(vmapped=False, accumulate=2, test=X, eval_batch=100),
    "absent": dict(participation=0.5, test=jaxdec.each_node(lambda i: X[i : i + 3])),
    "int8": dict(wire_dtype="int8"),
    "bfloat16": dict(wire_dtype="bfloat16", topology="one_peer_exponential", steps=2),
    "groups": dict(topology=topology.hierarchical(topology.ring(16), 2), mesh={"local": 2}),
    "function": dict(topology=lambda t: (topology.ring, topology.chain)[t % 2](N).matrix(0)),
    "collective": dict(loss=synchronized, test=X),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except(FEATURES, "turns"))
def test_features(name):
    assert_as_simulated(**FEATURES[name])


@pytest.mark.weekly("BatchNorm, optax optimizer", "LoRA")
@pytest.mark.slow
@pytest.mark.parametrize("name", [*placements.FEATURES][:4])
def test_flax_models(name):
    def outcome(lift):
        fields = placements.FEATURES[name]() | dict(nodes=8, topology="ring", lift=lift)
        if name != "iterator":
            fields |= dict(train=placements.DATA, batch_size=64)
        return jax.tree.leaves(placements.outcome(**fields))

    for ours, theirs in zip(outcome("mesh"), outcome("simulate"), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5)


@pytest.mark.slow
def test_a_workdir_resumes_on_any_divisor_of_its_nodes(use_devices, tmp_path):
    def interrupt(progress, at):
        if progress.step == at:
            raise InterruptedError

    options = dict(lift="mesh", eval_every=1, workdir=tmp_path)
    for step, devices in (1, 4), (2, 1):
        use_devices(devices)
        with pytest.raises(InterruptedError):
            fit(callbacks=[functools.partial(interrupt, at=step)], **options)
    use_devices(8)
    assert_same(fit(**options), fit(lift="simulate", eval_every=1))


def lifted(f):
    placement = Placement(N, jaxdec.nodes.make_mesh(4))
    return placement.lift(f, donate_argnums=()), placement.put(X[:N])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ring", "chain", "star", "exponential", "random_matching"])
def test_a_row_is_sent_once_to_each_device_that_needs_it(name):
    graph = topology.by_name(name, N)
    mix, x = lifted(lambda x: jaxdec.Gossip(graph).mixed(x, 0))
    np.testing.assert_allclose(mix(x), graph.matrix(0) @ X[:N], atol=1e-6)
    text = mix.lower(x).compile().as_text()
    assert hlo.collectives(text).keys() == {"collective-permute"}
    sends = re.findall(r"f32\[(\d+),8\]\S* collective-permute\(.*?pairs=(\S+)", text)
    needed = {(i // 8, j) for i, j in np.argwhere(graph.matrix(0)) if i // 8 != j // 8}
    assert sum(int(rows) * (pairs.count("{") - 1) for rows, pairs in sends) == len(needed)


@pytest.mark.oldest
def test_an_exchange_can_be_vmapped_and_differentiated():
    receive = functools.partial(jaxdec.exchange, source=(0, *range(N - 1)), axis_name="node")
    f = jax.grad(lambda x: (x * jax.vmap(receive)(x) ** 2).sum())
    ours, x = lifted(f)
    np.testing.assert_allclose(ours(x), jax.vmap(f, axis_name="node")(X[:N]), atol=1e-5)


@pytest.mark.parametrize(
    "local",
    [jax.grad(lambda x: (jnp.convolve(x, x[:3]) ** 2).sum()), lambda x: jax.lax.top_k(x, 2)],
    ids=["convolution", "top_k"],
)
def test_local_work_stays_on_its_device(local):
    f, x = lifted(local)
    assert not hlo.collectives(f.lower(x).compile().as_text())


def nodes_per_device(**options):
    request = arguments.parse(W, loss, train=X, **dict(nodes=N, topology="ring") | options)
    return request.build().program.placement.nodes_per_device


def test_auto_shares_accelerators_unless_the_model_is_tiny(monkeypatch):
    with monkeypatch.context() as patch:
        Card(patch)
        assert nodes_per_device() == N
        monkeypatch.setattr(sharing, "SMALL_BYTES", 1000)
        assert nodes_per_device() == 8
        assert nodes_per_device(nodes=30, batch_size=60) == 30
        assert nodes_per_device(lift="simulate") == N
        assert nodes_per_device(topology="one_peer_exponential", max_executables=4) == N
        with jax.default_device(jax.devices()[1]):
            assert nodes_per_device() == N
    assert nodes_per_device() == N


@pytest.mark.slow
def test_an_audit_finds_two_models_per_device():
    config = jaxdec.default_config()
    config.update(nodes=N, topology={"name": "ring"})
    run = audit.build_for(config, target := targets.find("cpu:4"))
    found = audit.audit_run(run, target, all_stages=True)
    assert sum(x.bytes for x in found.phases[0].schedule.gossip) == 2 * run.program.model.bytes
