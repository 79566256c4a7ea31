"""The built-in loss reads labels as classes, or refuses them."""

import jax
import numpy as np
import pytest
from flax import nnx
from scipy.special import log_softmax

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.run.tasks import classification
from jaxdec.trainer import arguments

LOGITS = np.random.default_rng(0).normal(size=(4, 300)).astype("f")
LABELS = np.array([0, 7, 255, 20])
LOGITS[1, 7] = 9


def scores(labels):
    return jaxdec.make_loss()(lambda x: x, {"inputs": LOGITS, "labels": labels}, None, False)


@pytest.mark.parametrize("dtype", [np.uint8, np.int32, np.float32])
@pytest.mark.parametrize("shape", [(4,), (4, 1)])
def test_labels_of_any_type_may_be_a_column(shape, dtype):
    labels = LABELS.astype(dtype).reshape(shape)
    expected = -log_softmax(LOGITS, axis=1)[range(4), LABELS].mean()
    for loss, metrics in scores(labels), classification.scores_with_top5(LOGITS, labels):
        assert float(loss) == pytest.approx(expected, rel=1e-5)
        assert (metrics["accuracy"], metrics["weight"]) == (0.25, 4)
    assert metrics["top5_accuracy"] == 0.25


@pytest.mark.parametrize("labels", [np.eye(300)[LABELS], LABELS[:1], LABELS.reshape(2, 2)])
def test_other_shapes_are_refused(labels):
    with pytest.raises(ConfigError, match=r"labels of a batch have the shape .* soft labels"):
        scores(labels)


def test_axes_of_size_one_do_not_matter():
    assert scores(LABELS[np.newaxis])[0] == scores(LABELS)[0]


def test_a_fraction_is_no_class():
    assert np.isnan(scores(LABELS + 0.5)[0])
    with pytest.raises(jaxdec.data.DataError, match="labels has fractions"):
        jaxdec.data.ArrayExamples(LOGITS, LABELS + 0.5)


def test_each_layer_that_is_passed_rngs_draws_its_own_mask():
    class Net(nnx.Module):
        def __init__(self):
            self.drop, self.own = nnx.Dropout(0.5), nnx.Dropout(0.5, rngs=nnx.Rngs(0))

        def __call__(self, x, rngs=None):
            return self.own(self.drop(self.drop(x, rngs=rngs), rngs=rngs))

    net = Net()
    net.w = nnx.Param(np.ones((), "f"))
    pure = jaxdec.models.take_apart(net)
    kept, _ = pure.apply(pure.params, pure.statistics, np.ones(10_000), key=jax.random.key(0))
    assert np.mean(kept != 0) == pytest.approx(0.5**3, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("is_own", [False, True])
def test_a_language_model_reports_the_perplexity_of_all_tokens(is_own):
    inputs, labels = np.random.default_rng(0).integers(0, 11, (2, 8, 4))
    labels[:4, 1:] = -1
    model = jaxdec.models.Gpt((4,), 11, layers=1, heads=1, width=4, rngs=nnx.Rngs(0))
    rows = {"inputs": inputs, "labels": labels}
    test = jaxdec.each_node(lambda _: rows) if is_own else rows
    fields = dict(train=rows, test=test, nodes=2, batch_size=4, eval_batch=4, lift="simulate")
    run = arguments.parse(model, jaxdec.make_loss(), **fields).build()
    found = run.evaluator.create()(*run.program.initial_model())
    logs = log_softmax(nnx.jit(lambda model: model(inputs))(model), axis=-1)
    expected = np.exp(-np.take_along_axis(logs, labels[..., None], -1)[labels >= 0].mean())
    for name in "perplexity", "perplexity_nodes", "perplexity_node_mean":
        np.testing.assert_allclose(found[f"eval/{name}"], expected, rtol=1e-3)
