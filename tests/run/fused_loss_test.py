"""The loss of a language model has another form on one GPU, and the same values."""

import functools
import json
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from scipy import special

import jaxdec
from jaxdec.run.tasks import classification, fused_loss
from tests import ON_GPUS
from tests.support.card import Card

RNG = np.random.default_rng(0)
TOKENS = RNG.integers(32, size=(16, 9), dtype=np.int32)
TEXT = {"inputs": TOKENS[:, :-1], "labels": np.where(TOKENS[:, 1:] < 4, -1, TOKENS[:, 1:])}


@pytest.fixture(autouse=True)
def at_any_size(monkeypatch):
    monkeypatch.setattr(fused_loss, "MIN_LOGITS", 0)


def sums(head, x, labels, *, fuses=True, smoothing=0.0):
    model = types.SimpleNamespace(output_weights=lambda: head)
    with fused_loss.is_used(fuses):
        found = classification._gpt_sums(model, x, labels, smoothing)
    return found.pop("smoothed"), found


def with_gradients(**options):
    return jax.jit(jax.value_and_grad(functools.partial(sums, **options), (0, 1), has_aux=True))


def reference(head, x, labels, smoothing=0.0):
    """Returns the loss, the correct predictions and the gradients, from NumPy in float64."""
    head, x = np.float64(head), np.float64(x)
    counts, logs = (labels >= 0)[..., None], special.log_softmax(x @ head.T, -1)
    targets = (1 - smoothing) * np.eye(len(head))[labels] + smoothing / len(head)
    d_logits = counts * (np.exp(logs) - targets)
    gradients = np.einsum("btv,btd->vd", d_logits, x), d_logits @ head
    return -(counts * targets * logs).sum(), (logs.argmax(-1) == labels).sum(), gradients


@pytest.mark.gpu("0.1-*")
@pytest.mark.parametrize(
    ("smoothing", "most_logits", "scale"),
    [(0.0, 2**25, 1), (0.1, 64, 1), (0.1, 64, 100), (0.0, 2**25, 2**20)],
)
def test_it_equals_numpy_with_padding_ties_chunks_and_large_logits(
    monkeypatch, smoothing, most_logits, scale
):
    monkeypatch.setattr(classification, "MAX_LOGITS", most_logits)
    rng = np.random.default_rng(0)
    head, x = (rng.integers(-1, 2, size=x).astype("f") for x in ((24, 3), (4, 9, 3)))
    labels = rng.integers(-1, 24, size=(4, 9), dtype=np.int32)
    logits = x[:2] @ head.T
    labels[0], labels[1] = logits[0].argmax(-1), 23 - logits[1, :, ::-1].argmax(-1)
    labels[2, :3] = -1
    arrays = head, scale * x, labels
    loss, correct, expected = reference(*arrays, smoothing)
    (value, metrics), gradients = with_gradients(smoothing=smoothing)(*arrays)
    assert (value, metrics["accuracy"]) == (pytest.approx(loss, rel=1e-5), correct)
    assert metrics.get("loss", value) == pytest.approx(reference(*arrays)[0], rel=1e-5)
    for found, right in zip(gradients, expected, strict=True):
        np.testing.assert_allclose(found, right, atol=1e-5 * abs(right).max())
    value, metrics = jax.jit(functools.partial(sums, smoothing=smoothing))(*arrays)
    assert (value, metrics["accuracy"]) == (pytest.approx(loss, rel=1e-5), correct)


def with_margin(margin):
    """Returns bfloat16 arrays for which the label's logit exceeds a usual one by about `margin`."""
    rng = np.random.default_rng(0)
    head = rng.standard_normal((2048, 128)) / 128**0.5
    labels = rng.integers(2048, size=(4, 32), dtype=np.int32)
    own = head[labels] / (head[labels] ** 2).sum(-1, keepdims=True)
    x = margin * own + 0.1 * rng.standard_normal(own.shape)
    return jnp.asarray(head, "bfloat16"), jnp.asarray(x, "bfloat16"), labels


