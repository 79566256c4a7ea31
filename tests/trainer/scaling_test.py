"""Runs with `scale_to_nodes` and `gossip_momentum` follow NumPy, and survive any restart."""

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology
from jaxdec.errors import ConfigError
from jaxdec.gossip import momentum
from jaxdec.run import device_memory
from jaxdec.xla import compiler
from tests.references import few_bits as few_bits_reference
from tests.references import scaling as reference
from tests.support.matrix_problem import START, TARGETS, KilledError, kill, stacked

RULE = {"scale_to_nodes": True}
BOTH = dict(optimizer="decentralized_adamw", algorithm=reference.SETTINGS | RULE)
BOTH |= dict(gossip_momentum=0.95)
OWN = dict(optimizer=optax.sgd(0.25), algorithm=None)
KILLABLE = dict(checkpoint_every=3, eval_every=2, test=TARGETS[:2])


def fit(**fields):
    return jaxdec.fit(
        {"kernel": START["kernel"]},
        lambda model, batch: ((model["kernel"] - batch.mean(0)) ** 2).sum() / 2,
        train=jaxdec.each_node(lambda node: TARGETS[[node] * 12]),
        **dict(nodes=4, steps=5, batch_size=24, lift="simulate") | BOTH | fields,
    )


PLACES = {
    "simulated": dict(wire_dtype="int2"),
    "data": dict(wire_dtype="int4", lift="mesh", mesh={"data": 2}),
    "FSDP": dict(wire_dtype="int2", lift="mesh", mesh={"model": 2}),
    "GPUs": dict(lift="mesh"),
    "GPUs, FSDP": dict(lift="mesh", mesh={"model": 2}),
    "GPUs, microbatches": dict(lift="mesh", mesh={"data": 2}, accumulate=3),
    "clock": dict(clock={"seconds": 0.1}),
}


@pytest.mark.slow
@pytest.mark.weekly("data", "GPUs, *", "clock")
@pytest.mark.parametrize("place", PLACES)
def test_a_run_follows_numpy_and_prints_its_settings(place, monkeypatch, capsys):
    if place.startswith("GPUs"):  # They gossip outside the optimizer.
        monkeypatch.setitem(compiler.PARTS, "cpu", 3)
    pairs = topology.one_peer_exponential(4, symmetric=True)
    found = stacked(fit(topology=pairs, **PLACES[place])).reshape(4, -1)
    X, targets = np.array([START["kernel"].ravel()] * 4), TARGETS[:4].reshape(4, -1)
    wire_dtype = PLACES[place].get("wire_dtype")
    expected = reference.adamw(X, lambda X, t: X - targets, pairs.matrix, 5, wire_dtype)
    few_bits_reference.assert_close(found, expected)
    assert "learning_rate=0.1, weight_decay=0.25, b2=0.975, clip_norm=4;" in capsys.readouterr().out


@pytest.mark.slow
def test_a_killed_run_resumes_and_is_restored_to_the_bit(tmp_path):
    fields = PLACES["FSDP"] | KILLABLE
    whole = stacked(fit(**fields))
    with pytest.raises(KilledError):
        fit(**fields, workdir=tmp_path, callbacks=[kill])
    np.testing.assert_array_equal(stacked(fit(**fields, restore=tmp_path)), whole)
    np.testing.assert_array_equal(stacked(fit(**fields, workdir=tmp_path)), whole)


