"""The loss of a language model has another form on one GPU, and the same values."""

import json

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


@pytest.mark.gpu("0.1")
@pytest.mark.parametrize("smoothing", [0.0, 0.1])
def test_it_equals_numpy_with_padding_ties_and_large_logits(smoothing):
    logits = 100 + RNG.integers(3, size=(4, 9, 5)).astype("f")
    labels = RNG.integers(-1, 5, size=(4, 9), dtype=np.int32)
    scores = jax.jit(jax.value_and_grad(fused_loss.token_scores, has_aux=True), static_argnums=2)
    (loss, correct), gradient = scores(logits, labels, smoothing)
    counts, logs = (labels >= 0)[..., None], special.log_softmax(np.float64(logits), -1)
    targets = (1 - smoothing) * np.eye(5)[labels] + smoothing / 5
    assert loss == pytest.approx(-(counts * targets * logs).sum(), rel=1e-5)
    assert correct == (logits.argmax(-1) == labels).sum()
    np.testing.assert_allclose(gradient, counts * (np.exp(logs) - targets), atol=1e-6)


def test_a_label_that_is_too_large_gives_nan():
    assert jnp.isnan(fused_loss.token_scores(jnp.zeros((1, 3)), jnp.array([3]))[0])


@pytest.mark.slow
@pytest.mark.gpu
def test_a_run_on_one_gpu_has_the_results_and_the_fingerprint_of_the_plain_form(
    monkeypatch, tmp_path
):
    if not ON_GPUS:
        Card(monkeypatch)
    monkeypatch.setattr(classification, "MAX_LOGITS", 64)  # The logits come in chunks.
    calls, fused, plain = [], fused_loss.token_scores, jaxdec.make_loss()
    monkeypatch.setattr(fused_loss, "token_scores", lambda *x: calls.append(x) or fused(*x))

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
    assert not calls
    assert fit("fused") == (pytest.approx(expected, rel=1e-5), fingerprint)
    assert calls
