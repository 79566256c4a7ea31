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


jaxdec.algorithms.register("gossip_twice", gossip_twice)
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
# A second round reduces the bias of DSGD for twice the bytes, but does not remove it. Per byte
# sent, their curves lie on top of each other. Exact diffusion converges up to rounding error.
#
# For the other problem, run `jaxdec data prepare fashion_mnist`, and pass `"fashion_mnist"`.
