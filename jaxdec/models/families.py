"""Describes how the configs and tensors of transformers' model families correspond to `Gpt`.

Loading and export both use the table `FAMILIES`.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from jaxdec import errors
from jaxdec.errors import ConfigError
from jaxdec.models.gpt import RopeScaling

_REQUIRED = object()


@dataclasses.dataclass(frozen=True)
class Family:
    """An architecture of transformers.

    Attributes:
      architecture: The class of transformers that has the output layer for text.
      arguments: The arguments of `Gpt` that all models of the family share.
      settings: For each config key that sets an argument of `Gpt`, that argument and the key's
        default in transformers.
      bias_settings: The layers that have a bias if a config key is true.
      fixed: The supported values of the config keys that `Gpt` has no argument for.
      inert: The config keys that do not affect the logits.
      prefix: The start of the names of all tensors except the output layer's.
      blocks: The name of the list of blocks.
      modules: The modules of transformers that each module of `Gpt` consists of.
      buffers: The endings of the names of tensors that transformers computes instead of loading.
      is_transposed: Whether linear layers are stored as [outputs, inputs].
    """

    architecture: str
    arguments: Mapping[str, Any]
    settings: Mapping[str, tuple[str, Any]]
    bias_settings: Mapping[str, tuple[str, ...]]
    fixed: Mapping[str, Sequence[Any]]
    inert: Sequence[str]
    prefix: str
    blocks: str
    modules: Mapping[str, tuple[str, ...]]
    buffers: tuple[str, ...]
    is_transposed: bool

    def module_names(self, module: str, layer: int | None) -> list[str]:
        """Returns the full names in transformers of a module of `Gpt`, in block `layer` if any."""
        if module == "head":
            return ["lm_head"]
        block = "" if layer is None else f"{self.blocks}.{layer}."
        return [f"{self.prefix}{block}{name}" for name in self.modules[module]]


# The keys of any family that concern metadata, generation or initialization.
_INERT = """
    _attn_implementation_autoset _name_or_path _num_labels architectures bos_token_id dtype
    eos_token_id id2label initializer_range label2id model_type pad_token_id task_specific_params
    torch_dtype transformers.js_config transformers_version unsloth_fixed unsloth_version use_cache
