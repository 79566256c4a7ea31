"""Checks steps that nearly fill a GPU, whose memory JAX allocates as it does by default."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.run import device_memory


def fit(temporary, frozen=0.0):
    """Trains a step whose activations and frozen weights take these shares of the card."""

    def loss(model, batch):
        total = model["w"] * batch.mean() * sum(x[0] for x in model["base"])
        activations = jnp.full((1024, int(temporary * card / 4096)), jax.lax.stop_gradient(total))
        return jax.lax.optimization_barrier(activations)[0, 0] * model["w"]

    model = {"w": jnp.ones(()), "base": [jnp.ones(1 + int(frozen * card / 64)) for _ in range(16)]}
    options = dict(nodes=1, steps=1, batch_size=2, verbose=False, train=np.ones((8, 1), "f"))
    trainable = {"w": True, "base": [False] * 16}
    jaxdec.fit(model, loss, optimizer=optax.sgd(0.1), trainable=trainable, **options)


if __name__ == "__main__":
    usable = device_memory.limit()
    stats = jnp.ones(1).block_until_ready().device.memory_stats()
    assert usable == pytest.approx(stats["pool_bytes"], rel=0.01)
    card = usable / 0.75
    pool_grows = stats["bytes_limit"] > stats["pool_bytes"]
    with pytest.raises(ConfigError, match=r"policy=0\.9\+" if pool_grows else r"FRACTION=0\.9"):
        fit(0.82)
    with pytest.raises(ConfigError, match="75 % of its memory; try a larger accumulate"):
        fit(1.1)
    fit(0.7)
    with pytest.warns(match="only in pieces") if pool_grows else pytest.raises(ConfigError):
        fit(0.1, frozen=0.68)
