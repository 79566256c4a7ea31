# ---
# jupyter:
#   jupytext:
#     formats: ipynb,py:percent
#     text_representation:
#       extension: .py
#       format_name: percent
#       format_version: '1.3'
#       jupytext_version: 1.19.6
#   kernelspec:
#     display_name: Python 3
#     language: python
#     name: python3
# ---

# %% [markdown]
# # Benchmark your own algorithm
#
# This notebook defines a method, checks it against its update rule, and compares it with standard
# methods on a least-squares problem with non-IID data.

# %%
SOURCE = "jaxdec"  # @param {type:"string"}
# A package's name, the path of a wheel, or an address such as git+https://...
import importlib.util
import shutil

if importlib.util.find_spec("jaxdec") is None:
    extra = "[cuda12]" if shutil.which("nvidia-smi") else ""
    wanted = f"jaxdec{extra} @ {SOURCE}" if "://" in SOURCE else SOURCE + extra
    # %pip install --quiet "{wanted}"

# %% [markdown]
# The method is SGD with two gossip rounds per step: X⁺ = W²(X − γG).

# %%
import jax
import numpy as np
import optax

import jaxdec


def gossip_twice(gossip, learning_rate):
    sgd = optax.sgd(learning_rate)

    def update(grads, state, params, *, phase, key=None):
        step, state = sgd.update(grads, state)
        for _ in range(2):
            step = optax.tree.add(step, gossip(optax.apply_updates(params, step), phase, key))
        return step, state

    return optax.GradientTransformationExtraArgs(sgd.init, update)


def recursion(X, G, W, rate, state):
    return W @ W @ (X - rate * G)


jaxdec.algorithms.register("gossip_twice", gossip_twice, models_sent=2)
jaxdec.testing.check_algorithm("gossip_twice", recursion, modes=["simulate"])

# %% [markdown]
# Each of eight nodes has a different optimum. We report the distance from the global one.

# %%
rng = np.random.default_rng(0)
A = rng.normal(size=(8, 32, 20))
b = np.einsum("nrd,nd->nr", A, rng.normal(size=20) + rng.normal(size=(8, 20)))
pooled = A.reshape(-1, 20), b.ravel()
optimum = np.linalg.lstsq(*pooled)[0]


def loss(x, batch):
    error = ((x - optimum) ** 2).sum() / (optimum**2).sum()
    return ((batch[0] @ x - batch[1]) ** 2).mean() / 2, {"loss": error}


study = jaxdec.compare(
    lambda key: jax.random.normal(key, (20,)),
    loss,
    train=jaxdec.each_node(lambda i: (A[i], b[i])),
    test=pooled,
    variants={name: {"optimizer": name} for name in ("gossip_twice", "dsgd", "exact_diffusion")},
    algorithm={"learning_rate": 0.05},
    topology="ring",
    batch_size=256,
    steps=300,
    eval_every=30,
    seeds=1,
)
print(study)
study.plot(x="bytes")

# %% [markdown]
# A second round reduces the bias of DSGD for twice the bytes, but does not remove it.
