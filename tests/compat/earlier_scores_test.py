"""A finished run does not return the scores that 0.12 got wrong."""

import json

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec

X = np.linspace(0, 3, 64, dtype="f")


def loss(w, x):
    error = jnp.square(w - x).mean()
    return error, {"perplexity": jnp.exp(error)}


@pytest.mark.slow
def test_a_mean_of_perplexities_is_replaced_and_the_other_curves_stay(tmp_path):
    options = dict(train=X, test=X, optimizer=optax.sgd(0.1), nodes=2, batch_size=8, steps=4)
    options |= dict(eval_every=2, eval_batch=8, workdir=tmp_path, verbose=False)
    first = jaxdec.fit(jnp.zeros(()), loss, **options)
    for name, changes in (("fingerprint", {"rules": 0}), ("summary", {"eval/perplexity": 9.0})):
        path = tmp_path / f"{name}.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | changes))

    again = jaxdec.fit(jnp.zeros(()), loss, **options)
    expected = np.exp(np.square(first.model - X).mean())
    assert again.summary["eval/perplexity"] == pytest.approx(expected, rel=1e-5)
    assert list(again.history["eval/perplexity"]) == [4]
    assert "train/perplexity" not in again.history
    assert again.history["eval/loss"] == first.history["eval/loss"]
