"""Every recipe and variant in configs/ trains for a few steps, with small sizes and no files."""

import ast
import importlib
import inspect
import math

import jax
import pytest

from jaxdec.data.placeholders import OUTLINES, PairsOutline
from jaxdec.models import resnet, vgg
from jaxdec.tools import sweep
from tests import ROOT
from tests.support import gpus, papers, runs, tiny_llama

TEXT = {"model.layers": 1, "model.width": 16, "model.heads": 2}
MODELS = {
    "gpt": TEXT | {"data.context": 8},
    "transformer": TEXT | {"model.mlp": 16, "model.dropout": 0.0},
    "resnet": {"model.width": 2, "data.crop": 32},
    "resnet20": {"model.width": 2, "model.count": 1},
    "wide_resnet": {"model.width": 2, "model.count": 1},
    "vgg16": {"model.width_factor": 1 / 32},
}


def _variants(path):
    """Returns the strings in a recipe's source that its `get_config` accepts."""
    get_config = importlib.import_module(f"configs.{path.stem}").get_config
    if not inspect.signature(get_config).parameters:
        return [""]

    def is_accepted(value):
        try:
            return isinstance(value, str) and bool(get_config(value))
        except ValueError:
            return False

    constants = (x for x in ast.walk(ast.parse(path.read_text())) if isinstance(x, ast.Constant))
    return sorted({x.value for x in constants if is_accepted(x.value)})


RECIPES = [
    f"{path.stem}:{variant}".rstrip(":")
    for path in sorted((ROOT / "configs").glob("[!_]*.py"))
    for variant in _variants(path)
    if variant != "tiny"  # wheel_test.py runs their sweeps.
]


def _small(config):
    """Returns overrides that shrink a config, but keep its algorithm, engine and kind of graph."""
    fields = {"nodes": 2, "batch_size": 8, "steps": 2, "eval_examples": 4, "eval_batch": 4}
    fields |= {"schedule.warmup_steps": 0, "log_every": 1, "eval_every": 9, "checkpoint_every": 9}
    if config.model.pretrained:
        fields |= {"model.pretrained": tiny_llama.folder(), "data.context": 8}
    else:
        fields |= MODELS.get(config.model.name, {})
    if config.schedule.name == "inverse_sqrt":
        fields |= {"schedule.warmup_steps": 1}
    if config.data.pack:
        fields |= {"data.pack": 4}
    if config.data.vocabulary:
        fields |= {"data.vocabulary": 64}
    if config.mesh.data > 4:
        fields |= {"mesh.data": 2}
    if config.model.kv_heads:
        fields |= {"model.kv_heads": 1, "model.mlp": 16, "mesh.model": 2}
    if config.topology.name == "ring":
        fields |= {"nodes": 4}
    if config.topology.local:
        fields |= {"topology.local": 1}
    if config.elastic:  # It takes a node for each device.
        fields |= {"batch_size": 2 * jax.device_count()}
    if config.accumulate > 1:
        fields |= {"accumulate": 2}
    if config.local_steps:
        fields |= {
            "local_steps": 1,
            "outer.fragments": 1,
            "outer.delay": min(config.outer.delay, 1),
        }
    return fields


@pytest.fixture(autouse=True)
def shallow(monkeypatch):
    # No field makes these models shallow, and the time to compile grows with their depth.
    monkeypatch.setitem(resnet.STAGES, 50, (1,))
    monkeypatch.setattr(vgg, "STAGES", ((64,),))
    for pairs in ("trans_de_en", "wmt14_en_de"):  # Each length would be compiled separately.
        monkeypatch.setitem(OUTLINES, pairs, PairsOutline(400, 4, 32, median=1, spread=0.1))


def test_the_variants_are_found():
    assert {"default", "finetune", "finetune:fast", "imagenet_decentlam:32k"} <= set(RECIPES)


@pytest.mark.slow
@pytest.mark.weekly(
    "llama:7b",
    "pretrain*",
    "finetune*",
    "slow_links:sparse",
    "slow_links:streaming",
    "slow_links:short",
    "transformer_wmt14:*",
    "imagenet_decentlam:8k",
    "imagenet_decentlam:16k",
    "imagenet_decentlam:32k",
    "imagenet_accumulated_adam",
    "adpsgd_imagenet*",
    "adpsgd_cifar10",
    "gpt2_small",
    "gpt2_small:ethernet",
    "cifar10:vgg16",
    "adpsgd_fashion_mnist*",
    "decentlam_fashion_mnist",
    "cifar10:resnet20",
    "default",
    "fashion_mnist",
    "quickstart",
    "slow_links:gossip",
    "small_batches",
    "stdlib_gpt*",
    "trans_de_en",
    "gpt2_small:fast",
    "llama:1b",
    "llama_20m:1",
    "llama_20m:4",
    "gpt2_small:workstations",
)
@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.release
@pytest.mark.gpu("gpt2_small:ethernet", cards=8)
@pytest.mark.gpu("transformer_wmt14:base", long=True)
@pytest.mark.gpu("imagenet_decentlam:8k", "adpsgd_cifar10", long=True)
def test_a_recipe_trains_on_synthetic_data(recipe, tmp_path):
    if gpus.IS_EMULATED and recipe in ("imagenet_decentlam:8k", "adpsgd_cifar10"):
        pytest.skip("the emulated cuDNN lacks the rsqrt of a fused batch normalization")
    name, *variant = recipe.split(":")
    config = importlib.import_module(f"configs.{name}").get_config(*variant)
    fields = _small(config) | {"data.synthetic": True, "data.data_dir": tmp_path / "absent"}
    flags = (f"--config.{field}={value}" for field, value in fields.items())
    # The model of small_batches broadcasts as a user's code does.
    with jax.numpy_rank_promotion("allow" if name == "small_batches" else "raise"):
        done = runs.call("train", f"--config={recipe}", f"--workdir={tmp_path}", *flags)
    assert done.returncode == 0, done.stderr
    assert "mean nothing" in done.stdout
    is_text = config.model.name in ("gpt", "transformer") or name == "small_batches"
    assert ("tokens_per_second" in done.stdout) == is_text
    summary = runs.summary(tmp_path)
    assert summary["steps"] == 2
    assert math.isfinite(summary["eval/loss"])


@pytest.mark.slow
@pytest.mark.weekly(reason="CI validates each run of these sweeps, and trains each algorithm")
@pytest.mark.parametrize(("recipe", "methods"), papers.METHODS.items())
def test_each_method_in_the_sweep_of_a_paper_takes_two_steps(recipe, methods, tmp_path):
    name, *variant = recipe.split(":")
    fields = _small(config := importlib.import_module(f"configs.{name}").get_config(*variant))
    fields.pop("topology.local", None)  # The complete graph has no such field.
    nodes = 2 * (config.topology.local or 4)
    fields |= {"nodes": nodes, "batch_size": 4 * nodes, "lift": "simulate"}
    fields |= {"seed": 0, "data.synthetic": True}
    lines = sweep.sweep(sweep.read(recipe, {k: str(x) for k, x in fields.items()}), tmp_path)
    summaries = [runs.summary(tmp_path / path) for path in {line["workdir"] for line in lines}]
    assert [summary["steps"] for summary in summaries] == [2] * methods
    assert all(math.isfinite(summary["eval/loss"]) for summary in summaries)
