"""GPT-2 small on OpenWebText with accumulated AdamW on 16 nodes (arXiv 2410.11998).

Claim: a language model can be pretrained without all-reduce.
Run: jaxdec train --config=gpt2_small --workdir=DIR
     gpt2_small:fast has one node per host, and is predicted to reach a loss sooner
     gpt2_small:ethernet and gpt2_small:workstations gossip in int2, for slow links
     data: jaxdec data prepare tokens --source='corpus/*.parquet' --folder=openwebtext
               --tokenizer=openai-community/gpt2
     nanoGPT's train.bin and val.bin also work, if you rename the latter to test.bin
     :tiny rehearses the sweep on a CPU, with a one-layer GPT on Python's help texts
Expect: not run here.
Hardware: 16 A100s, one per node, on 4 hosts with four each.

docs/papers.md gives the source of the values, and the differences from the authors' code.

The variant :fast has the same hardware and batch size. Each host is one node, which sends one peer
its model in bfloat16 (see experiments/token_cost). It keeps the paper's learning rate and betas.

The variant :ethernet is :fast with gossip in int2 and with momentum. It has AllReduce's settings,
which scale_to_nodes converts. The variant :workstations trains the same on two to four hosts with
one 24 GB card each, which get shares of a step by their measured speed. It continues on the hosts
that remain, and saves every 20 minutes.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived, _tiny
from jaxdec.recipes.default import DECENTRALIZED_ADAM

VARIANTS = ("fast", "ethernet", "workstations")


def get_config(variant: str = "") -> ConfigDict:
    if variant == "tiny":
        model = {"name": "gpt", "layers": 1, "heads": 2, "width": 32}
        return _tiny.shrunk(get_config(), 16, {"name": "python_help", "context": 16}, model)
    if variant not in ("", *VARIANTS):
        raise ValueError(
            f"variant {variant!r} is unknown; append :{', :'.join(VARIANTS)}, :tiny to the config "
            "name, or none"
        )
    config = jaxdec.default_config()
    config.nodes = 16
    config.batch_size = 480
    config.accumulate = 2
    config.steps = 600_000
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = _derived.warmup(config, 2000)
    config.schedule.end = 0.1

    config.topology.name = "alternating_exponential_ring"
    config.topology.local = _derived.per_host(config, 4)
    config.algorithm.name = "accumulated_adamw"
    config.algorithm.window = 8
    config.algorithm.learning_rate = 6e-4
    config.algorithm.b1 = 0.9
    config.algorithm.b2 = 0.98
    config.algorithm.weight_decay = 0.1
    config.algorithm.decay = "matrices"
    config.algorithm.clip_norm = 1.0

    config.data.name = "tokens"
    config.data.folder = "openwebtext"
    config.data.vocabulary = 50257
    config.data.context = 1024
    config.model.name = "gpt"
    config.model.layers = 12
    config.model.heads = 12
    config.model.width = 768
    config.model.vocabulary_multiple = 128  # 50,304 rows
    config.model.dtype = "bfloat16"

    config.eval_every = 2000
    config.eval_batch = 8
    config.checkpoint_every = 2000
    if variant in VARIANTS:
        config.nodes = 4
        config.mesh.data = 4
        config.accumulate = 1
        config.wire_dtype = "bfloat16"
        config.topology.name = "one_peer_exponential"
        config.topology.local = None
        config.algorithm.name = "decentralized_adamw"
        config.algorithm.window = None
        config.eval_batch = 32
        config.eval_nodes = False
    if variant in ("ethernet", "workstations"):
        config.wire_dtype = "int2"
        config.gossip_momentum = 0.95
        config.algorithm.b2 = 0.95
        config.algorithm.scale_to_nodes = True
    if variant == "workstations":
        config.mesh.data = 1
        config.accumulate = 5
        config.node_microbatches = "measured"
        config.eval_batch = 8
        config.elastic = True
        config.checkpoint_minutes = 20.0
    return config


def sweep(add, variant=""):
    """Compares accumulated and decentralized AdamW with all-reduce, with three seeds each."""
    allreduce = {
        "algorithm.name": "allreduce",
        "algorithm.optimizer": "adamw",
        "algorithm.window": None,
        "algorithm.b2": 0.95,
    }
    plain = DECENTRALIZED_ADAM | {"algorithm.window": None}
    for seed in _tiny.seeds(variant):
        if variant in VARIANTS:  # Those have no accumulation.
            add(label="Decentralized Adam", seed=seed)
        else:
            add(label="Accumulated Adam", seed=seed)
            add(label="Decentralized Adam", **plain, seed=seed)
        add(label="All-reduce Adam", **allreduce, seed=seed)
