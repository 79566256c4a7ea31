"""Hierarchical gossip is chosen where it is allowed, and changes results only by rounding."""

import dataclasses
import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from configs import quickstart
from jaxdec import algorithms
from jaxdec.distributed import hosts
from jaxdec.planning.audit import audit, targets
from jaxdec.run.build import build
from jaxdec.run.optimizer import hierarchy

GRAPH = jaxdec.topology.alternating_exponential_ring(8, local=4)
TARGETS = np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32)
STEPS = 5


@pytest.fixture
def choices(monkeypatch):
    """Lists the nodes per host that each run chooses."""
    found, choose = [], hierarchy.choose_settings

    def recorded(*args):
        settings = choose(*args)
        found.append(settings.mesh.local)
        return settings

    monkeypatch.setattr(hierarchy, "choose_settings", recorded)
    return found


def loss(x, batch):
    return jnp.sum((x - batch.mean(0)) ** 2) / 2


def train(loss=loss, **options):
    data = jaxdec.each_node(lambda i: TARGETS[i : i + 1])
    fields = dict(optimizer=optax.sgd(0.1), topology=GRAPH, lift="mesh", steps=STEPS)
    fields |= dict(nodes=8, batch_size=8, verbose=False)
    result = jaxdec.fit(jnp.zeros(3), loss, train=data, **fields | options)
    return np.stack([result.node(i) for i in range(8)])


def dense_reference():
    x = np.zeros((8, 3))
    for step in range(STEPS):
        x = GRAPH.matrix(step) @ x - 0.1 * (x - TARGETS)
    return x


@pytest.mark.slow
@pytest.mark.parametrize(("per_host", "local"), [(8, 4), (2, 2), (1, 1)])
def test_the_nodes_of_each_host_average_first(per_host, local, choices, monkeypatch):
    monkeypatch.setattr(hosts, "host_of", lambda device: device.id // per_host)
    np.testing.assert_allclose(train(), dense_reference(), atol=1e-6)
    assert choices == [local]


def test_processes_with_one_hostname_share_a_host(monkeypatch):
    monkeypatch.setattr(hosts, "_hostnames", ["a", "a", "b"])
    devices = [type("Device", (), {"process_index": i}) for i in range(3)]
    assert list(map(hosts.host_of, devices)) == ["a", "a", "b"]


@pytest.mark.slow
def test_a_workdir_resumes_with_the_other_choice(choices, tmp_path):
    def interrupt(progress):
        if progress.step == 2:
            raise KeyboardInterrupt

    options = dict(workdir=tmp_path, checkpoint_every=1, eval_every=1)
    with pytest.raises(KeyboardInterrupt):
        train(**options, disable_passes="hierarchical_gossip", callbacks=[interrupt])
    np.testing.assert_allclose(train(**options), dense_reference(), atol=1e-6)
    assert choices == [1, 4]
    assert json.loads((tmp_path / "config.json").read_text())["mesh"]["local"] == 1


def scaled_by(factor):
    """Returns an algorithm whose step is scaled by `factor(gossip, phase)`."""

    def make(gossip):
        def update(grads, state, params, *, phase, **extra):
            return gossip(params, phase) - 0.1 * factor(gossip, phase) * grads, state

        return optax.GradientTransformationExtraArgs(lambda params: (), update)

    return dict(optimizer=make)


def in_odd_steps(gossip, phase):
    return jax.lax.axis_index(gossip.axis_name) if phase % 2 else 1


def with_neighbours(gossip, phase):
    return gossip.neighbours(jnp.ones(()), phase)[1].sum()


def synchronized_loss(x, batch):
    return loss(x, jax.lax.pmean(batch, "node"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "local"),
    [
        (scaled_by(lambda *_: 1), 4),
        (scaled_by(lambda gossip, _: jax.lax.axis_index(gossip.axes)), 4),
        (scaled_by(lambda *_: 8 / jax.lax.axis_size("node")), 1),
        (scaled_by(in_odd_steps), 1),
        (scaled_by(with_neighbours), 1),
        (dict(loss=synchronized_loss), 1),
        (dict(wire_dtype="float32"), 4),
        (dict(wire_dtype="bfloat16"), 1),
        (dict(participation=0.5), 1),
        (dict(algorithm="allreduce"), 1),
        (dict(local_steps=2), 4),
        (dict(local_steps=2, outer=optax.sgd(0.7)), 4),
    ],
)
def test_only_runs_that_it_cannot_change_choose_it(options, local, choices):
    on_mesh = train(**options)
    assert choices == [local]
    np.testing.assert_allclose(on_mesh, train(**options, lift="simulate"), atol=1e-5)


@pytest.mark.weekly("[!ac]*")
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(algorithms.table.BUILTIN - {"relay_sgd"}))
def test_every_algorithm_gives_its_simulated_result(name, choices):
    compresses = algorithms.TABLE[name].compresses
    fields = {"learning_rate": 0.1} | ({"consensus_rate": 0.3} if compresses else {})
    graph = jaxdec.topology.hierarchical(jaxdec.topology.ring(4), 2)
    options = dict(optimizer=name, algorithm=fields, topology=graph, steps=13, allow_unstable=True)
    np.testing.assert_allclose(train(**options), train(**options, lift="simulate"), atol=1e-4)
    assert choices[0] == (1 if compresses or name == "allreduce" else 2)


def config_of(**fields):
    config = quickstart.get_config()
    config.topology.update(name="alternating_exponential_ring", local=4)
    config.update_from_flattened_dict({"lift": "mesh", "model.hidden": (32,)} | fields)
    return config


@pytest.mark.slow
@pytest.mark.parametrize("per_host", [4, 2])
def test_a_host_sends_the_least_bytes(per_host):
    target = targets.find("cpu:8")
    target = dataclasses.replace(target, hosts=tuple(i // per_host for i in range(8)))
    found = audit(config_of(), target, [1], compares=False)
    sent = found.phases[1].schedule.host_bytes
    assert sent == pytest.approx(found.least_host_bytes[1], rel=0.01)


def test_a_group_includes_all_devices_of_its_nodes():
    config = config_of(nodes=4, **{"mesh.data": 2})
    config.topology.update(name="hierarchical", outer="complete")
    host_of = {device: device.id // 4 for device in jax.devices()}
    run = build(config, abstract=True, host_of=host_of)
    assert dict(run.program.placement.mesh.shape) == {"node": 2, "local": 2, "data": 2}
