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
# # Any optimizer, decentralized
#
# `jaxdec.fit` is built from four parts, which you can also use in your own training loop:
#
# 1. a **topology**: who averages with whom, at each step;
# 2. a **`Gossip`** over it, which does the averaging;
# 3. **`decentralize`**, which lets any optax optimizer gossip;
# 4. an **execution mode**, which runs a per-node function on all nodes: `nodes.simulate` on one
#    device, or `nodes.on_mesh` with one node per device.
#
# If you already have a trainer, `jaxdec.Nodes` adds gossip to its step in eleven lines.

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
# The next cell asks for eight CPU devices, which JAX allows only before its first computation. If
# JAX has already started, the cell raises a `RuntimeError`. Then restart the session (in Colab:
# Runtime > Restart session), and run this notebook's cells before any other code.

# %%
import functools

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jaxdec

jax.config.update("jax_num_cpu_devices", 8)  # emulate eight devices on the CPU
jax.config.update("jax_enable_x64", True)  # float64 separates mistakes from rounding errors

# %% [markdown]
# ## Gossip is a matrix product
#
# Stack the nodes' models as the rows of X. One gossip step computes W X, where node i gives weight
# W[i, j] to the model of node j. On this graph, each node receives from one other node per step.
# Three panels show W, where blue is a weight of ½ and white is 0. In the fourth, node 0 starts at 1
# and the others at 0. After three steps, every node holds the mean, 1/8.

# %%
topology = jaxdec.topology.one_peer_exponential(8)

# %% jupyter={"source_hidden": true}
# @title Plot the matrices and the values { display-mode: "form" }
x = np.eye(8)[0]
figure, panels = plt.subplots(1, 4, figsize=(10, 3), layout="constrained")
held = [x]
for t, axes in enumerate(panels[:3]):
    axes.imshow(topology.matrix(t), cmap="Blues", vmin=0, vmax=1)
    axes.set(title=f"W of step {t}", xlabel="from node", ylabel="to node")
    held.append(topology.matrix(t) @ held[-1])
for t, values in enumerate(held):
    panels[3].plot(values, marker="o", label=f"after {t} steps")
panels[3].set(title="Value on each node", xlabel="node", ylabel="value")
panels[3].legend(fontsize="small", loc="upper left", bbox_to_anchor=(1, 1))
plt.show()

# %% [markdown]
# ## Keep your trainer
#
# Node i has its own least-squares loss, f_i(x) = ½‖A_i x − b_i‖², and together the nodes minimize
# the sum. `train_step` is an ordinary step that knows nothing of nodes. `nodes.jit` replaces
# `jax.jit`: it gives each node a part of the batch, and gossips the parameters beside the step.
# `phase` selects the round of the graph, and each round is compiled once.

# %%
rng = np.random.default_rng(0)
A = rng.normal(size=(8, 10, 4)) / 3
b = A @ rng.normal(size=4) + rng.normal(size=(8, 10))
best = np.linalg.lstsq(A.reshape(-1, 4), b.reshape(-1), rcond=None)[0]
optimizer = optax.adam(0.03)


def train_step(state, A, b):
    x, opt_state = state
    updates, opt_state = optimizer.update(A.T @ (A @ x - b), opt_state)
    return optax.apply_updates(x, updates), opt_state


mesh = jaxdec.nodes.make_mesh(node=8, devices=jax.devices("cpu"))  # or GPUs, TPUs, many hosts
nodes = jaxdec.Nodes(mesh, topology)
state = nodes.stack((jnp.zeros(4), optimizer.init(jnp.zeros(4))))
step = nodes.jit(train_step, params=lambda state: state[0])
for t in range(300):
    state = step(state, A.reshape(80, 4), b.reshape(80), phase=t)
    jax.block_until_ready(state)  # emulated devices can stall if many steps are queued
print(f"mean model's distance from the optimum: {np.linalg.norm(nodes.mean(state[0]) - best):.3f}")
print(f"consensus distance: {nodes.consensus_distance(state[0]):.3f}")

# %% [markdown]
# ## A function for one node
#
# Here the optimizer gossips instead. `node_step` is written for a single node, without a node axis.
# The same function runs simulated on one device or on a mesh, with the same results as above.