@pytest.mark.gpu
@pytest.mark.parametrize(
    ("margin", "least", "most"), [(1, 6, 7), (15.5, 7e-4, 1.4e-3), (-30, 30, 50), (-200, 200, 300)]
)
def test_its_bfloat16_gradients_are_about_as_accurate_as_the_plain_forms(margin, least, most):
    arrays = with_margin(margin)
    loss, _, expected = reference(*arrays)
    assert least < loss / arrays[2].size < most

    def errors(**options):
        (value, _), gradients = with_gradients(**options)(*arrays)
        assert value == pytest.approx(loss, rel=0.02)
        pairs = zip(gradients, expected, strict=True)
        return np.array([np.linalg.norm(np.float64(x) - y) / np.linalg.norm(y) for x, y in pairs])

    assert (errors() <= 2 * errors(fuses=False)).all()


def test_simulated_nodes_take_one_branch_and_are_right_if_one_of_them_overflows():
    head, x, labels = (np.asarray(x) for x in with_margin(1))
    head, xs = np.float32(head), np.float32([x, with_margin(-200)[1]])
    of_nodes = jax.vmap(with_gradients(), (None, 0, None))
    assert " cond[" in str(jax.make_jaxpr(of_nodes)(head, xs, labels))
    (values, _), (_, gradients) = of_nodes(head, xs, labels)
    for x, value, gradient in zip(xs, values, gradients, strict=True):
        loss, _, (_, expected) = reference(head, x, labels)
        assert value == pytest.approx(loss, rel=1e-5)
        np.testing.assert_allclose(gradient, expected, atol=1e-4)


def test_a_loss_that_contains_its_gradient_can_be_differentiated():
    head, x = (RNG.standard_normal(x, "f") for x in ((32, 4), (16, 8, 4)))

    def penalty(head, fuses):
        return (jax.grad(lambda x: sums(head, x, TEXT["labels"], fuses=fuses)[0])(x) ** 2).sum()

    fused, plain = (jax.jit(jax.grad(penalty), static_argnums=1)(head, x) for x in (True, False))
    np.testing.assert_allclose(fused, plain, atol=1e-3)


def test_a_label_that_is_too_large_gives_nan():
    assert jnp.isnan(jax.jit(sums)(jnp.zeros((8, 1)), jnp.zeros((1, 1, 1)), jnp.array([[8]]))[0])


@pytest.mark.parametrize(("dtype", "classes"), [("float16", 8), ("bfloat16", 7)])
def test_it_keeps_the_plain_form_where_it_gains_nothing(dtype, classes):
    arrays = jnp.zeros((classes, 1), dtype), jnp.zeros((1, 1, 1), dtype), jnp.array([[0]])
    assert "cond" not in str(jax.make_jaxpr(sums)(*arrays))


@pytest.mark.slow
@pytest.mark.gpu
def test_a_run_on_one_gpu_has_the_results_and_the_fingerprint_of_the_plain_form(
    monkeypatch, tmp_path
):
    if not ON_GPUS:
        Card(monkeypatch)
    monkeypatch.setattr(classification, "MAX_LOGITS", 64)  # The logits come in chunks.
    calls, fused, plain = [], fused_loss.sums, jaxdec.make_loss()
    monkeypatch.setattr(fused_loss, "sums", lambda *x: calls.append(x) or fused(*x))

    def loss(model, batch, key, train):
        value, metrics = plain(model, batch, key, train)
        return value, metrics | {"perplexity": jnp.exp(value)}

    def fit(name, **fields):
        model = jaxdec.models.Gpt((8,), 32, 1, heads=1, width=4, mlp=4, rngs=nnx.Rngs(0))
        fields |= dict(train=TEXT, test=TEXT, nodes=2, batch_size=16, steps=3, lift="simulate")
        fields |= dict(optimizer=optax.sgd(1.0), eval_batch=8, workdir=tmp_path / name)
        summary = jaxdec.fit(model, loss, verbose=False, **fields).summary
        scores = [summary[f"eval/{name}"] for name in ("loss", "accuracy", "perplexity")]
        return scores, json.loads((tmp_path / name / "fingerprint.json").read_text())

    expected, fingerprint = fit("plain", disable_passes=fused_loss.PASS)
    if not ON_GPUS:
        fit("deterministic", deterministic=True)
    assert not calls
    assert fit("fused") == (pytest.approx(expected, rel=1e-5), fingerprint)
    assert calls
