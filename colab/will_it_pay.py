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
# # Will gossip be faster on my cluster?
#
# Gossip saves the part of an all-reduce that cannot overlap with computation. That is little on
# fast links, and more than half of a step on slow ones. Two commands estimate it for your model
# and hardware, without training. `jaxdec audit` compiles the step and reports how much
# communication overlaps. `jaxdec plan` predicts the step time for each topology.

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
# ## Your task, in a file
#
# Both commands read a config file, in which `get_config` sets the fields and `task` returns the
# model, loss and data. Only shapes matter here, so the data are zeros. `jaxdec train
# --config=mine.py --workdir=run` would train the same file.

# %%
# %%writefile mine.py
import numpy as np
import optax
from flax import nnx

import jaxdec

WIDTH = 2048


def get_config():
    config = jaxdec.default_config()
    config.nodes, config.batch_size = 8, 512
    config.topology.name = "one_peer_exponential"
    config.algorithm.name = "decentralized_adamw"
    config.schedule.warmup_steps = 100
    return config


class Mine(nnx.Module):
    def __init__(self, rngs):
        self.layers = nnx.List([nnx.Linear(WIDTH, WIDTH, rngs=rngs) for _ in range(4)])

    def __call__(self, x):
        for layer in self.layers:
            x = nnx.relu(layer(x))
        return x


def loss(model, batch):
    logits = model(batch["x"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]).mean()


def task(config):
    data = {"x": np.zeros((1024, WIDTH), np.float32), "label": np.zeros(1024, int)}
    return jaxdec.Task(Mine(nnx.Rngs(config.seed)), loss, train=data)


# %% [markdown]
# ## Audit: how much communication overlaps?
#
# `--target=cpu:8` describes eight hosts with one CPU each, and works on any machine. For two hosts
# with eight H100s each, use `--target=cuda:h100:2x8`. That needs no GPU, but
# `pip install '.[audit-cuda]'` in a clone.

# %% language="bash"
# COLUMNS=110 jaxdec audit --config=mine.py --target=cpu:8 --link=10Gbit/s

# %% [markdown]
# The table has one row per round of the graph, and one for the same step with all-reduce.
#
# - **MB/host** is the data that leaves a host per step. Gossip sends the model once, and
#   all-reduce nearly twice.
# - **overlap** is the fraction of the computation that runs while models are being sent. It is
#   zero on CPUs, and close to 100 % on GPUs.
# - **step** is the compute time plus the exposed communication time, in milliseconds. **ideal** is
#   the step time with full overlap.
#
# ## Plan: how long is a step?
#
# A profile describes your hardware. The most important figure is `mean`, the seconds that one
# device needs for the gradient of its local batch. `std` is the relative standard deviation of
# that time.

# %%
import json

profile = {
    "version": 1,
    "machine": "8 hosts with a GPU each, 10 Gbit/s",
    "engine": "spmd",  # transfers overlap with computation, as on GPUs and TPUs
    "model": {
        "name": "Mine",  # the model's class name
        "bytes": 4 * 4 * (2048 * 2048 + 2048),  # four layers in float32
        "buckets": 4,  # the number of chunks in which it is sent
    },
    "compute": {"mean": 0.06, "std": 0.05},
    "between": {"bandwidth": "10Gbit/s", "latency": 5e-5},
}
with open("cluster.json", "w") as file:
    json.dump(profile, file, indent=1)

# %% language="bash"
# COLUMNS=110 jaxdec plan --config=mine.py --profile=cluster.json --png=plan.png

# %% [markdown]
# The best option comes first, and the last lines explain the ranking.
#
# - **speed-up** is relative to all-reduce. Graphs with many neighbours fall below 1.
# - **mixing** is the fraction of the nodes' disagreement that remains after a step. It breaks ties
#   between options of similar speed. Here the first three are equal, and `one_peer_exponential` is
#   the simplest.
#
# The plot shows the speed-up for other bandwidths (horizontal) and for more variable gradient
# times (vertical). Darker means a larger speed-up. On fast links all-reduce also overlaps fully,
# and on very slow links gossip has to wait too.

# %%
from IPython.display import Image

Image("plan.png", width=700)

# %% [markdown]
# ## A rule of thumb
#
# Compare the time of a gradient with the time to send the model once. Here they are 60 ms and 67
# MB / 10 Gbit/s = 54 ms, so gossip overlaps fully. All-reduce does not, because it sends nearly
# twice as much and can overlap only with the backward pass. If sending takes a tenth of the
# gradient time, both overlap. In that case keep all-reduce, which is slightly more accurate after
# the same number of steps.
#
# To measure a profile, run `jaxdec calibrate --config=mine.py --out=cluster.json` on your hosts.
