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
# communication overlaps. `jaxdec plan` predicts the step time for each topology. Both end with a
# verdict: the method that reaches a loss first, and its flags.

# %% [markdown]
# The next cell installs jaxdec, which is not on PyPI. It uses the clone that holds this notebook,
# or a wheel in its folder, and otherwise asks for the wheel that `pip wheel --no-deps .` builds in
# a clone. Or set `SOURCE` to the path of a clone or wheel, or to a `git+https://` URL.

# %% jupyter={"source_hidden": true}
# @title Install jaxdec { display-mode: "form" }
SOURCE = ""  # @param {type:"string"}
import glob
import importlib.metadata
import importlib.util
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile


def ask_for_source():
    try:
        from google.colab import files
    except ImportError:
        return input("The path of jaxdec's wheel or clone, or a git+https:// URL: ").strip()
    print("Choose jaxdec's wheel. `pip wheel --no-deps .` builds it in a clone.")
    return next((name for name in files.upload() if name.endswith(".whl")), "")


def source_url():
    here = pathlib.Path.cwd()
    clones = [x for x in (here, *here.parents) if (x / "jaxdec" / "__init__.py").exists()]
    clones = [x for x in clones if (x / "pyproject.toml").exists()]
    wheels = sorted(here.glob("*jaxdec-*.whl"), key=os.path.getmtime, reverse=True)
    source = SOURCE or str(next(iter(clones + wheels), "")) or ask_for_source()
    if "://" in source:
        return source
    path = pathlib.Path(source).expanduser()
    # pip refuses the names that a second copy of a wheel gets, such as "NAME (1).whl".
    valid = re.search(r"jaxdec-[^-]+-py3-none-any", path.name)
    if valid and path.is_file() and path.name != f"{valid[0]}.whl":
        path = shutil.copy(path, pathlib.Path(tempfile.mkdtemp(), f"{valid[0]}.whl"))
    if source and (path.is_file() or (path / "pyproject.toml").exists()):
        return path.resolve().as_uri()
    raise FileNotFoundError(
        f"{source!r} is no clone or wheel of jaxdec; upload a wheel to {here}, or set SOURCE to "
        "the path of a clone or wheel, or to a git+https:// URL"
    )


def accelerator_extra():
    if shutil.which("nvidia-smi"):
        return "[cuda13]" if importlib.util.find_spec("jax_cuda13_plugin") else "[cuda12]"
    has_tpu = "TPU_ACCELERATOR_TYPE" in os.environ or glob.glob("/dev/accel[0-9]*")
    return "[tpu]" if has_tpu or glob.glob("/dev/vfio/[0-9]*") else ""


def imported_versions():
    modules = [name.replace(".", "/") for name in list(sys.modules)]
    files = {name + ending for name in modules for ending in (".py", "/__init__.py")}
    versions = {}
    for package in importlib.metadata.distributions():
        record = (package.read_text("RECORD") or "").splitlines()
        if any(line.partition(",")[0] in files for line in record):
            versions[package.name] = importlib.metadata.version(package.name)
    return versions


def check_not_replaced(versions):
    for package, imported in versions.items():
        if imported != (installed := importlib.metadata.version(package)):
            raise RuntimeError(
                f"{package} {installed} is installed, but {imported} is already imported; restart "
                "the session (in Colab: Runtime > Restart session) and run all cells again"
            )


def install(*requirements):
    print("Installing", *requirements)
    pip = [sys.executable, "-m", "pip", "install"]
    imported = imported_versions()
    # Replacing an imported package, such as NumPy, costs a restart, so pip first tries to keep all.
    with tempfile.TemporaryDirectory() as folder:
        keep = pathlib.Path(folder, "imported.txt")
        keep.write_text("".join(f"{name}=={version}\n" for name, version in imported.items()))
        done = subprocess.run([*pip, "-c", keep, *requirements], capture_output=True, text=True)
    if done.returncode:
        done = subprocess.run([*pip, *requirements], capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"pip could not install {' '.join(requirements)}:\n{done.stderr}")
    importlib.invalidate_caches()
    check_not_replaced(imported)


