"""An evaluation sends each parameter between nodes once."""

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.xla.compiled import hlo, traffic

X = np.random.default_rng(0).normal(size=(16, 64)).astype("f")
MODEL = {"w": np.ones((64, 128), "f"), "odd": np.ones(3, "f")}


@pytest.mark.slow
@pytest.mark.oldest
@pytest.mark.gpu("data-test", cards=4)
@pytest.mark.weekly("plain-none", "both-none")
@pytest.mark.parametrize("test", [X, None], ids=["test", "none"])
@pytest.mark.parametrize(
    "sizes", [{}, {"data": 2}, {"data": 2, "model": 2}], ids=["plain", "data", "both"]
)
def test_a_node_sends_its_model_once(sizes, test, monkeypatch):
    sent, distances, evaluate = [], [], Evaluation.__call__

    def counting(jitted, mesh):
        def call(*args):
            module = hlo.HloModule(jitted.lower(*args).compile().as_text())
            sent.append(traffic._between_nodes(module, mesh)[1].total() * mesh.size / 2)
            return jitted(*args)

        return call

    def counted(self, params, *args):
        with monkeypatch.context() as patch:
            for name in ("_mean", "_distance"):
                patch.setattr(self, name, counting(getattr(self, name), self._placement.mesh))
            variances = (np.asarray(x, float).var(0).sum() for x in jax.tree.leaves(params))
            distances.append(np.sqrt(sum(variances)))
            return evaluate(self, params, *args)

    def loss(model, x):
        return ((x @ model["w"]) ** 2).mean() * model["odd"].mean()

    monkeypatch.setattr(Evaluation, "__call__", counted)
    options = dict(nodes=2, lift="mesh", mesh=sizes, steps=1, batch_size=8)
    result = jaxdec.fit(MODEL, loss, train=X, test=test, optimizer=optax.sgd(0.01), **options)
    assert sum(sent) == pytest.approx(MODEL["w"].nbytes, rel=0.01)
    assert distances[0] > 0
    assert [result.summary["consensus_distance"]] == pytest.approx(distances, rel=1e-4)
