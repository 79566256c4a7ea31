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
# This notebook defines a method, checks it against its update rule, and adds it to jaxdec's
# benchmark. The two cells after the installation are all that your own file needs.

# %% [markdown]
# The next cell installs jaxdec from the clone that holds this notebook, or from a wheel that you
# upload to its folder. Or set `SOURCE` to the path of a clone or wheel, or to a `git+https://` URL.
# jaxdec is not on PyPI. If the cell asks for a restart, restart the session and run it again.

# %%
SOURCE = ""  # @param {type:"string"}
import glob
import importlib.metadata
import importlib.util
import os
import pathlib
import shutil
import subprocess
import sys


def source_url():
    if "://" in SOURCE:
        return SOURCE
    here = pathlib.Path.cwd()
    clones = [x for x in (here, *here.parents) if (x / "jaxdec" / "__init__.py").exists()]
    wheels = sorted(here.glob("jaxdec-*.whl"), key=os.path.getmtime, reverse=True)
    for path in [pathlib.Path(SOURCE).expanduser()] if SOURCE else clones + wheels:
        if path.is_file() or (path / "pyproject.toml").exists():
            return path.resolve().as_uri()
    raise FileNotFoundError(
        f"{SOURCE=} leads to no clone or wheel of jaxdec; upload a wheel to {here}, or set SOURCE "
        "to the path of a clone or wheel, or to a git+https:// URL"
    )


def accelerator_extra():
    if shutil.which("nvidia-smi"):
        return "[cuda13]" if importlib.util.find_spec("jax_cuda13_plugin") else "[cuda12]"
    has_tpu = "TPU_ACCELERATOR_TYPE" in os.environ or glob.glob("/dev/accel[0-9]*")
    return "[tpu]" if has_tpu or glob.glob("/dev/vfio/[0-9]*") else ""


# A clone in the current folder can be imported, but has neither dependencies nor a command.
is_installed = any(importlib.metadata.distributions(name="jaxdec"))
if not (is_installed and importlib.util.find_spec("jaxdec")):
    pip = [sys.executable, "-m", "pip", "install", f"jaxdec{accelerator_extra()} @ {source_url()}"]
    print("Installing", pip[-1])
    done = subprocess.run(pip, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"pip could not install {pip[-1]}:\n{done.stderr}")
    importlib.invalidate_caches()

for package in ("jax", "jaxlib", "flax", "optax", "numpy", "scipy", "matplotlib"):
    imported = getattr(sys.modules.get(package), "__version__", None)
    if imported and imported != (installed := importlib.metadata.version(package)):
        raise RuntimeError(
            f"{package} {installed} is installed, but {imported} is already imported; restart the "
            "session (in Colab: Runtime > Restart session) and run this cell again"
        )

# %% [markdown]
# The method is SGD with two gossip rounds per step: X⁺ = W²(X − γG).

# %%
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
# `jaxdec.benchmark` uses the problems, tuning and seeds of the benchmark page, so its rows can be
# compared with the table there. In the least-squares problem, each of eight nodes has a different
# optimum, and `eval/loss` is the relative squared distance from the global one.

# %%
study = jaxdec.benchmark("least_squares", {"gossip_twice": {}, "dsgd": {}, "exact_diffusion": {}})
print(study)
study.plot(x="bytes")

# %% [markdown]
# A second round reduces the bias of DSGD for twice the bytes, but does not remove it.
#
# For the other problem, run `jaxdec data prepare fashion_mnist`, and pass `"fashion_mnist"`.
