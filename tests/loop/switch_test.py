"""`restore` switches between gossip and all-reduce, and continues as a loop in NumPy does."""

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError

TARGETS = np.array([[1, -2], [4, 1]], "f")  # One row per node.
RATE = 0.1
ADAM = {"learning_rate": RATE, "b1": 0.9, "b2": 0.999, "weight_decay": 0.0}
METHODS = {
    "gossip, own adam": dict(optimizer=optax.adam(RATE)),
    "all-reduce, own adam": dict(optimizer=optax.adam(RATE), algorithm="allreduce"),
    "gossip, adam": dict(optimizer="decentralized_adamw", algorithm=ADAM),
    "all-reduce, adam": dict(optimizer="allreduce", algorithm=ADAM | {"optimizer": "adamw"}),
    "gossip, momentum": dict(optimizer="awc_dmsgd", algorithm={"learning_rate": RATE}),
    "all-reduce, momentum": dict(optimizer="allreduce", algorithm={"learning_rate": RATE}),
}


def fit(method, **fields):
    return jaxdec.fit(
        {"w": np.zeros(2, "f")},
        lambda model, x: ((model["w"] - x[0]) ** 2).sum() / 2,
        train=jaxdec.each_node(lambda node: TARGETS[[node]]),
        **dict(nodes=2, batch_size=2, topology="complete", lift="simulate", check_workdir=False)
        | METHODS[method]
        | fields,
    )


def reference(methods):
    """Takes three steps with each method. Moments that a method does not use are dropped."""
    x, trace, mu, nu = np.zeros((4, 2, 2))
    count = 0
    for method in np.repeat(methods, 3):
        targets = TARGETS
        if method.startswith("all-reduce"):
            x, trace, mu, nu, targets = (0 * a + a.mean(0) for a in (x, trace, mu, nu, targets))
        g = x - targets
        if method.endswith("adam"):
            count, trace = count + 1, 0 * trace
            mu, nu = 0.9 * mu + 0.1 * g, 0.999 * nu + 0.001 * g**2
            update = mu / (1 - 0.9**count) / np.sqrt(nu / (1 - 0.999**count))
        else:
            count, mu, nu = 0, 0 * mu, 0 * nu
            update = trace = 0.9 * trace + g
        x = x.mean(0) - RATE * update
    return x


@pytest.mark.slow
@pytest.mark.parametrize(
    "methods",
    [
        ("gossip, own adam", "all-reduce, own adam", "gossip, adam", "all-reduce, adam"),
        ("gossip, momentum", "all-reduce, momentum", "gossip, adam", "all-reduce, momentum"),
    ],
    ids=["adam", "momentum"],
)
def test_the_optimizer_keeps_the_moments_that_both_have(methods, tmp_path):
    source = None
    for i, method in enumerate(methods, 1):
        result = fit(method, steps=3 * i, workdir=tmp_path / str(i), restore=source)
        source = tmp_path / str(i)
        found = [result.node(node)["w"] for node in range(2)]
        np.testing.assert_allclose(found, reference(methods[:i]), atol=2e-5)


@pytest.mark.slow
def test_the_wire_format_and_the_nodes_may_change_too(tmp_path, capsys):
    a, b = tmp_path / "a", tmp_path / "b"
    fit("gossip, adam", steps=3, workdir=a, wire_dtype="int2", topology="one_peer_exponential")
    mesh = dict(lift="mesh", restore_rule="nearest")
    result = fit("all-reduce, adam", steps=6, workdir=b, restore=a, wire_dtype="int4", **mesh)
    np.testing.assert_array_equal(result.node(0)["w"], result.node(1)["w"])
    expected = reference(["gossip, adam", "all-reduce, adam"])[0]
    np.testing.assert_allclose(result.model["w"], expected, atol=0.02)
    assert "resets" not in capsys.readouterr().out
    fit("gossip, adam", optimizer="accumulated_adamw", steps=7, restore=b, nodes=1)
    assert "switches to gossip; it resets the optimizer's window_mean;" in capsys.readouterr().out
    with pytest.raises(ConfigError, match="different model or algorithm"):
        fit("gossip, momentum", steps=6, restore=a)


@pytest.mark.slow
def test_adam_moves_by_its_rate_after_a_switch_from_or_to_accumulated_moments(tmp_path):
    accumulated = dict(optimizer="accumulated_adamw", algorithm=ADAM | {"window": 8, "b2": 0.99})
    fields = dict(train=np.ones(2, "f"), nodes=2, batch_size=2, lift="mesh")
    for i, method in enumerate([accumulated, METHODS["all-reduce, adam"], accumulated], 1):
        fields |= method | dict(restore=fields.get("workdir"), workdir=tmp_path / str(i))
        result = jaxdec.fit(np.zeros((), "f"), lambda w, x: -w * x.mean(), steps=16 * i, **fields)
        assert result.model == pytest.approx(16 * i * RATE, rel=1e-3)
