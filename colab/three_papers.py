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
# # Gossip, and three papers
#
# In decentralized training, each node keeps its own model, and averages it with a few neighbours
# instead of waiting for an all-reduce. This notebook writes that averaging in plain JAX, and then
# compares three methods with their baselines on small problems:
#
# 1. **Decentralized Adam** ([arXiv 2410.11998](https://arxiv.org/abs/2410.11998)) on small batches.
# 2. **DecentLaM** ([arXiv 2104.11981](https://arxiv.org/abs/2104.11981)) on non-IID data.
# 3. **AD-PSGD** ([arXiv 1710.06952](https://arxiv.org/abs/1710.06952)) with a slow worker.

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
# ## Gossip in plain JAX
#
# Each of eight CPU devices is a node, and its model is one number. `shard_map` runs `gossip` on
# every node. `ppermute` sends each node's number to one other node, which takes the average.
# JAX creates these devices only before its first computation, so run this cell before other code.

# %%
import jax
import numpy as np

jax.config.update("jax_num_cpu_devices", 8)
mesh = jax.make_mesh((8,), ("node",), devices=jax.devices("cpu"))


@jax.jit(static_argnums=1)
@jax.shard_map(mesh=mesh, in_specs=(jax.P("node"), None), out_specs=jax.P("node"))
def gossip(x, distance):
    theirs = jax.lax.ppermute(x, "node", [(i, (i + distance) % 8) for i in range(8)])
    return (x + theirs) / 2


x = jax.device_put(np.arange(8.0), jax.NamedSharding(mesh, jax.P("node")))
print("at first:  ", x)
for distance in (1, 2, 4):
    x = gossip(x, distance)
    print(f"distance {distance}:", x)

# %% [markdown]
# Each round keeps the mean, and brings the nodes closer together. After three rounds, all hold the
# mean, 3.5. This graph is `one_peer_exponential` in jaxdec.
#
# ## The three update rules
#
# Stack the nodes' models as the rows of X, and their gradients as the rows of G. One round of
# gossip then computes W X, where node i gives the weight W[i, j] to node j. With learning rate γ:
#
# | method | a step | idea |
# |---|---|---|
# | momentum SGD (DmSGD) | m ← β m + G;  X ← W (X − γ m) | the baseline |
# | decentralized Adam | X ← W X − γ Adam(G) | W X needs no gradient, so both can run at once |
# | DecentLaM | v ← β v + X − W (X − γ G);  X ← X − v | momentum applies to the gossip too |
# | AD-PSGD | xᵢ, xⱼ ← (xᵢ + xⱼ) / 2;  xᵢ ← xᵢ − γ gᵢ | worker i does this whenever it is ready |
#
# jaxdec has the first three as optax transforms, and runs AD-PSGD's workers around any optimizer.
#
# ## The setting
#
# From here on, one device simulates all nodes, in float32, and nothing is downloaded. With `"cpu"`,
# the notebook takes a few minutes. `"gpu"` has more nodes, wider models, longer runs and more
# seeds, and `"trial"` only checks that the cells run. The text describes the results of `"cpu"`.
#
# The second cell defines two small models and `compare`, which calls `jaxdec.compare`. That trains
# each variant with each seed, and prints the final test metrics of the nodes' mean model. Tables
# give the mean ± standard error over the seeds, and a band in a plot is one standard error.

# %%
SETTING = "cpu"  # @param ["cpu", "gpu", "trial"]
NODES, WIDTH, STEPS, SEEDS = {
    "cpu": (8, 32, 400, 3),
    "gpu": (16, 256, 2000, 5),
    "trial": (4, 8, 2, 1),
}[SETTING]

# %% jupyter={"source_hidden": true}
# @title Data, models and plots { display-mode: "form" }
import optax
from flax import nnx
from IPython.display import display

import jaxdec

prepare = [sys.executable, "-m", "jaxdec", "data", "prepare", "stdlib"]
subprocess.run(prepare, check=True, stdout=subprocess.DEVNULL)
characters, digits = jaxdec.data.load("stdlib", context=4), jaxdec.data.load("digits")


def character_model(rngs):
    return nnx.Sequential(
        nnx.Embed(256, 8, embedding_init=nnx.initializers.normal(1), rngs=rngs),
        lambda x: x.reshape(len(x), -1),
        nnx.Linear(4 * 8, WIDTH, rngs=rngs),
        nnx.relu,
        nnx.Linear(WIDTH, 256, rngs=rngs),
    )


def next_character(model, batch):
    logits, following = model(batch["inputs"]), batch["labels"][:, -1]
    return optax.softmax_cross_entropy_with_integer_labels(logits, following).mean()


def classifier(rngs):
    return jaxdec.models.Mlp((8, 8, 1), 10, hidden=(WIDTH,), rngs=rngs)


