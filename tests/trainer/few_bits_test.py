"""Runs that gossip in int2 or int4, or all-reduce in int4, follow NumPy and survive a restart."""

import numpy as np
import optax
import pytest

from jaxdec import algorithms, topology
from jaxdec.errors import ConfigError
from jaxdec.run import device_memory
from jaxdec.xla import compiler
from tests.references import few_bits as reference
from tests.support.matrix_problem import START, TARGETS, KilledError, fit, kill, stacked

GOSSIP = {"wire_dtype": "int2"}
ALL_REDUCE = {"wire_dtype": "int4", "algorithm": "allreduce"}


@pytest.mark.weekly("gossip-data", "all-reduce-data", "all-reduce-simulated", "gossip-FSDP")
@pytest.mark.slow
@pytest.mark.parametrize(
    "place",
    [
        {"lift": "simulate"},
        {"lift": "mesh", "mesh": {"data": 2}},
        {"lift": "mesh", "mesh": {"model": 2}},
    ],
    ids=["simulated", "data", "FSDP"],
)
@pytest.mark.parametrize("method", [GOSSIP, ALL_REDUCE], ids=["gossip", "all-reduce"])
@pytest.mark.oldest
@pytest.mark.gpu("gossip-simulated")
@pytest.mark.gpu("gossip-data", "all-reduce-FSDP", cards=8)
def test_a_run_follows_numpy(method, place):
    result = fit(**method, **place)
    matrix = topology.one_peer_exponential(4, symmetric=True).matrix if method is GOSSIP else None
    for name, targets in ("kernel", TARGETS[:4]), ("bias", TARGETS[:4, 0, :5]):
        shards = 2 if name == "kernel" and "model" in place.get("mesh", {}) else 1
        arrays = np.array([START[name]] * 4), targets, stacked(result, name)
        for X, own, found in zip(*(np.split(x, shards, axis=1) for x in arrays), strict=True):
            reference.assert_close(
                found, reference.descent(X, own, 4, method["wire_dtype"], matrix)
            )
    sent = 9 * 68 if method is GOSSIP else 6 * (3 * 130 + 1 + 9)  # With slices of 1 and 33 bytes.
    assert result.summary["bytes_sent_per_node_per_step"] == sent


@pytest.mark.slow
def test_a_named_algorithm_follows_numpy_with_the_settings_of_gpus(monkeypatch):
    """With other formats, GPUs gossip outside the optimizer, where there are no references."""
    monkeypatch.setitem(compiler.PARTS, "cpu", 3)
    options = {"learning_rate": 0.25, "order": "awc", "weight_decay": 0.0}
    fields = dict(optimizer="dsgd", algorithm=options, schedule="constant", accumulate=2)
    result = fit(nodes=3, lift="mesh", **GOSSIP, **fields)
    X = np.array([START["kernel"]] * 3)
    expected = reference.descent(X, TARGETS[:3], 4, "int2", topology.base_k(3).matrix)
    reference.assert_close(stacked(result), expected)


@pytest.mark.slow
@pytest.mark.parametrize("method", [GOSSIP, ALL_REDUCE], ids=["gossip", "all-reduce"])
def test_nodes_that_share_devices_follow_numpy(method, monkeypatch):
    monkeypatch.setattr("jax.device_count", lambda: 2)
    result = fit(lift="mesh", topology="ring", **method)
    matrix = topology.ring(4).matrix if method is GOSSIP else None
    X = np.array([START["kernel"]] * 4)
    expected = reference.descent(X, TARGETS[:4], 4, method["wire_dtype"], matrix)
    reference.assert_close(stacked(result), expected)


@pytest.mark.slow
@pytest.mark.weekly("all-reduce")
@pytest.mark.parametrize("method", [GOSSIP, ALL_REDUCE], ids=["gossip", "all-reduce"])
@pytest.mark.gpu("gossip", cards=8)
def test_a_killed_run_resumes_and_is_restored_to_the_bit(method, tmp_path):
    fields = dict(method, optimizer=optax.adam(0.1), steps=6, lift="mesh", mesh={"model": 2})
    fields |= dict(checkpoint_every=3, eval_every=2, test=TARGETS[:2])
    whole = stacked(fit(**fields))
    with pytest.raises(KilledError):
        fit(**fields, workdir=tmp_path, callbacks=[kill])
    np.testing.assert_array_equal(stacked(fit(**fields, restore=tmp_path)), whole)
    np.testing.assert_array_equal(stacked(fit(**fields, workdir=tmp_path)), whole)


@pytest.mark.slow
def test_after_another_format_or_size_the_references_start_from_the_mean_model(tmp_path):
    X = stacked(fit(wire_dtype="bfloat16", topology="ring", workdir=tmp_path / "0"))
    for index, nodes in (1, 4), (2, 3):
        folders = dict(restore=tmp_path / str(index - 1), workdir=tmp_path / str(index))
        fields = dict(GOSSIP, topology="ring", restore_rule="nearest", steps=4 + index)
        found = stacked(fit(nodes=nodes, **fields, **folders))
        links, X = reference.Links(X, "int2"), X[np.arange(nodes) * len(X) // nodes]
        change = links.change(X, topology.ring(nodes).matrix(0))
        reference.assert_close(found, X + change - 0.25 * (X - TARGETS[:nodes]))
        X = found


@pytest.mark.slow
def test_an_all_reduce_keeps_its_momentum_when_its_format_changes(tmp_path):
    fields = dict(algorithm="allreduce", optimizer=optax.sgd(0.1, 0.9))
    exact = stacked(fit(**fields, steps=6))
    fit(**fields, workdir=tmp_path / "a")
    fit(**fields, steps=5, wire_dtype="int4", restore=tmp_path / "a", workdir=tmp_path / "b")
    found = stacked(fit(**fields, steps=6, restore=tmp_path / "b"))
    assert 0 < abs(found - exact).max() < 0.05


@pytest.mark.slow
def test_a_line_search_works_on_the_rounded_gradient():
    found = stacked(fit(**ALL_REDUCE, optimizer=optax.lbfgs()))
    assert (found == found[0]).all()
    np.testing.assert_allclose(found[0], TARGETS[:4].mean(0), atol=0.3)


@pytest.mark.slow
def test_the_check_of_memory_counts_the_references(monkeypatch):
    """Eight nodes have 66 kB of parameters, and on the complete graph 230 kB of references."""
    monkeypatch.setattr(device_memory, "limit", lambda: 250_000)
    with pytest.raises(ConfigError, match="a graph with fewer than 7 neighbours"):
        fit(**GOSSIP, nodes=8, topology="complete", lift="simulate")


def _plain_calls(gossip):
    return algorithms.gradient_tracking(gossip, 0.1)


REFUSED = {
    "too coarse for algorithm.name='qg_dmsgd'": {"optimizer": "qg_dmsgd"},
    "plain calls of gossip": {"optimizer": _plain_calls},
    "participation": {"participation": 0.5},
    "undirected graph": {"topology": "exponential"},
    "decentlam can diverge": {"optimizer": "decentlam"},
    "not supported by engine='async'": {"engine": "async"},
    "elastic=True on the host engine": {"engine": "host", "elastic": True},
    "clock.method='ad_psgd'": {"clock": {"method": "ad_psgd"}, "topology": "ring"},
    "set it to 'bfloat16', 'int4' or None": {"algorithm": "allreduce"},
}


@pytest.mark.parametrize("message", REFUSED)
def test_what_cannot_keep_references_is_refused_by_name(message):
    with pytest.raises(ConfigError, match=message):
        fit(**GOSSIP | REFUSED[message])
