"""Pretrains a Llama-style GPT with Muon, local steps and an exact average, in a group of any size.

Claim: a group finishes sooner than one tuned machine; experiments/worth measures by how much.
Run: jaxdec train --config=pretrain:int2 --workdir=DIR
     :int2 has 220,000 parameters; data: jaxdec data prepare stdlib
     :scaled is :int2 with updates in int4
     :fast (int4) and plain pretrain (int8) have other optimizer settings, which ignore the width
     :124m and :1b have real sizes, and read --config.data.folder=corpus
         data: jaxdec data prepare tokens --source=FILES --tokenizer=NAME --folder=corpus
     on each of 8 peers: jaxdec train ... --config.engine=peers --config.nodes=8
Expect: test loss 1.621 ± 0.002 for :int2 on 4 nodes, with the study's 5 local steps (3 seeds).
     :124m and :1b have not been trained to the end.
Hardware: one CPU core simulates the nodes of :int2, whose rates were tested for widths of 48 to 88.
     A peer of :124m needs a GPU with 8 GB, and one of :1b a GPU with 24 GB.

Sources of the inner rates, both of which scale Muon's updates as jaxdec does:
  :124m  scripts/124m/d-muon.sh in github.com/epfml/llm-baselines at commit 24b024c, for 131,072
         tokens per step.
  :1b    Table 2 of "Muon is Scalable for LLM Training" (arXiv 2502.16982), for 1.6 million tokens
         per step. The weight decay is that of the paper's large run.
They were tuned without local steps. The warm-up and the schedule's end are ours, and so are Adam's
decay rates and the clipping of :1b.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived

WIRE_DTYPES = {"": "int8", "fast": "int4", "scaled": "int4", "int2": "int2"}

MODELS = {
    "124m": {"layers": 12, "width": 768, "heads": 12, "mlp": 2048},
    "1b": {"layers": 22, "width": 2048, "heads": 32, "kv_heads": 4, "mlp": 5632},
}
RATES = {
    "124m": {"learning_rate": 1e-3, "b1": 0.8, "b2": 0.999, "clip_norm": 0.5},
    "1b": {"learning_rate": 8.561e-4, "b1": 0.9, "b2": 0.95, "clip_norm": 1.0},
}
CONTEXT = {"124m": 1024, "1b": 2048}
TOKENS = {"124m": 2_500_000_000, "1b": 22_000_000_000}  # About 20 per parameter.
NODE_TOKENS = 49_152  # Per step.
MICROBATCH_ROWS = {"124m": 8, "1b": 2}
HUB_GB_PER_HOUR = 120.0  # Just above what eight uplinks of 20 Mbit/s cause.


def get_config(variant: str = "") -> ConfigDict:
    if variant not in WIRE_DTYPES and variant not in MODELS:
        raise ValueError(f"the variant {variant!r} is unknown; use :int2, :124m or :1b")
    config = jaxdec.default_config()
    config.topology.name = "complete"
    config.local_steps = "auto"  # It also chooses the outer rate and momentum.
    config.outer.name = "diloco"
    config.algorithm.name = "muon_adamw"
    config.model.name = "gpt"
    config.model.style = "llama"
    return _real_size(config, variant) if variant in MODELS else _small(config, variant)


def _real_size(config: ConfigDict, size: str) -> ConfigDict:
    config.nodes = 8
    config.batch_size = NODE_TOKENS // CONTEXT[size] * config.get_ref("nodes")
    node_rows = config.get_ref("batch_size") // config.get_ref("nodes")
    config.accumulate = (node_rows - 1) // MICROBATCH_ROWS[size] + 1
    config.steps = TOKENS[size] // CONTEXT[size] // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 50
    config.schedule.end = 0.1

    config.wire_dtype = "int2"
    config.outer.hub_gb_per_hour = _derived.hub_limit(HUB_GB_PER_HOUR)
    config.outer.join_warmup_steps = 30
    config.outer.checkpoint_minutes = {"124m": 30.0, "1b": 120.0}[size]
    config.algorithm.update(RATES[size])
    config.algorithm.momentum = 0.95
    config.algorithm.weight_decay = 0.1

    config.data.name = "tokens"
    config.data.folder = "corpus"
    config.data.context = CONTEXT[size]
    config.model.update(MODELS[size])
    config.model.vocabulary_multiple = 128
    config.model.scan_layers = True
    config.model.remat = True
    config.model.dtype = "bfloat16"

    config.eval_every = 500
    config.eval_examples = 256
    return config


def _small(config: ConfigDict, variant: str) -> ConfigDict:
    config.nodes = 4
    config.batch_size = 4 * config.get_ref("nodes")
    config.steps = 960
    config.schedule.name = "linear"
    config.schedule.warmup_steps = config.get_ref("steps") // 96

    config.wire_dtype = WIRE_DTYPES[variant]
    config.algorithm.learning_rate = 0.01
    config.algorithm.adam_scale = 4.0
    config.algorithm.momentum = 0.85
    config.algorithm.weight_decay = 0.08
    config.algorithm.clip_norm = 1.0

    config.data.name = "stdlib"
    config.data.context = 32
    config.model.layers = 2
    config.model.heads = 2
    config.model.width = 88

    if variant in ("scaled", "int2"):
        config.algorithm.update(adam_scale=0.5, embedding_scale=10.0, weight_decay=0.04)
        # The rate of 0.018 was tuned for a width of 88.
        config.algorithm.learning_rate = 0.018 * 88 / config.model.get_ref("width").to_float()

    config.log_every = 120
    config.eval_every = config.get_oneway_ref("steps")
    config.eval_examples = 1024
    return config


def sweep(add):
    """Sweeps the size of the group, with three seeds each."""
    for seed in range(3):
        for nodes in (4, 16):
            add(label="DiLoCo with Muon", nodes=nodes, seed=seed)
