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
# Training needs the extra `huggingface`. transformers and PyTorch only run the result.

# %%
needed = ("huggingface_hub", "jinja2", "pyarrow", "safetensors", "tokenizers")
if not all(map(importlib.util.find_spec, (*needed, "torch", "transformers"))):
    packages = [f"jaxdec[huggingface] @ {source_url()}", "torch", "transformers>=5"]
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", *packages], check=True)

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
import optax

import jaxdec

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
chats = jaxdec.data.load("conversations", files="chats.jsonl", pretrained=NAME)
print(chats.train.report)

# %% [markdown]
# ## Training
#
# With `lora_rank`, only the adapters are trained and sent.

# %%
result = jaxdec.fit(
    jaxdec.models.from_pretrained(NAME, lora_rank=8),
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

question = [{"role": "user", "content": "What is 23 plus 4?"}]
for name in (NAME, "tuned"):
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModelForCausalLM.from_pretrained(name)
    prompt = tokenizer.apply_chat_template(
        question, add_generation_prompt=True, return_tensors="pt"
    )
    answer = model.generate(**prompt, max_new_tokens=20)[0, prompt.input_ids.shape[1] :]
    print(f"{name}: {tokenizer.decode(answer, skip_special_tokens=True)}")
