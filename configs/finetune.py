"""Fine-tunes a published language model on your conversations, with LoRA and local steps.

Claim: no published result is reproduced; experiments/finetune compares it with all-reduce.
Run: jaxdec train --config=finetune:fast --workdir=DIR --config.data.files=chats.jsonl
     :fast averages exactly, as often as the link allows (see experiments/worth); it also
     recomputes activations, and uses bfloat16 where the device is fast at it
     --config.model.pretrained=NAME selects another model; needs jaxdec[huggingface]
     --config.model.quantize=nf4 stores its frozen matrices in 4 bits
     --config.model.lora_rank=0 trains all parameters, with a smaller learning rate
Expect: depends on your data. docs/fine-tuning.md describes the files and the export.
Hardware: any for the default model, which has 135 million parameters.
"""

from ml_collections import ConfigDict, FieldReference

import jaxdec


class _DilocoWithLocalSteps(FieldReference):
    """An outer name that follows `local_steps`, so that turning them off needs no other flag."""

    def get(self) -> str:
        value = super().get()  # The local steps, or the name that a user has set.
        if isinstance(value, str):
            return value
        return "diloco" if value else "nesterov"


def get_config(variant: str = "") -> ConfigDict:
    if variant not in ("", "fast"):
        raise ValueError(f"the variant {variant!r} is unknown; use finetune or finetune:fast")
    config = jaxdec.default_config()
    config.nodes = 4
    config.batch_size = 2 * config.get_ref("nodes")
    config.steps = 300
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 20
    config.schedule.end = 0.1

    config.data.name = "conversations"
    config.data.files = "chats.jsonl"
    config.model.name = "gpt"
    config.model.pretrained = "HuggingFaceTB/SmolLM2-135M-Instruct"
    config.model.lora_rank = 8

    config.topology.name = "one_peer_exponential"
    config.local_steps = 15
    one = config.get_ref("local_steps").to_float() ** 0  # None if local steps are turned off.
    config.outer.learning_rate = 1.0 * one
    config.outer.momentum = 0.5 * one
    config.algorithm.name = "decentralized_adamw"
    config.algorithm.learning_rate = 1e-3
    config.algorithm.weight_decay = 0.0
    config.algorithm.clip_norm = 1.0
    if variant == "fast":
        config.model.remat, config.model.dtype = True, "auto"
        config.schedule.name, config.schedule.end = "linear", 0.0
        config.local_steps, config.topology.name, config.wire_dtype = "auto", "complete", "int8"
        config.outer.name = _DilocoWithLocalSteps("")
        config.outer.get_ref("name").set(config.get_ref("local_steps"), type_safe=False)

    config.checkpoint_every = config.get_oneway_ref("eval_every")
    return config


def sweep(add):
    """Sweeps the learning rate, with three seeds each."""
    for seed in range(3):
        for rate in (3e-4, 1e-3, 3e-3):
            add(label="Local AdamW", **{"algorithm.learning_rate": rate}, seed=seed)
