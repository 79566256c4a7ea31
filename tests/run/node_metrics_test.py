"""A run passes over its test set once for each model that it reports on."""

import jax
import numpy as np
import optax
import pytest

import jaxdec

ROWS = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)


def loss(w, x):
    return ((x @ w - 1) ** 2).mean()


def fit(loss=loss, **options):
    usual = dict(train=ROWS, test=ROWS, optimizer=optax.sgd(0.1), nodes=4, batch_size=8, steps=2)
    return jaxdec.fit(np.zeros(3, np.float32), loss, verbose=False, **usual | options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "passes", "has_nodes"),
    [
        (dict(algorithm="allreduce"), 1, True),
        (dict(algorithm="allreduce", eval_nodes=True), 5, True),
        (dict(eval_nodes=False), 1, False),
        (dict(eval_nodes=False, lift="simulate"), 1, False),
    ],
    ids=str,
)
def test_the_passes_over_the_test_set(options, passes, has_nodes):
    seen = []

    def counted(w, x, train):
        if not train:
            jax.debug.callback(lambda rows: seen.append(len(rows)), x @ w)
        return loss(w, x)

    result = fit(counted, eval_batch=10, **options)
    jax.effects_barrier()
    assert sum(seen) == passes * len(ROWS)
    expected = pytest.approx(loss(np.asarray(result.model), ROWS), rel=1e-5)
    assert result.summary["eval/loss"] == expected
    assert list(result.summary.get("eval/loss_nodes", ())) == [expected] * 4 * has_nodes


@pytest.mark.slow
def test_an_all_reduce_in_bfloat16_resumes_and_sends_half_the_bytes(tmp_path):
    def crash(progress):
        return 1 / (progress.step - 3)

    options = dict(algorithm="allreduce", mesh={"data": 2}, steps=4, eval_every=1)
    exact = fit(**options)
    options |= dict(wire_dtype="bfloat16", checkpoint_every=1)
    with pytest.raises(ZeroDivisionError):
        fit(workdir=tmp_path, callbacks=[crash], **options)
    resumed = fit(workdir=tmp_path, eval_nodes=False, **options)
    np.testing.assert_array_equal(resumed.model, fit(**options).model)
    assert 0 < np.abs(np.subtract(resumed.model, exact.model)).max() < 2e-3
    assert 2 * resumed.summary["bytes_sent_per_node"] == exact.summary["bytes_sent_per_node"]
