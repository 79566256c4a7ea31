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
# # Your own model, decentralized
#
# Eight nodes train one model, and none of them sees all the data. Each node keeps its own copy. At
# every step it takes a gradient on its own examples and averages its copy with one neighbour's.
# This averaging is called **gossip**. There is no server and no all-reduce.
#
# One device simulates all eight nodes here: a CPU is enough. Run the cells from top to bottom.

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
# ## Data, model and loss
#
# The task is to predict which of three spirals a point lies on. The plane is divided into eight
# sectors and each node gets the points of one, so the data are non-IID. You can replace this cell
# with your own arrays, a Flax, Equinox or Haiku model, and a loss function.

# %%
import matplotlib.pyplot as plt
import numpy as np
import optax
from flax import nnx
from matplotlib.colors import ListedColormap

import jaxdec

NODES = 8


def spirals(count, seed):
    rng = np.random.default_rng(seed)
    label, radius = rng.integers(0, 3, count), rng.uniform(0.1, 1, count)
    angle = 4 * radius + 2 * np.pi * label / 3 + rng.normal(0, 0.15, count)
    x = np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1)
    return {"x": x.astype(np.float32), "label": label}


def slice_of(x):
    return (np.arctan2(x[:, 1], x[:, 0]) // (2 * np.pi / NODES)).astype(int) % NODES


def load(node):  # called once for each node
    mine = slice_of(everything["x"]) == node
    return {name: values[mine] for name, values in everything.items()}


everything, test = spirals(1600, seed=0), spirals(1000, seed=1)
rngs = nnx.Rngs(0)
first, second = nnx.Linear(2, 64, rngs=rngs), nnx.Linear(64, 64, rngs=rngs)
model = nnx.Sequential(first, nnx.relu, second, nnx.relu, nnx.Linear(64, 3, rngs=rngs))


def loss(model, batch):
    logits = model(batch["x"])
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
    return losses.mean(), {"accuracy": (logits.argmax(-1) == batch["label"]).mean()}


# %% [markdown]
# ## Train with gossip, and without
#
# `topology` selects which nodes average with each other. On `one_peer_exponential`, a node
# receives one model per step, from the nodes at distance 1, 2 and 4 in turn. On `isolated`, it
# receives nothing.


# %%
options = dict(
    train=jaxdec.each_node(load),  # or a dict of arrays, which fit splits over nodes
    test=test,
    optimizer=optax.adam(optax.cosine_decay_schedule(1e-2, 300)),  # any optax optimizer
    nodes=NODES,
    batch_size=128,  # the global batch size
    steps=300,
    eval_every=30,
)
gossip = jaxdec.fit(model, loss, topology="one_peer_exponential", **options)
alone = jaxdec.fit(model, loss, topology="isolated", **options)

# %% [markdown]
# The left panel shows that with gossip every node learns the whole plane, while an isolated node
# learns only its sector. The right panel shows that isolated models drift apart. With gossip they
# stay close, and they converge as the learning rate decays.

# %% jupyter={"source_hidden": true}
# @title Plot the accuracy and the distance { display-mode: "form" }
figure, (left, right) = plt.subplots(1, 2, figsize=(10, 3.6), layout="constrained")
for name, result in {"gossip": gossip, "alone": alone}.items():
    steps, by_node = zip(*result.history["eval/accuracy_nodes"].items(), strict=True)
    left.plot(steps, np.mean(by_node, axis=1), marker="o", label=name)
    right.semilogy(*zip(*result.history["consensus_distance"].items(), strict=True), marker="o")
left.set(title="Test accuracy of the nodes' own models", xlabel="step", ylabel="mean over nodes")
right.set(title="How far apart the models are", xlabel="step", ylabel="distance from their mean")
figure.legend(loc="outside lower center", ncols=2)
plt.show()

# %% [markdown]
# ## Every node's model, and the mean
#
# `result.node(i)` is the model of node i, and `result.model` is the mean model, which you would
# normally keep. Both have the type of the model that you passed. Below, the background shows a
# model's predictions, and the dots are its training examples. With gossip, a node classifies
# regions from which it never saw an example.

# %% jupyter={"source_hidden": true}
# @title Plot the predictions { display-mode: "form" }
line = np.linspace(-1.1, 1.1, 150, dtype=np.float32)
plane = np.stack(np.meshgrid(line, line), axis=-1).reshape(-1, 2)
colors = {"cmap": ListedColormap(["tab:blue", "tab:orange", "tab:green"]), "vmin": 0, "vmax": 2}
figure, rows = plt.subplots(2, 4, figsize=(10, 5.4), layout="constrained")
for row, (name, result) in zip(rows, {"alone": alone, "gossip": gossip}.items(), strict=True):
    for axes, node in zip(row, (0, 3, 6, None), strict=True):
        shown, dots = (
            (result.model, everything) if node is None else (result.node(node), load(node))
        )
        answers = shown(plane).argmax(-1).reshape(150, 150)
        axes.imshow(answers, extent=(-1.1, 1.1) * 2, origin="lower", alpha=0.3, **colors)
        axes.scatter(*dots["x"].T, s=2, c=dots["label"], **colors)
        accuracy = (shown(test["x"]).argmax(-1) == test["label"]).mean()
        who = "mean of all" if node is None else f"node {node}"
        axes.set(title=f"{name}, {who}: {accuracy:.0%}", xticks=[], yticks=[])
plt.show()

# %% [markdown]
# ## Compare with all-reduce
#
# `jaxdec.compare` takes the arguments of `fit`, and trains each variant with several seeds. The
# table gives the mean model's test metrics as mean ± standard error, and the bytes that a node
# sent. Add a variant such as `dict(topology="ring")`, or plot against `x="bytes"`.

# %%
variants = {
    "all-reduce": dict(algorithm="allreduce"),
    "gossip, one neighbour": dict(topology="one_peer_exponential"),
    "no communication": dict(topology="isolated"),
}
study = jaxdec.compare(model, loss, variants=variants, seeds=4, **options)
print(study)

# %% [markdown]
# Gossip sends less than all-reduce, but ends at a far higher loss, and about two points of accuracy
# behind. This split is extreme: each node's gradient pulls towards its own sector. The plot shows
# that all-reduce also learns the task in much fewer steps, and that isolated nodes never learn it.

# %%
study.plot(y="eval/accuracy")

# %% [markdown]
# From here, `momentum_bias` shows a remedy for non-IID data, `any_optimizer` builds a custom
# training loop, and `will_it_pay` predicts whether gossip is faster on your hardware.