# A clone in the current folder can be imported, but has neither dependencies nor a command.
is_installed = any(importlib.metadata.distributions(name="jaxdec"))
if not (is_installed and importlib.util.find_spec("jaxdec")):
    install(f"jaxdec{accelerator_extra()} @ {source_url()}")

# They may also have been replaced before this run of the cell.
core = ("jax", "jaxlib", "flax", "optax", "numpy", "scipy", "matplotlib")
check_not_replaced({name: sys.modules[name].__version__ for name in core if name in sys.modules})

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
    config.wire_dtype = "bfloat16"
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
# COLUMNS=110 jaxdec audit --config=mine.py --target=cpu:8 --link=5Gbit/s

# %% [markdown]
# The table has one row per round of the graph, and one for the same step with all-reduce.
#
# - **MB/host** is the data that leaves a host per step. Gossip sends the model once, and
#   all-reduce nearly twice. On GPUs both send bfloat16, but CPUs all-reduce in float32.
# - **overlap** is the fraction of the computation that runs while models are being sent. It is
#   zero on CPUs, and close to 100 % on GPUs.
# - **step** is the compute time plus the exposed communication time, in milliseconds. **ideal** is
#   the step time with full overlap.
# - **compute** assumes 45 % of the device's peak, unless you pass `--compute_seconds`.
#
# ## Plan: how long is a step?
#
# `plan` compiles nothing, so it takes any target. Here that is eight hosts with one GPU each.
# `--compute_seconds` is the time that one node needs for the gradient of its batch; leave it out
# if you have not measured it. `compute_std` is the relative standard deviation of that time.

# %% language="bash"
# COLUMNS=110 jaxdec plan --config=mine.py --target=cuda:a100:8x1 --link=5Gbit/s \
#   --compute_seconds=0.06 --set compute_std=0.05 --png=plan.png

# %% [markdown]
# The verdict's choice comes first, and the others follow by step time. Gossip needs more examples
# for the same loss, the more so the more nodes there are. Here that favours the delayed all-reduce
# in four bits, which sends one step's gradients while it computes the next. With
# `--link=500Mbit/s`, gossip in two bits wins.
#
# - **speed-up** compares steps with all-reduce in bfloat16. Graphs with many neighbours lose.
# - **mixing** is the fraction of the nodes' disagreement that remains after a step, averaged
#   over the graph's period. It breaks ties between options of similar speed.
#
# The plot shows the speed-up for other bandwidths (horizontal) and for more variable gradient
# times (vertical). Blue means that gossip is faster, by the factor on the colour bar.
# On fast links all-reduce also overlaps fully,
# and on very slow links gossip has to wait too.

# %%
from IPython.display import Image

Image("plan.png", width=700)

# %% [markdown]
# ## A rule of thumb
#
# Compare the time of a gradient with the time to send the model once. Here they are 60 ms and 34
# MB / 5 Gbit/s = 54 ms, so gossip overlaps fully. All-reduce does not, because it sends nearly
# twice as much and can overlap only with the backward pass. Four bits cut its bytes to a quarter.
# If sending takes a tenth of the gradient time, keep all-reduce in bfloat16.
#
# On the cluster itself, `jaxdec check --config=mine.py --compare` gives the verdict by measurement,
# and `jaxdec calibrate --config=mine.py --out=cluster.json` writes a profile.
#
# ## Try the flags on a recipe
#
# A recipe is a config that comes with jaxdec. As in other programs that use ml_collections,
# `--config.FIELD=VALUE` overrides a field. This trains the recipe `quickstart` on four simulated
# nodes, with the recommended method. `jaxdec train --help=all` lists all recipes and fields.
# The run prints what it trains, its progress, and a table of its final figures.

# %% language="bash"
# export TTY_COMPATIBLE=0  # Prints lines instead of a progress bar.
# jaxdec train --config=quickstart --workdir=run --config.nodes=4 --config.steps=200 \
#   --config.algorithm.name=allreduce --config.algorithm.optimizer=adamw \
#   --config.algorithm.delayed=True --config.wire_dtype=int4
