"""With weight_nodes="examples", the mean model and the loss that tunes are weighted too."""

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.studies import training_loss
from jaxdec.trainer import arguments

SIZES, VALUES = [24, 8], np.float32([1, 5])
FIELDS = dict(nodes=2, batch_size=8, steps=1, topology="isolated", weight_nodes="examples")
FIELDS["train"] = jaxdec.each_node(lambda node: np.full(SIZES[node], VALUES[node]))


@pytest.mark.slow
@pytest.mark.weekly("mesh")
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_the_weighted_model_is_scored_returned_and_loaded(lift, tmp_path):
    def loss(pair, x):
        w, last = pair
        return ((w - x) ** 2).mean(), {"w": w, "last": last}, x.mean()

    model = jaxdec.Stateful(np.zeros((), "f"), np.zeros((), "f"))
    fields = FIELDS | dict(test=VALUES, optimizer=optax.sgd(0.5), lift=lift, verbose=False)
    result = jaxdec.fit(model, loss, workdir=tmp_path, **fields)
    found = [result.summary["eval/w"], result.summary["eval/last"], *result.model]
    found += [*jaxdec.load(tmp_path, model).model, *jaxdec.fit(model, loss, **fields).model]
    np.testing.assert_allclose(found, np.average(VALUES, weights=SIZES), rtol=1e-6)


def test_the_loss_that_tunes_is_that_of_the_pooled_data():
    w, fields = np.ones((), "f"), FIELDS | dict(optimizer=optax.sgd(0.1), accumulate=2)
    run = arguments.parse(w, lambda w, x: (w * x).mean(), **fields).build()
    [found] = training_loss.compute(run, (run.program.model.params, {}), None).values()
    assert found == pytest.approx(np.average(VALUES, weights=SIZES))