# %%
def train(tx, topology, steps, lift=jaxdec.nodes.simulate, put=jnp.asarray):
    """Returns all nodes' models after each step, with shape [steps, 8, 4]."""

    def node_step(state, A, b, *, phase):
        x, opt_state = state
        updates, opt_state = tx.update(A.T @ (A @ x - b), opt_state, x, phase=phase)
        return optax.apply_updates(x, updates), opt_state

    step = lift(node_step)
    x = jnp.zeros((8, 4))
    state, data = jax.tree.map(put, ((x, jax.vmap(tx.init)(x)), (A, b)))
    seen = []
    for t in range(steps):
        state = step(state, *data, phase=topology.phase(t))
        seen.append(np.array(state[0]))
    return np.stack(seen)


adam = jaxdec.algorithms.decentralize(optax.adam(0.03), jaxdec.Gossip(topology))
simulated = train(adam, topology, steps=300)

lift = functools.partial(jaxdec.nodes.on_mesh, mesh=mesh)
on_mesh = train(adam, topology, 300, lift, functools.partial(jaxdec.nodes.shard, mesh=mesh))
print("largest difference between the two:", np.abs(simulated - on_mesh).max())
np.testing.assert_allclose(state[0], simulated[-1], atol=1e-9)

# %% [markdown]
# ## An algorithm of your own
#
# An algorithm is a function that takes a `Gossip` and returns an optax transform. `gossip(x,
# phase)` returns W x − x. As an example we implement EXTRA, which corrects each step with the
# previous iterate X₋ and gradient G₋:
#
# X⁺ = X + W X − ½ (X₋ + W X₋) − γ (G − G₋)
#
# Check an algorithm against a few lines of NumPy, where gossip is `W @ X`, before you trust its
# curves.


# %%
def extra(gossip, learning_rate):
    def init(x):
        return jax.tree.map(jnp.copy, x), jax.tree.map(jnp.zeros_like, x)

    def update(gradient, state, x, *, phase=None, key=None, **_):
        delta = gossip(x, phase, key)  # W x − x
        updates = jax.tree.map(
            lambda x, delta, half, new, old: x + delta - half - learning_rate * (new - old),
            *(x, delta, state[0], gradient, state[1]),
        )
        return updates, (jax.tree.map(lambda x, delta: x + delta / 2, x, delta), gradient)

    return optax.GradientTransformationExtraArgs(init, update)


ring = jaxdec.topology.ring(8)
ours = train(extra(jaxdec.Gossip(ring), 0.1), ring, steps=300)

W, X = ring.matrix(0), np.zeros((8, 4))
half, old = X, 0
for t in range(300):
    G = np.einsum("nri,nr->ni", A, np.einsum("nri,ni->nr", A, X) - b)
    X, half, old = X + W @ X - half - 0.1 * (G - old), (X + W @ X) / 2, G
    np.testing.assert_allclose(ours[t], X, atol=1e-12)
print("every step matches NumPy")

# %% [markdown]
# The data are non-IID, so each node's gradient points towards its own optimum. With a constant
# learning rate, SGD and Adam stall near the global optimum, where gossip balances these gradients.
# EXTRA removes that bias and converges up to rounding error.

# %%
sgd = jaxdec.algorithms.decentralize(optax.sgd(0.1), jaxdec.Gossip(ring))
runs = {"optax.sgd on a ring": train(sgd, ring, 300), "EXTRA on a ring": ours}
runs["optax.adam, one_peer_exponential"] = simulated

# %% jupyter={"source_hidden": true}
# @title Plot the distance { display-mode: "form" }
figure, axes = plt.subplots(figsize=(7, 3.8), layout="constrained")
for name, models in runs.items():
    axes.semilogy(np.linalg.norm(models - best, axis=-1).mean(axis=1), label=name)
axes.set(title="How far the nodes are from the optimum", xlabel="step", ylabel="mean of ‖x_i − x*‖")
figure.legend(loc="outside lower center", ncols=2)
plt.show()

# %% [markdown]
# ## Use it with `fit`
#
# `jaxdec.fit` accepts the same function as its optimizer, and adds data loading, evaluation and
# checkpoints for any model.


# %%
def loss(x, batch):
    return ((batch["A"] @ x - batch["b"]) ** 2).sum() / 2


result = jaxdec.fit(
    jnp.zeros(4),
    loss,
    train=jaxdec.each_node(lambda node: {"A": A[node], "b": b[node]}),
    optimizer=functools.partial(extra, learning_rate=0.1),
    topology="ring",
    nodes=8,
    batch_size=80,  # all ten examples of each node
    steps=300,
)
print("distance from the optimum:", np.linalg.norm(result.model - best))
