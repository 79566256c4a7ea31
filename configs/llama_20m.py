"""A Llama with 20 million parameters on C4, with decentralized AdamW on nodes that share one GPU.

Claim: with tuned settings, four and eight nodes end within 0.04 of one node's loss.
Run: jaxdec train --config=llama_20m:8 --workdir=DIR
     with 8, 4 or 1 nodes; data: jaxdec data prepare tokens --source='c4/en/*.json.gz' --folder=c4
               --tokenizer=TinyLlama/TinyLlama-1.1B-Chat-v1.0
Expect: not run here. The published validation losses are 3.586, 3.570 and 3.550 for 8, 4 and 1
     nodes, with standard deviations of 0.003 to 0.005 over three seeds. The published PyTorch
     program takes about 76, 73 and 71 ms per step on a GH200, with its default backend.
Hardware: one GPU, which simulates the nodes.

The settings, the initialization and the figures are those of github.com/WangZesen/tiny-llm, at
dd03e503, for 20 tokens per parameter. The losses were published with our directed graph, although
that commit pairs nodes by XOR, as topology.symmetric=True does. The source differs as follows, so
compare the differences between the losses, and not the losses themselves:

- It scores all of C4's validation split at the end, and we score 4,096 sequences.
- It takes the tokenizer of TinyLlama's base model, and adds no begin token to a document.
- Its learning rate is one step ahead of ours, which starts at zero.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived

TOKENS, CONTEXT = 3113 * 2**17, 1024
TUNED = {"8": (0.014, 0.95), "4": (0.01, 0.95), "1": (0.01, 0.9)}  # learning rate, β₁


def get_config(nodes: str = "8") -> ConfigDict:
    if nodes not in TUNED:
        raise ValueError(
            f"nodes {nodes!r} has no tuned settings; append :{', :'.join(TUNED)} to the config "
            "name, and set --config.nodes for another number"
        )
    config = jaxdec.default_config()
    config.nodes = int(nodes)
    config.batch_size = 128
    config.steps = TOKENS // CONTEXT // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = _derived.warmup(config, 312)

    config.topology.name = "one_peer_exponential"
    config.algorithm.name = "decentralized_adamw"
    config.algorithm.order = "awc"
    config.algorithm.learning_rate, config.algorithm.b1 = TUNED[nodes]
    config.algorithm.b2 = 0.99
    config.algorithm.weight_decay = 0.1
    config.algorithm.decay = "matrices"
    config.algorithm.clip_norm = 1.0

    config.data.name = "tokens"
    config.data.folder = "c4"
    config.data.vocabulary = 32_000
    config.data.context = CONTEXT
    config.model.name = "gpt"
    config.model.update(style="llama", layers=8, width=320, heads=5, mlp=896, dtype="bfloat16")

    config.eval_every = 500
    config.eval_examples = 4096
    config.eval_nodes = False
    config.checkpoint_every = 1000
    return config


def sweep(add):
    """Compares 8, 4 and 1 nodes at their published settings, with three seeds each."""
    for nodes in TUNED:
        for seed in range(3):
            add(nodes, label="Decentralized Adam", seed=seed)
