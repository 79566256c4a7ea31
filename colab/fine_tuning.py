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
# # Fine-tune a published language model
#
# This notebook goes from a file of conversations to a model that answers in transformers. Two nodes
# train LoRA adapters for SmolLM2-135M, and exchange them every five steps.
#
# One device simulates both nodes. On a CPU, training takes a few minutes.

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
# Training needs the extra `huggingface`. transformers and PyTorch only run the result.

# %%
# One call of pip chooses all versions, because a newer huggingface_hub needs a newer transformers.
listed = [line.partition(";") for line in importlib.metadata.requires("jaxdec")]
needed = [package for package, _, extra in listed if not extra or "huggingface" in extra]
install(*needed, "torch", "transformers>=5")

# %% [markdown]
# ## Conversations
#
# Each line of the file is one conversation. These teach the model to sign its answers. Replace the
# file with your own.

# %%
import json

with open("chats.jsonl", "w") as file:
    for a in range(1, 21):
        for b in range(1, 11):
            messages = [
                {"role": "user", "content": f"What is {a} plus {b}?"},
                {"role": "assistant", "content": f"That makes {a + b}. Yours, the abacus."},
            ]
            print(json.dumps({"messages": messages}), file=file)

# %% [markdown]
# jaxdec applies the model's chat template, puts labels on the assistant's tokens only, packs short
# conversations into rows, and holds out a test split.

# %%
import jax
import optax

import jaxdec

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
chats = jaxdec.data.load("conversations", files="chats.jsonl", pretrained=NAME)
print(chats.train.report)

# %% [markdown]
# ## Training
#
# With `lora_rank`, only the adapters are trained and sent. The T4 of Colab's free tier has no fast
# bfloat16, so it computes in float16, with a loss scale on each node.

# %%
device = jax.devices()[0]
is_older_gpu = device.platform == "gpu" and float(device.compute_capability) < 8
dtype = "float16" if is_older_gpu else "auto"
result = jaxdec.fit(
    jaxdec.models.from_pretrained(NAME, lora_rank=8, dtype=dtype),
    jaxdec.make_loss(),
    train=chats.train,
    test=chats.test,
    optimizer=optax.adam(2e-3),
    nodes=2,
    local_steps=5,
    outer="local_sgd",
    batch_size=2,
    steps=15,
)

# %% [markdown]
# ## The result in transformers
#
# The export merges the adapters into the weights. `format="peft"` would write only the adapters.

# %%
result.export("tuned", format="huggingface")

# %%
import transformers

transformers.logging.disable_progress_bar()
question = [{"role": "user", "content": "What is 23 plus 4?"}]
for name in (NAME, "tuned"):
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModelForCausalLM.from_pretrained(name)
    prompt = tokenizer.apply_chat_template(
        question, add_generation_prompt=True, return_tensors="pt"
    )
    answer = model.generate(**prompt, max_new_tokens=20)[0, prompt.input_ids.shape[1] :]
    print(f"{name}: {tokenizer.decode(answer, skip_special_tokens=True)}")
