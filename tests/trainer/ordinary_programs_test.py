"""Datasets and models whose meaning is clear are trained, and the others get remedies that work."""

import itertools

import flax.linen as nn
import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.data import indexed
from jaxdec.errors import ConfigError

ROWS = 4
X = np.random.default_rng(0).normal(size=(8, ROWS, 3)).astype(np.float32)
ITEMS = [{"x": x, "y": x.sum(-1)} for x in X]  # Batches of rows, or examples that are sequences.
DATASET = grain.MapDataset.source(ITEMS)


def of_rows(model, batch):
    return jnp.mean((jnp.einsum("bd,d->b", batch["x"], model["w"]) - batch["y"]) ** 2)


def of_sequences(model, batch):
    return jax.vmap(of_rows, (None, 0))(model, batch).mean()


def fit(loss, train, model=None, **options):
    model = {"w": np.zeros(3, "f")} if model is None else model
    sizes = {"nodes": 2, "batch_size": ROWS, "steps": 3, "verbose": False}
    return jaxdec.fit(model, loss, train=train, optimizer=optax.sgd(0.1), **sizes, **options)


@pytest.mark.slow
def test_sequences_as_long_as_the_batch_train_like_arrays():
    found, expected = (fit(of_sequences, x) for x in (DATASET, {"x": X, "y": X.sum(-1)}))
    np.testing.assert_array_equal(found.model["w"], expected.model["w"])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["train", "test"])
def test_a_dataset_of_batches_is_refused_if_the_loss_fails_and_the_advice_works(name):
    given = {"train": ITEMS[0], "test": None}
    with pytest.raises(ConfigError, match=f"each item of {name} .*jax.vmap") as error:
        fit(of_rows, **given | {name: DATASET})
    advice = str(error.value).partition("batches, pass ")[2].partition(";")[0]
    given[name] = eval(advice, {"data": DATASET, "itertools": itertools})
    assert np.isfinite(
        fit(of_rows, **given).summary["eval/loss" if name == "test" else "train/loss"]
    )


def test_a_loss_without_a_scalar_is_explained_and_another_error_stays_the_users():
    with pytest.raises(ConfigError, match=r"a scalar is needed.* if the items are batches"):
        fit(lambda model, batch: (batch["x"] @ model["w"]).mean(0), DATASET)
    with pytest.raises(KeyError, match="z"):
        fit(lambda model, batch: batch["z"], DATASET)


def test_a_repeated_pipeline_gives_its_first_epoch():
    shuffled = grain.MapDataset.range(6).seed(0).shuffle()
    found = indexed.examples(shuffled.repeat().map(lambda x: 2 * x), "train")
    assert found.take(np.arange(len(found))).tolist() == [2 * x for x in shuffled]
    noisy = indexed.examples(shuffled.repeat().random_map(lambda x, rng: x + rng.random()), "train")
    first, second = noisy.take(np.arange(12)).reshape(2, 6)
    assert first.astype(int).tolist() == second.astype(int).tolist() == list(shuffled)
    assert (first != second).all()
    with pytest.raises(ConfigError, match="endless"):  # Its first elements miss some examples.
        indexed.examples(shuffled.repeat().shuffle(), "train")


@pytest.mark.slow
def test_a_numpy_scalar_is_a_parameter_and_a_python_float_is_not(tmp_path):
    def loss(model, batch):
        return (model["w"].sum() + model["b"] - batch.mean()) ** 2

    def trained(b, **options):
        return fit(loss, X, {"w": np.zeros(3, "f"), "b": b}, **options).model["b"]

    expected = trained(np.ones((), "f"))
    assert trained(np.float64(1)) == trained(np.float32(1), workdir=tmp_path) == expected != 1
    assert jaxdec.load(tmp_path, {"w": np.zeros(3, "f"), "b": np.float32(0)}).model["b"] == expected
    assert trained(np.float32(1), trainable={"w": True, "b": False}) == 1
    with pytest.raises(ConfigError, match="a number and not an array"):
        trained(1.0)


class Vae(nn.Module):
    drop: object = None

    @nn.compact
    def __call__(self, x):
        z = nn.Dense(2)(x) + jax.random.normal(self.make_rng("latent"), (*x.shape[:-1], 2))
        z = nn.Dropout(0.5)(z, deterministic=not self.has_rng("dropout"))
        return nn.Dense(3)(self.drop(self, z) if self.drop else z)


def reconstruction(model, batch):
    return jnp.mean((model(batch) - batch) ** 2)


@pytest.mark.slow
def test_a_linen_vae_may_sample_in_evaluation():
    assert np.isfinite(fit(reconstruction, X, Vae(), test=X).summary["eval/loss"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "drop",
    [
        lambda model, z: nn.Dropout(0.5, deterministic=False)(z),
        lambda model, z: z * jnp.floor(0.5 + jax.random.uniform(model.make_rng("path"), z.shape)),
    ],
)
def test_dropout_in_evaluation_is_refused_also_in_a_vae(drop):
    with pytest.raises(ConfigError, match="give the loss the argument train"):
        fit(reconstruction, X, Vae(drop), test=X)
