"""Checks that the example's optimizer moves the mean model as far as plain MaxText's does.

The gradients are noise, and large enough to be clipped. Run: python -m experiments.maxtext.pace
"""

import os
import tempfile
import types
from typing import Any

from experiments.maxtext import CONFIG, OFFLINE

# JAX and MaxText read these when they are imported.
os.environ |= OFFLINE | {"JAX_NUM_CPU_DEVICES": "4"}

import jax
import numpy as np
from maxtext.configs import pyconfig
from maxtext.optimizers import optimizers
from maxtext.utils import maxtext_utils

import jaxdec
from experiments.maxtext.train import Run

SIZE, STEPS = 512, 1000


def train(config: Any, n: int, state: Any = None) -> tuple[Any, np.ndarray]:
    """Returns the mean state, and the size of each step of the mean model."""
    run = Run(scale_to_nodes=n > 1)
    run.nodes = types.SimpleNamespace(n=n)
    tx = run.get_optimizer(optimizers.get_optimizer, config, 1.0)
    norm = run.of_node(config).gradient_clipping_threshold
    params = {"w": np.zeros(SIZE, config.weight_dtype)}

    def step(state: Any, noise: jax.Array) -> tuple[Any, jax.Array]:
        grads = maxtext_utils.apply_gradient_clipping({"w": noise}, None, norm)
        updates, state = tx.update(grads, state, params)
        return state, updates["w"].astype(float)

    # As a restore does, this gives the saved state the dtypes of a new one.
    first = tx.init(params)
    first = jax.tree.map(lambda x, saved: saved.astype(x.dtype), first, state or first)
    noise = n**0.5 * np.random.default_rng(n).standard_normal((n, STEPS, SIZE), np.float32)
    states, updates = jax.vmap(lambda own: jax.lax.scan(step, first, own))(noise)
    return jaxdec.nodes.mean(states), np.std(updates.mean(0), axis=1)


def main() -> None:
    for dtype in "float32", "bfloat16":
        with tempfile.TemporaryDirectory() as folder:
            settings = f"base_output_directory={folder}", f"weight_dtype={dtype}"
            config = pyconfig.initialize(["", str(CONFIG), *settings])
        state, plain = train(config, 1)
        for n in 16, 2, 64, 1:
            state, sizes = train(config, n, state)
            ratios = sizes / plain[-100:].mean()
            print(f"{dtype} on {n} nodes: {ratios.min():.2f} to {ratios.max():.2f} of all-reduce")
            np.testing.assert_allclose(ratios, 1, atol=0.2)


if __name__ == "__main__":
    main()
