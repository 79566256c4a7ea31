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
# # Momentum bias on non-IID data
#
# With non-IID data, each node has a different optimum. Gossip keeps the nodes close together, but
# they converge to points slightly off the global optimum. This error is the **bias** of
# decentralized SGD, and momentum makes it much larger. This notebook explains why, and removes the
# extra bias with DecentLaM ([arXiv 2104.11981](https://arxiv.org/abs/2104.11981)).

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
# ## Eight nodes that disagree
#
# Node i has a least-squares loss f_i(x) = ½‖A_i x − b_i‖² with two parameters, so we can plot its
# model. Nodes use full gradients, so any remaining error is bias and not noise. All three
# algorithms use the same learning rate on a ring of eight nodes.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jaxdec

jax.config.update("jax_enable_x64", True)
rng = np.random.default_rng(0)
local_optima = np.array([1.0, 1.0]) + rng.normal(size=(8, 2))
A = rng.normal(size=(8, 20, 2))
b = np.einsum("nri,ni->nr", A, local_optima)
best = np.linalg.lstsq(A.reshape(-1, 2), b.reshape(-1), rcond=None)[0]

ring = jaxdec.topology.ring(8)
gossip = jaxdec.Gossip(ring)


def train(tx, steps=1500):
    """Returns all nodes' models after each step, with shape [8, steps, 2]."""

    def run(A, b):  # the whole training run of one node
        def step(carry, _):
            x, opt_state = carry
            updates, opt_state = tx.update(A.T @ (A @ x - b), opt_state, x, phase=0)
            x = optax.apply_updates(x, updates)
            return (x, opt_state), x

        x = jnp.zeros(2)
        return jax.lax.scan(step, (x, tx.init(x)), length=steps)[1]

    return np.asarray(jaxdec.nodes.simulate(run, donate_argnums=())(A, b))


RATE, MOMENTUM = 3e-4, 0.9
runs = {
    "SGD": train(jaxdec.algorithms.dsgd(gossip, RATE)),
    "momentum SGD (dmsgd)": train(jaxdec.algorithms.dmsgd(gossip, RATE, momentum=MOMENTUM)),
    "DecentLaM": train(jaxdec.algorithms.decentlam(gossip, RATE, momentum=MOMENTUM)),
}

# %% [markdown]
# ## Speed and accuracy
#
# Momentum SGD converges faster than SGD, but ends eight times further from the optimum. DecentLaM
# has the speed of momentum SGD and the accuracy of SGD.


# %% jupyter={"source_hidden": true}
# @title Plot the distance { display-mode: "form" }
def distance(models):
    """Returns the distance from the global optimum, averaged over nodes."""
    return np.linalg.norm(models - best, axis=-1).mean(axis=0)


figure, axes = plt.subplots(figsize=(7, 3.8), layout="constrained")
for name, models in runs.items():
    axes.semilogy(distance(models), label=f"{name}: ends at {distance(models)[-1]:.4f}")
axes.set(title="How far the nodes are from the optimum", xlabel="step", ylabel="mean of ‖x_i − x*‖")
figure.legend(loc="outside lower center", ncols=2)
plt.show()

# %% [markdown]
# ## Where the nodes converge
#
# The left panel shows each node's local optimum and the global optimum. The right panel zooms in
# on the final models. With momentum SGD, nodes are shifted towards their own and their neighbours'
# optima. At the fixed point, momentum turns a gradient G into a step of G + βG + β²G + … = G/(1 −
# β). At β = 0.9 the gradient is thus ten times stronger, while gossip is unchanged.

# %% jupyter={"source_hidden": true}
# @title Plot the optima and the final models { display-mode: "form" }
figure, (left, right) = plt.subplots(1, 2, figsize=(10, 4.4), layout="constrained")
left.scatter(*local_optima.T, color="gray", label="local optimum")
for color, size, (name, models) in zip(("C0", "C1", "C2"), (90, 30, 30), runs.items(), strict=True):
    right.scatter(*models[:, -1].T, s=size, color=color, label=name)
for node in range(8):
    for axes, places in ((left, local_optima), (right, runs["momentum SGD (dmsgd)"][:, -1])):
        axes.annotate(str(node), places[node], textcoords="offset points", xytext=(5, 5))
for axes in (left, right):
    axes.scatter(*best, marker="*", s=200, color="black", label="global optimum")
    axes.set(xlabel="first parameter", ylabel="second parameter")
    axes.margins(0.12)
    axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.15), ncols=2)
left.set_title("Optima")
right.set_title("Final models")
plt.show()

# %% [markdown]
# ## The more momentum, the more bias
#
# `dmsgd` applies momentum to the gradient: m ← βm + G; X⁺ = W(X − γm). DecentLaM applies it to the
# whole step, including gossip: v ← βv + X − W(X − γG); X⁺ = X − v. At the fixed point v = 0, so X
# = W(X − γG). That is the fixed point of SGD without momentum, for any β. In the plot,
# the final distance of `dmsgd` grows with 1 / (1 − β), and that of DecentLaM stays the same.

# %%
momenta = [0, 0.5, 0.8, 0.9, 0.95]
figure, axes = plt.subplots(figsize=(7, 3.8), layout="constrained")
for color, name in (("C1", "dmsgd"), ("C2", "decentlam")):
    make = getattr(jaxdec.algorithms, name)
    ends = [distance(train(make(gossip, RATE, momentum=beta), 6000))[-1] for beta in momenta]
    axes.plot([1 / (1 - beta) for beta in momenta], ends, "o-", color=color, label=name)
axes.set(
    title="Final distance from the optimum",
    xlabel="1 / (1 − β)",
    ylabel="mean of ‖x_i − x*‖",
    ylim=0,
)
figure.legend(loc="outside lower center", ncols=2)
plt.show()

# %% [markdown]
# ## When to use it
#
# Use DecentLaM for momentum SGD with large batches or non-IID data. With small batches, gradient
# noise dominates the bias. DecentLaM is stable only on some graphs, such as `ring`,
# `symmetric_exponential` and, up to 16 nodes, lazy pairs at β = 0.9. `jaxdec.fit` rejects unstable
# graphs and names alternatives. To use it, call `jaxdec.fit(..., optimizer="decentlam",
# topology="ring", algorithm={"learning_rate": 0.1})`.
#
# The next cell prints the spectral radius of the update on two graphs, which must be below 1, and
# the error for the unstable one.

# %%
for topology in (ring, jaxdec.topology.one_peer_exponential(8)):
    radius = jaxdec.analysis.spectral_radius("decentlam", topology, momentum=0.9)
    print(f"{topology.name}: {radius:.2f}, {'stable' if radius < 1 else 'diverges'}")
try:
    jaxdec.analysis.check("decentlam", topology, momentum=0.9)
except ValueError as error:
    print(error)