def compare(model, loss, dataset, variants, steps=STEPS, **options):
    options |= dict(train=dataset.train, test=dataset.test, nodes=NODES, seeds=SEEDS, steps=steps)
    options |= dict(eval_every=max(steps // 20, 5), eval_nodes=False, lift="simulate")
    if dataset is characters:
        options |= dict(eval_examples=10_000, eval_batch=2_000)
    study = jaxdec.compare(model, loss, variants=variants, verbose=False, **options)
    print(study)
    return study


def show(study, x, title, highest=None):
    figure = study.plot(x=x)
    figure.axes[0].set(title=title, ylim=(None, highest))
    display(figure)


# %% [markdown]
# ## Decentralized Adam, with and without accumulation
#
# Each node runs Adam on its own small batch, so its second moment is noisier than under all-reduce.
# The accumulated variant updates its moments from the mean gradient of a window of steps. Here a
# model predicts the next character of Python's standard library, with two examples per node.
#
# A virtual clock gives the time on a slow link: each node has 1 Gbit/s, a gradient takes 0.5
# seconds, and the model counts as 100 MB.

# %%
adam = dict(learning_rate=0.016, b2=0.98)
study = compare(
    character_model,
    next_character,
    characters,
    {
        "all-reduce Adam": dict(algorithm=dict(name="allreduce", optimizer="adamw", **adam)),
        "decentralized Adam": dict(algorithm=dict(name="decentralized_adamw", **adam)),
        "with accumulation": dict(algorithm=dict(name="accumulated_adamw", window=4, **adam)),
    },
    steps=5 * STEPS,
    batch_size=2 * NODES,
    schedule=dict(name="cosine", warmup_steps=STEPS // 2, end=0.1),
    clock=dict(seconds=0.5, bandwidth=1e9 / 8, model_bytes=100e6),
)
show(study, "seconds", "Adam on small local batches, at 1 Gbit/s", highest=3)

# %% [markdown]
# For the same number of steps, all-reduce ends at the lowest loss, as the table shows. But gossip
# sends less and overlaps with the gradient, so its steps take half the time. In the plot, the
# variant with accumulation is ahead of all-reduce for as long as it runs. Without accumulation,
# decentralized Adam gains nothing: it falls behind all-reduce before it ends.
#
# ## DecentLaM on non-IID data
#
# Now each node has only a few of the ten digits. Momentum amplifies the
# pull of a node's own data, but not the gossip that holds the nodes together. DecentLaM applies
# momentum to both. The batches are large, so that this bias outweighs the gradients' noise.
#
# The nodes gossip in lazy pairs: in each step, a node moves a quarter of the way to one partner.
# At momentum 0.9, DecentLaM is stable on this graph with up to 16 nodes.

# %%
lazy_pairs = dict(name="one_peer_exponential", symmetric=True, lazy=True)
study = compare(
    classifier,
    jaxdec.make_loss(),
    digits,
    {
        "all-reduce": dict(optimizer="allreduce"),
        "decentralized momentum SGD": dict(optimizer="dmsgd", topology=lazy_pairs),
        "DecentLaM": dict(optimizer="decentlam", topology=lazy_pairs),
    },
    algorithm=dict(learning_rate=0.1, momentum=0.9),
    data=dict(partition="by_class"),
    batch_size=64 * NODES,
)
show(study, "steps", "Momentum on non-IID data", highest=1)

# %% [markdown]
# DecentLaM starts more slowly than all-reduce, and ends at about its loss. It sends one model per
# step, where all-reduce sends 1.75. Momentum SGD stays far behind, and the notebook `momentum_bias`
# explains why.
#
# ## AD-PSGD with a straggler
#
# One worker is ten times slower than the others. All-reduce waits for it in every step, and so does
# synchronous gossip (D-PSGD), because its neighbours do. In AD-PSGD, workers average in pairs and
# never wait for each other's gradients. The time comes from a virtual clock, on which a gradient
# normally takes 0.1 seconds. All methods compute the same number of gradients.

# %%
study = compare(
    classifier,
    jaxdec.make_loss(),
    digits,
    {
        "all-reduce": dict(algorithm="allreduce"),
        "D-PSGD": dict(topology="ring"),
        "AD-PSGD": dict(engine="async", topology="ring"),
    },
    steps=STEPS // 2,
    optimizer=optax.sgd(0.1),
    batch_size=16 * NODES,
    clock=dict(seconds=0.1),
    asynchronous=dict(slow_factor=10.0),
)
show(study, "seconds", "One worker is ten times slower")

# %% [markdown]
# The curves of all-reduce and D-PSGD lie on top of each other. AD-PSGD reaches the same loss in
# about a ninth of their time, because the fast workers compute most of the gradients. That suits
# IID data. Otherwise, the slow worker's data would count less.
#
# These runs are small, and the methods in each plot share one learning rate. To tune it for each
# method, pass `learning_rates` to `jaxdec.compare`. In the repository, `experiments/CLAIMS.md`
# compares the papers' claims with our studies. Next, the notebook `your_model` trains your own.
