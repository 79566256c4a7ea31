"""A finished run does not return the scores that an earlier version got wrong."""

import json
import re
import shutil

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError

X = np.linspace(0, 3, 64, dtype="f")


def loss(w, x):
    error = jnp.square(w - x).mean()
    return error, {"perplexity": jnp.exp(error)}


def make_old(folder, rules, wrong):
    """Gives a workdir the `rules` of an earlier version, by which the metric `wrong` was 9."""
    path = folder / "fingerprint.json"
    kept = {name: x for name, x in json.loads(path.read_text()).items() if name != "scored"}
    path.write_text(json.dumps(kept | {"rules": rules}))
    for path in folder / "summary.json", folder / "metrics.jsonl":
        path.write_text(re.sub(f'("{wrong}": )[^,}}]+', r"\g<1>9.0", path.read_text()))


def fit(folder, **others):
    options = dict(train=X, test=X, optimizer=optax.sgd(0.1), nodes=2, batch_size=8, steps=4)
    options |= dict(eval_every=2, eval_batch=8, workdir=folder, verbose=False)
    return jaxdec.fit(jnp.zeros(()), loss, **options | others)


@pytest.mark.slow
def test_a_run_of_0_14_is_scored_once_and_keeps_the_decisions_that_were_right(tmp_path, capsys):
    options = dict(callbacks=[jaxdec.KeepBest("eval/loss")], scores=lambda w: {"w": w})
    first = fit(tmp_path / "right", **options)
    shutil.copytree(tmp_path / "right", tmp_path / "wrong")
    make_old(tmp_path / "right", 2, "eval/perplexity")
    for expected in "scoring it again", "nothing to do":
        again = fit(tmp_path / "right", verbose=True, **options)
        assert expected in "".join(capsys.readouterr())
        assert again.history["eval/loss"] == first.history["eval/loss"]
        assert again.history["eval/perplexity"] == {4: first.summary["eval/perplexity"]}
        assert again.best.summary["steps"] == first.best.summary["steps"]
    make_old(tmp_path / "wrong", 2, "eval/loss")
    with pytest.raises(ConfigError, match="it watches eval/loss, which has changed"):
        fit(tmp_path / "wrong", **options)


@pytest.mark.slow
def test_a_mean_of_perplexities_is_replaced_and_the_other_curves_stay(tmp_path):
    first = fit(tmp_path)
    make_old(tmp_path, 0, "eval/perplexity")

    again = fit(tmp_path)
    expected = np.exp(np.square(first.model - X).mean())
    assert again.summary["eval/perplexity"] == pytest.approx(expected, rel=1e-5)
    assert list(again.history["eval/perplexity"]) == [4]
    assert "train/perplexity" not in again.history
    assert again.history["eval/loss"] == first.history["eval/loss"]
