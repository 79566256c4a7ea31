"""Predicted time follows from what the traced steps send, whatever a method is called."""

import pathlib
import types
from unittest import mock

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import algorithms
from jaxdec.loop import messages
from jaxdec.studies import timing, workdirs
from tests.support import runs


def predicted(seconds, **fields):
    """Returns the time of a step of 1 s, whose messages take `seconds`."""
    config = jaxdec.default_config()
    config.update({"nodes": 4, "topology": {"name": "ring"}} | fields)
    run = types.SimpleNamespace(config=config, bytes_per_step=seconds * 1e6, messages={})
    return timing.predict({"a": run}, "1MB/s", 1.0)[0]["a"]


FIRST = 1 / 3 + 2 / 3 / 16  # When the backward pass has made the first of 16 buckets.


@pytest.mark.parametrize(
    ("algorithm", "expected"),
    [
        ({"name": "decentralized_adamw"}, 2),
        ({"name": "decentlam"}, 2 + FIRST),
        ({"name": "decentlam", "order": "awc"}, 2),
        ({"name": "allreduce"}, 2 + FIRST),
        ({"name": "allreduce", "delayed": True}, 2),
    ],
)
def test_messages_that_need_the_gradient_wait_for_it(algorithm, expected):
    assert predicted(2, algorithm=algorithm) == pytest.approx(expected)


def test_the_centre_of_a_star_sets_the_pace():
    assert predicted(2, topology={"name": "star"}) == pytest.approx(2 * 3 / 1.5)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(algorithms.table.BUILTIN))
def test_every_built_in_method_is_traced(name):
    config = jaxdec.default_config()
    options = {"consensus_rate": 0.1} if name in ("choco", "deep_squeeze") else {}
    options |= {"matrix_axes": "qkv:ioo"} if name == "muon" else {}
    config.update(nodes=4, algorithm={"name": name} | options)
    steps = messages.steps_of(messages.settings_of(config, {}), {})
    assert sum(x.share for x in steps) == pytest.approx(1)
    assert any(x.early + x.late for x in steps)


def every_fifth(gossip, learning_rate):
    def update(grads, state, params, *, phase, key):
        moved = params - 0.01 * grads
        return moved - params + gossip(moved, phase, key, every=5), state

    return optax.GradientTransformationExtraArgs(lambda params: (), update)


@pytest.mark.slow
def test_registered_methods_record_their_steps_and_each_rate_gets_a_panel(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(algorithms.NAMES):
        algorithms.register("adam", lambda g, learning_rate: algorithms.decentralized_adamw(g, 0.1))
        algorithms.register("fifth", every_fifth)
        study = jaxdec.compare(
            np.zeros(125, "f"), lambda w, x: ((w - x[0]) ** 2).mean(), train=np.ones((16, 125)),
            variants={name: {"optimizer": name} for name in ("adam", "fifth")}, topology="ring",
            nodes=4, batch_size=8, steps=10, seeds=1, workdir="w", verbose=False,
        )  # fmt: skip
    # An exchange has 1 kB.
    expected = [[20, 8 + 2 * (2 + FIRST)], [10, 8 + 2 * (1 + FIRST)]]
    for each in (study, jaxdec.Comparison(workdirs.read([pathlib.Path("w")]))):
        panels = each.plot("seconds", link=["0.5kB/s", "1kB/s"], compute_seconds=1).axes
        assert [axes.get_title() for axes in panels] == ["0.5kB/s", "1kB/s"]
        ends = [[line.get_xdata()[-1] for line in axes.lines] for axes in panels]
        np.testing.assert_allclose(ends, expected)
    flags = "--x=seconds", "--link=0.5kB/s,1kB/s", "--compute_seconds=1", "--reach=9"
    flags += "--yscale=log", "--ylim=0.1,", "--out=a.png"
    header, _, adam, *_ = runs.call("compare", "w", *flags).stdout.splitlines()
    assert "seconds at 0.5kB/s to 9  seconds at 1kB/s to 9" in header
    assert adam.split()[2:4] == ["20.00", "10.00"]
