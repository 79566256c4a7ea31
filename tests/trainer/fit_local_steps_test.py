"""Tests local steps in `fit`: results, sharding, resuming and argument checks."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.trainer import arguments
from tests.references import algorithms as reference
from tests.references import local_steps as local_steps_reference

TARGETS = np.random.default_rng(0).normal(size=(4, 8)).astype(np.float32)
MODEL = {"a": jnp.zeros((2, 2)), "b": jnp.zeros((2, 2))}
FIELDS = dict(
    train=jaxdec.each_node(lambda node: {"target": np.tile(TARGETS[node], (2, 1))}),
    optimizer=optax.sgd(0.1),
    nodes=4,
    batch_size=8,
    steps=14,
    local_steps=4,
    lift="simulate",
)
NESTEROV = optax.sgd(0.7, 0.75, nesterov=True)
SPARSE = dict(outer={"name": "sparseloco", "keep": 0.5}, topology="complete")


def _loss(model, batch):
    flat = jnp.concatenate([x.ravel() for x in jax.tree.leaves(model)])
    return jnp.sum((flat - batch["target"].mean(0)) ** 2) / 2


def _models(result):
    models = (jax.tree.leaves(result.node(i)) for i in range(4))
    return np.array([np.concatenate(leaves, axis=None) for leaves in models])


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        dict(optimizer="dsgd", algorithm={"learning_rate": 0.1}),
        dict(outer=NESTEROV, delay=3, fragments=2, lift="mesh", mesh={"model": 2}),
        dict(outer=jaxdec.algorithms.outer.nesterov, delay=4, accumulate=2),
    ],
    ids=["names", "sharded", "function"],
)
def test_fit_matches_the_reference(fields):
    result = jaxdec.fit(MODEL, _loss, **FIELDS | fields)
    expected = local_steps_reference.trajectory(
        "nesterov",
        reference.mixing_matrices("one_peer_exponential", 4),
        np.zeros((4, 8)),
        lambda x, t: x - 0.1 * (x - TARGETS),
        14,
        every=4,
        rate=0.7,
        momentum=0.75,
        delay=fields.get("delay", 0),
        columns=np.split(np.arange(8), fields.get("fragments", 1)),
    )
    np.testing.assert_allclose(_models(result), expected[-1], atol=1e-6)
    # In 14 steps, a node sends its whole model three times, or a half of it seven times.
    models_sent = 3.5 if "fragments" in fields else 3
    assert result.summary["bytes_sent_per_node_per_step"] == pytest.approx(models_sent * 8 * 4 / 14)


@pytest.mark.slow
@pytest.mark.oldest
def test_sparse_updates_of_a_sharded_model_match_the_reference():
    fields = SPARSE | dict(delay=3, fragments=2, lift="mesh", mesh={"model": 2})
    result = jaxdec.fit(MODEL, _loss, **FIELDS | fields)
    options = dict(every=4, rate=1.0, momentum=0.9, keep=0.5, delay=3)
    expected = local_steps_reference.trajectory(
        "sparseloco",
        [None],
        np.zeros((4, 8)),
        lambda x, t: x - 0.1 * (x - TARGETS),
        14,
        columns=np.split(np.arange(8), 2),
        **options,
    )
    np.testing.assert_allclose(_models(result), expected[-1], atol=1e-6)
    message = 2 * local_steps_reference.sparse_bytes(4, keep=0.5)
    assert result.summary["bytes_sent_per_node_per_step"] == 3 * message / 4


@pytest.mark.weekly("fields0", "fields2")
@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        dict(fragments=2, lift="mesh", mesh={"model": 2}),
        dict(optimizer="muon"),
        dict(outer="sparseloco", topology="complete", wire_dtype=None),
    ],
)
def test_resuming_during_an_exchange_is_bitwise_exact(fields, tmp_path):
    def crash(progress):
        raise ZeroDivisionError

    model = nnx.Linear(3, 2, rngs=nnx.Rngs(0))
    fields = FIELDS | dict(optimizer=optax.adam(0.1), outer=NESTEROV, delay=3) | fields
    fields = dict(wire_dtype="int8", checkpoint_every=9, eval_every=9) | fields
    with pytest.raises(ZeroDivisionError):
        jaxdec.fit(model, _loss, workdir=tmp_path, callbacks=[crash], **fields)
    assert (tmp_path / "checkpoints" / "9").exists()
    with pytest.raises(ConfigError, match=r"outer optimizer|outer\.name"):
        jaxdec.fit(model, _loss, workdir=tmp_path, **fields | dict(outer=optax.sgd(0.5, 0.75)))
    resumed = jaxdec.fit(model, _loss, workdir=tmp_path, **fields)
    np.testing.assert_array_equal(_models(resumed), _models(jaxdec.fit(model, _loss, **fields)))


@pytest.mark.parametrize("every", [4, 500])
def test_the_number_of_executables_is_independent_of_the_period(every):
    run = arguments.parse(MODEL, _loss, **FIELDS | dict(local_steps=every, lift="mesh")).build()
    assert run.program.executables == 3
    assert not any(name in run.program.lower(0).as_text() for name in ("collective", "all_reduce"))
    assert "collective_permute" in run.program.lower(every - 1).as_text()


def _nested(gossip):
    return jaxdec.algorithms.local_steps(optax.sgd(0.1), jaxdec.algorithms.dsgd(gossip, 1.0), 4)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (dict(local_steps=0), "local steps must be an integer ≥ 1, got 0"),
        (dict(delay=5), "delay=5 must be an integer from 0 to .* 4"),
        (dict(fragments=3), "fragments=3 exceeds .* at most 2"),
        (dict(local_steps=None, delay=1), "delay=1 only applies to local steps"),
        (dict(outer="diloco", topology="ring"), "use the topology 'complete'"),
        (
            dict(outer="sparseloco", topology="ring"),
            "sparseloco averages .* use the topology 'complete'",
        ),
        (SPARSE | dict(outer={"name": "sparseloco", "keep": 32}), r"keep=32.* must be in \(0, 1]"),
        (SPARSE | dict(wire_dtype="int8"), "set wire_dtype=None"),
        (SPARSE | dict(participation=0.5), "cannot be combined with 'sparseloco'"),
        (SPARSE | dict(participation=0.5, outer=jaxdec.algorithms.outer.sparseloco), "gathers"),
        (dict(outer="dilocco"), "did you mean diloco"),
        (dict(outer="decentlam"), "outer.learning_rate is not set"),
        (dict(outer=3), "outer must be an optax transform"),
        (
            dict(outer={"name": "gasloc", "momentum": 0.95}, topology="one_peer_exponential"),
            "unstable .* momentum up to",
        ),
        (dict(algorithm="allreduce"), "inner optimizer that works without communication"),
        (dict(engine="async", topology="ring"), "not supported by engine='async'"),
        (dict(local_steps=None, optimizer=_nested), "pass its parts to fit"),
    ],
)
@pytest.mark.filterwarnings("ignore:with participation=0.5, the optimizer's messages outside")
def test_invalid_arguments_are_rejected(fields, message):
    with pytest.raises(ConfigError, match=message):
        jaxdec.fit(MODEL, _loss, **FIELDS | fields)