@pytest.mark.slow
def test_an_elastic_run_drops_momentum_only_while_it_would_harm(tmp_path, monkeypatch):
    monkeypatch.setattr(momentum, "harms", lambda graph, beta: graph.n == 3)

    def kill_once(progress):
        if progress.step in (3, 6) and progress.step not in killed:
            killed.append(progress.step)
            raise KilledError

    killed, X = [], np.array([START["kernel"]])
    fields = OWN | KILLABLE | dict(elastic=True, steps=9, topology="ring", workdir=tmp_path)
    fields |= dict(eval_every=3, restore_rule="nearest")
    with pytest.raises(KilledError):
        fit(**fields, callbacks=[kill_once])
    with pytest.raises(KilledError), pytest.warns(UserWarning, match=r"ring\(3\), so it is off"):
        fit(**fields, nodes=3, callbacks=[kill_once])
    for n, beta in (4, 0.95), (3, 0.0), (4, 0.95):
        X, c = X[np.arange(n) * len(X) // n], 0
        for _ in range(3):
            delta = np.tensordot(topology.ring(n).matrix(0), X, 1) - X
            X, c = X + delta + beta * c - 0.25 * (X - TARGETS[:n]), beta * c + 0.2 * delta
    np.testing.assert_allclose(stacked(fit(**fields)), X, atol=3e-3)


@pytest.mark.slow
def test_on_pure_noise_the_mean_model_keeps_its_pace_across_resizes_and_switches(tmp_path):
    """Adam's steps have the size γ √((1 − β₁) / (1 + β₁)) on noise, under all-reduce."""
    adam = {"learning_rate": 1.0, "b1": 0.6, "b2": 0.98}
    gossip = dict(BOTH, algorithm=adam | RULE)
    summed = dict(optimizer="allreduce", algorithm=adam | {"optimizer": "adamw"})

    def train(steps, **fields):
        return jaxdec.fit(
            np.zeros(512, "f"),
            lambda w, x, key: w @ jax.random.normal(key, w.shape) / len(x) ** 0.5,
            **dict(train=np.zeros(64, "f"), batch_size=16, lift="simulate", topology="complete"),
            **dict(steps=steps, workdir=tmp_path / str(steps), check_workdir=False, log_every=500),
            **fields,
        ).model

    x = train(1000, nodes=4, **gossip | {"algorithm": adam})
    for t, (nodes, method) in enumerate([(16, gossip), (2, gossip), (2, summed), (16, gossip)]):
        old, x = x, train(1001 + t, nodes=nodes, restore=tmp_path / str(1000 + t), **method)
        assert np.std(x - old) == pytest.approx(0.5, rel=0.1), t


@pytest.mark.slow
def test_the_check_of_memory_counts_the_momentum(monkeypatch):
    sizes = []
    # Temporary buffers are left out, because they depend on the compiler's schedule.
    monkeypatch.setattr("jaxdec.xla.compiled.footprint.peak", lambda buffers: buffers["argument"])
    monkeypatch.setattr(device_memory, "limit", lambda: 10**6)
    monkeypatch.setattr(device_memory, "check", lambda run, size: sizes.append(size))
    for beta in None, 0.95:
        fit(gossip_momentum=beta, lift="mesh", topology="ring", steps=1)
    assert sizes[1] - sizes[0] >= 2 * START["kernel"].size


@pytest.mark.slow
def test_asynchronous_workers_follow_the_rule():
    """Within the first steps, it changes little but the clipping norm and β₂."""
    fields = dict(gossip_momentum=None, topology="ring", clock={"method": "ad_psgd"}, steps=3)
    by_hand = fit(**fields, algorithm=reference.SETTINGS | {"clip_norm": 4.0, "b2": 0.975})
    np.testing.assert_allclose(stacked(fit(**fields)), stacked(by_hand), atol=5e-4)


REFUSED = {
    r"gossip_momentum=0.95 is unstable on base_k\(35": dict(nodes=35, wire_dtype="int2"),
    "gossip_momentum=1.0 must be in": dict(gossip_momentum=1.0),
    "does not apply to algorithm.name='dmsgd'": dict(optimizer="dmsgd", algorithm=None),
    "does not apply to algorithm.name='optax_allreduce'": OWN | dict(algorithm="allreduce"),
    "pass it to algorithms.decentralize": OWN | dict(optimizer=lambda gossip: optax.sgd(1.0)),
    "combined with order='atc'": dict(algorithm={"order": "atc"}),
    "combined with local_steps": dict(local_steps=2),
    "combined with participation": dict(participation=0.5),
    "combined with a function": dict(topology=topology.ring(4).matrix),
    "not supported by engine='async'": dict(engine="async"),
    "elastic=True on the host engine": dict(engine="host", elastic=True),
    "clock.method='parameter_server'": dict(clock={"method": "parameter_server"}),
    "scale_to_nodes=True is for gossip at every step": dict(gossip_momentum=None, local_steps=2),
    "scale_to_nodes": dict(gossip_momentum=None, optimizer="accumulated_adamw"),
}


@pytest.mark.parametrize("message", REFUSED)
def test_what_the_options_cannot_do_is_refused_by_name(message):
    with pytest.raises(ConfigError, match=message):
        fit(**REFUSED[message])
