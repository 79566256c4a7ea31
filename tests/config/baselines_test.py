"""Every recipe accepts the baselines that a flag selects."""

from unittest import mock

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.config import ignored, validate
from jaxdec.errors import ConfigError
from jaxdec.tools import config_file
from tests import ROOT

VARIANTS = {
    "adpsgd_imagenet": ["fast"],
    "cifar10": ["vgg16"],
    "finetune": ["fast"],
    "gpt2_small": ["fast", "ethernet", "workstations"],
    "imagenet_decentlam": ["32k", "fast"],
    "llama": ["7b"],
    "llama_20m": ["4", "1"],
    "pretrain": ["int2", "124m", "1b"],
    "slow_links": ["streaming", "sparse", "gossip"],
    "transformer_wmt14": ["big", "fast"],
}
RECIPES = sorted(path.stem for path in (ROOT / "configs").glob("[!_]*.py"))
RECIPES += [f"{name}:{x}" for name, each in VARIANTS.items() for x in each]
BASELINES = [
    "algorithm.name=allreduce",
    "algorithm.name=allreduce algorithm.delayed=True",
    "algorithm.name=dmsgd",
    "algorithm.name=decentralized_adamw",
    "local_steps=8",
    "local_steps=8 outer.name=diloco",
    "local_steps=8 outer.name=local_sgd",
    "local_steps=None",
]


def read(recipe, flags=""):
    return config_file.read(recipe, [tuple(flag.split("=")) for flag in flags.split()])


def check(config):
    with mock.patch.object(validate, "resolve_data", return_value=None):
        validate.validate(config, abstract=True, devices=jax.devices()[:1] * 128)
    ignored.check(config)


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_recipe_accepts_every_baseline(recipe):
    own = read(recipe).algorithm
    for flags in BASELINES:
        check(config := read(recipe, flags))
        assert all(str(config[k]) == x for k, x in (flag.split("=") for flag in flags.split()))
        assert config.algorithm.clip_norm == own.clip_norm
        assert config.algorithm.weight_decay in (own.weight_decay, own.l2)


@pytest.mark.parametrize(
    ("recipe", "flags", "expected"),
    [
        ("llama_20m", "algorithm.name=allreduce", {"algorithm.optimizer": "adamw"}),
        ("pretrain:int2", "algorithm.name=allreduce", {"algorithm.optimizer": "muon_adamw"}),
        ("pretrain:int2", "algorithm.name=allreduce", {"algorithm.embedding_scale": 10}),
        ("adpsgd_cifar10", "algorithm.name=allreduce", {"engine": "spmd"}),
        ("wide_resnet", "local_steps=4", {"algorithm.name": "dmsgd", "algorithm.momentum": 0.9}),
        ("slow_links", "local_steps=10", {"outer.delay": 8}),
        ("slow_links", "local_steps=25", {"outer.delay": 24}),
        ("imagenet_accumulated_adam", "algorithm.name=dsgd", {"algorithm.weight_decay": 2**-15}),
        ("gpt2_small", "topology.name=ring", {"topology.local": None}),
    ],
)
def test_a_baseline_keeps_what_it_can(recipe, flags, expected):
    check(config := read(recipe, flags))
    assert {field: config[field] for field in expected} == expected


def test_what_the_user_passes_never_gives_way():
    with pytest.raises(ConfigError, match=r"algorithm\.order is set"):
        check(read("llama_20m", "algorithm.name=allreduce algorithm.order=awc"))


@pytest.mark.parametrize(("name", "options"), [("muon", {}), ("muon_adamw", {"adam_scale": 3.0})])
def test_an_all_reduce_with_muon_equals_one_node_with_all_rows(name, options):
    rng = np.random.default_rng(0)
    shapes = {"embedding": (3, 4), "kernel": (4, 2), "bias": (2,)}
    params = {k: rng.normal(size=x).astype("f") for k, x in shapes.items()}
    rows = rng.normal(size=(8, 3)).astype("f")

    def loss(p, x):
        return ((x @ p["embedding"] @ p["kernel"] + p["bias"][None]) ** 2).mean()

    options |= {"learning_rate": 0.1, "weight_decay": 0.5}
    given = dict(train=rows, batch_size=8, steps=3, nodes=2, lift="simulate", verbose=False)
    algorithm = {"name": "allreduce", **options}
    result = jaxdec.fit(params, loss, optimizer=name, algorithm=algorithm, **given)
    tx = jaxdec.algorithms.NAMES[name](jaxdec.Gossip(jaxdec.topology.isolated(1)), **options)
    state, update = tx.init(params), jax.jit(lambda *x: tx.update(*x, phase=0))
    for _ in range(3):
        updates, state = update(jax.grad(loss)(params, rows), state, params)
        params = optax.apply_updates(params, updates)
    for key, x in params.items():
        np.testing.assert_allclose(result.model[key], x, atol=1e-4)