"""

_GPT2 = Family(
    architecture="GPT2LMHeadModel",
    arguments={"style": "gpt2"},
    settings={
        "vocab_size": ("classes", 50257),
        "n_positions": ("context", 1024),
        "n_embd": ("width", 768),
        "n_layer": ("layers", 12),
        "n_head": ("heads", 12),
        "n_inner": ("mlp", None),
        "layer_norm_epsilon": ("norm_epsilon", 1e-5),
        "tie_word_embeddings": ("tie_embeddings", True),
    },
    bias_settings={},
    fixed={
        "activation_function": ("gelu_new", "gelu_pytorch_tanh"),
        "add_cross_attention": (False,),
        "scale_attn_by_inverse_layer_idx": (False,),
        "scale_attn_weights": (True,),
    },
    inert=(
        *("attn_pdrop", "embd_pdrop", "resid_pdrop", "n_ctx", "reorder_and_upcast_attn"),
        *("summary_activation", "summary_first_dropout", "summary_proj_to_labels"),
        *("summary_type", "summary_use_proj", "gradient_checkpointing"),
    ),
    prefix="transformer.",
    blocks="h",
    modules={
        "embed": ("wte",),
        "positions": ("wpe",),
        "attention_norm": ("ln_1",),
        "qkv": ("attn.c_attn",),
        "attention_out": ("attn.c_proj",),
        "mlp_norm": ("ln_2",),
        "up": ("mlp.c_fc",),
        "down": ("mlp.c_proj",),
        "norm": ("ln_f",),
    },
    buffers=(".attn.bias", ".attn.masked_bias"),
    is_transposed=False,
)
_LLAMA = Family(
    architecture="LlamaForCausalLM",
    arguments={"style": "llama", "biases": ()},
    settings={
        "vocab_size": ("classes", _REQUIRED),
        "max_position_embeddings": ("context", _REQUIRED),
        "hidden_size": ("width", _REQUIRED),
        "num_hidden_layers": ("layers", _REQUIRED),
        "num_attention_heads": ("heads", _REQUIRED),
        "num_key_value_heads": ("kv_heads", None),
        "head_dim": ("head_size", None),
        "intermediate_size": ("mlp", _REQUIRED),
        "rms_norm_eps": ("norm_epsilon", 1e-6),
        "tie_word_embeddings": ("tie_embeddings", False),
    },
    bias_settings={"attention_bias": ("qkv", "attention_out"), "mlp_bias": ("gate", "up", "down")},
    fixed={"hidden_act": ("silu",), "rope_interleaved": (False,)},
    inert=("attention_dropout", "is_llama_config", "pretraining_tp"),
    prefix="model.",
    blocks="layers",
    modules={
        "embed": ("embed_tokens",),
        "attention_norm": ("input_layernorm",),
        "qkv": ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"),
        "query_norm": ("self_attn.q_norm",),
        "key_norm": ("self_attn.k_norm",),
        "attention_out": ("self_attn.o_proj",),
        "mlp_norm": ("post_attention_layernorm",),
        "gate": ("mlp.gate_proj",),
        "up": ("mlp.up_proj",),
        "down": ("mlp.down_proj",),
        "norm": ("norm",),
    },
    buffers=(".rotary_emb.inv_freq",),
    is_transposed=True,
)
_QWEN2 = dataclasses.replace(
    _LLAMA,
    architecture="Qwen2ForCausalLM",
    arguments={"style": "llama", "biases": ("qkv",)},
    bias_settings={},
    fixed={
        "hidden_act": ("silu",),
        "layer_types": ("full_attention", None),
        "use_mrope": (False,),
        "use_sliding_window": (False,),
    },
    inert=("attention_dropout", "max_window_layers", "sliding_window"),
)
_QWEN3 = dataclasses.replace(
    _QWEN2,
    architecture="Qwen3ForCausalLM",
    arguments={"style": "llama", "biases": (), "qk_norm": True},
    settings={**_LLAMA.settings, "head_dim": ("head_size", 128)},
    bias_settings={"attention_bias": ("qkv", "attention_out")},
)
# The keys are the values of "model_type" in config.json.
FAMILIES = {"gpt2": _GPT2, "llama": _LLAMA, "qwen2": _QWEN2, "qwen3": _QWEN3}


def read_config(config: Mapping[str, Any], name: str) -> tuple[Family, dict[str, Any]]:
    """Returns the family of the model `name` and the arguments of `Gpt`, given its config.json.

    Raises:
      ConfigError: The config has a key or a value that `Gpt` cannot reproduce.
    """

    def unsupported(key: str, remedy: str) -> ConfigError:
        value = config.get(key)
        return ConfigError(f"pretrained={name!r} has {key}={value!r:.200} in config.json; {remedy}")

    if config.get("model_type") not in FAMILIES:
        choices = errors.suggestion(config.get("model_type"), FAMILIES)
        raise unsupported("model_type", f"use a model of a supported family; {choices}")
    family, left = FAMILIES[config["model_type"]], dict(config)
    arguments = dict(family.arguments)
    for key, (argument, default) in family.settings.items():
        arguments[argument] = left.pop(key, default)
        if arguments[argument] is _REQUIRED:
            raise unsupported(key, "add that setting")
    arguments["input_shape"] = (arguments.pop("context"),)
    for key, layers in family.bias_settings.items():
        arguments["biases"] += layers if left.pop(key, False) else ()
    for key, supported in family.fixed.items():
        value = left.pop(key, [])
        if any(each not in supported for each in (value if isinstance(value, list) else [value])):
            raise unsupported(key, f"use a model with {key}={supported[0]!r}")
    if arguments["style"] == "llama":
        # transformers 5 moved "rope_theta" and "rope_scaling" into "rope_parameters".
        key = "rope_scaling" if left.get("rope_scaling") else "rope_parameters"
        rope = {"rope_theta": left.pop("rope_theta", 10_000.0), **(left.get(key) or {})}
        arguments["rope_base"] = rope.pop("rope_theta")
        kind = rope.pop("rope_type", rope.pop("type", "default"))
        if kind == "llama3" and rope.keys() == set(RopeScaling._fields):
            arguments["rope_scaling"] = RopeScaling(**rope)
        elif kind != "default" or rope:
            raise unsupported(key, "use a model with plain RoPE, or with Llama 3's scaling")
        left = {k: x for k, x in left.items() if k not in ("rope_scaling", "rope_parameters")}
    for key in sorted(left.keys() - {*_INERT.split(), *family.inert}):
        raise unsupported(
            key, "jaxdec does not know that setting; if it has no effect, remove it from a copy"
        )
    return family, arguments
