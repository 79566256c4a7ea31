"""Describes how the configs and tensors of transformers' model families correspond to `Gpt`.

Loading and export both use the table `FAMILIES`.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jaxdec import errors
from jaxdec.errors import ConfigError
from jaxdec.models.gpt import LayerKind, RopeScaling

Config = Mapping[str, Any]

_REQUIRED = object()
_FULL, _SLIDING = "full_attention", "sliding_attention"
_NONE = None, None  # The base and scaling of a layer without rotary embeddings.


@dataclasses.dataclass(frozen=True)
class Family:
    """An architecture of transformers.

    Attributes:
      architecture: The class of transformers that has the output layer for text.
      arguments: The arguments of `Gpt` that all models of the family share.
      settings: For each config key that sets an argument of `Gpt` or the sliding "window", that
        argument and the key's default in transformers.
      bias_settings: The layers that have a bias if a config key is true.
      fixed: The supported values of the config keys that `Gpt` has no argument for.
      prefix: The start of the names of all tensors except the output layer's.
      blocks: The name of the list of blocks.
      modules: The modules of transformers that each module of `Gpt` consists of.
      buffers: The endings of the names of tensors that transformers computes instead of loading.
      is_transposed: Whether linear layers are stored as [outputs, inputs].
      rope_bases: The default base of the rotary embeddings, for each type of layer.
      layer_types: Given the config, returns the type of each layer, if the layers may differ.
      has_rope: Given the config, returns which layers have rotary embeddings, if some may not.
    """

    architecture: str
    arguments: Mapping[str, Any]
    settings: Mapping[str, tuple[str, Any]]
    bias_settings: Mapping[str, tuple[str, ...]]
    fixed: Mapping[str, Sequence[Any]]
    prefix: str
    blocks: str
    modules: Mapping[str, tuple[str, ...]]
    buffers: tuple[str, ...]
    is_transposed: bool
    rope_bases: Mapping[str, float] = dataclasses.field(default_factory=dict)
    layer_types: Callable[[Config], Sequence[str]] | None = None
    has_rope: Callable[[Config], Sequence[int]] | None = None

    def module_names(self, module: str, layer: int | None) -> list[str]:
        """Returns the full names in transformers of a module of `Gpt`, in block `layer` if any."""
        if module == "head":
            return ["lm_head"]
        block = "" if layer is None else f"{self.blocks}.{layer}."
        return [f"{self.prefix}{block}{name}" for name in self.modules[module]]


def _all_but_every(period: int, config: Config) -> list[bool]:
    return [bool((i + 1) % period) for i in range(config["num_hidden_layers"])]


def _mistral_layers(config: Config) -> Sequence[str]:
    return config.get("layer_types") or [_SLIDING] * config["num_hidden_layers"]


def _smollm3_rope(config: Config) -> Sequence[int]:
    period = config.get("no_rope_layer_interval", 4)
    return config.get("no_rope_layers") or _all_but_every(period, config)  # 1 means that it has.


def _smollm3_layers(config: Config) -> Sequence[str]:
    slides = config.get("use_sliding_window")
    usual = [_SLIDING if slides and not x else _FULL for x in _smollm3_rope(config)]
    return config.get("layer_types") or usual


def _gemma3_layers(config: Config) -> Sequence[str]:
    slides = _all_but_every(config.get("sliding_window_pattern", 6), config)
    return config.get("layer_types") or [_SLIDING if x else _FULL for x in slides]


# transformers acts on these keys in any family. It ignores all others that a family does not read.
_FIXED: Mapping[str, Sequence[Any]] = {
    "attention_chunk_size": (None,),
    "is_causal": (True,),
    "partial_rotary_factor": (1, None),
    "per_layer_config": (None, {}),
}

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
    fixed={"hidden_act": ("silu",), "rope_interleaved": (False,), "sliding_window": (None,)},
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
    rope_bases={_FULL: 10_000.0},
)
_QWEN2 = dataclasses.replace(
    _LLAMA,
    architecture="Qwen2ForCausalLM",
    arguments={"style": "llama", "biases": ("qkv",)},
    bias_settings={},
    fixed={
        "hidden_act": ("silu",),
        "layer_types": (_FULL, None),
        "use_mrope": (False,),
        "use_sliding_window": (False,),
    },
)
_QWEN3 = dataclasses.replace(
    _QWEN2,
    architecture="Qwen3ForCausalLM",
    arguments={"style": "llama", "biases": (), "qk_norm": True},
    settings={**_LLAMA.settings, "head_dim": ("head_size", 128)},
    bias_settings={"attention_bias": ("qkv", "attention_out")},
)
_MISTRAL = dataclasses.replace(
    _LLAMA,
    architecture="MistralForCausalLM",
    settings={
        **_LLAMA.settings,
        "num_key_value_heads": ("kv_heads", 8),
        "sliding_window": ("window", 4096),
    },
    bias_settings={},
    fixed={"hidden_act": ("silu",)},
    layer_types=_mistral_layers,
)
_SMOLLM3 = dataclasses.replace(
    _LLAMA,
    architecture="SmolLM3ForCausalLM",
    settings={
        **_LLAMA.settings,
        "num_key_value_heads": ("kv_heads", 4),
        "sliding_window": ("window", None),
        "tie_word_embeddings": ("tie_embeddings", True),
    },
    fixed={"hidden_act": ("silu",)},
    rope_bases={_FULL: 2_000_000.0},
    layer_types=_smollm3_layers,
    has_rope=_smollm3_rope,
)
_GEMMA3 = dataclasses.replace(
    _QWEN3,
    architecture="Gemma3ForCausalLM",
    arguments={"style": "gemma3", "biases": (), "qk_norm": True},
    settings={
        **_LLAMA.settings,
        "vocab_size": ("classes", 262_208),
        "max_position_embeddings": ("context", 131_072),
        "num_attention_heads": ("heads", 8),
        "num_key_value_heads": ("kv_heads", 4),
        "head_dim": ("head_size", 256),
        "query_pre_attn_scalar": ("score_divisor", 256),
        "sliding_window": ("window", 4096),
        "tie_word_embeddings": ("tie_embeddings", True),
    },
    fixed={
        "attn_logit_softcapping": (None,),
        "final_logit_softcapping": (None,),
        "hidden_activation": ("gelu_pytorch_tanh",),
        "use_bidirectional_attention": (False, None),
    },
    modules={
        **_LLAMA.modules,
        "attention_out_norm": ("post_attention_layernorm",),
        "mlp_norm": ("pre_feedforward_layernorm",),
        "mlp_out_norm": ("post_feedforward_layernorm",),
    },
    rope_bases={_FULL: 1_000_000.0, _SLIDING: 10_000.0},
    layer_types=_gemma3_layers,
)
# The keys are the values of "model_type" in config.json.
FAMILIES = {
    "gpt2": _GPT2,
    "llama": _LLAMA,
    "qwen2": _QWEN2,
    "qwen3": _QWEN3,
    "gemma3_text": _GEMMA3,
    "mistral": _MISTRAL,
    "smollm3": _SMOLLM3,
}


def read_config(config: Config, name: str) -> tuple[Family, dict[str, Any]]:
    """Returns the family of the model `name` and the arguments of `Gpt`, given its config.json.

    Raises:
      ConfigError: The config has a setting that `Gpt` cannot reproduce.
    """

    def unsupported(key: str, remedy: str) -> ConfigError:
        value = config.get(key)
        return ConfigError(f"pretrained={name!r} has {key}={value!r:.200} in config.json; {remedy}")

    if config.get("model_type") not in FAMILIES:
        choices = errors.suggestion(config.get("model_type"), FAMILIES)
        raise unsupported("model_type", f"use a model of a supported family; {choices}")
    family = FAMILIES[config["model_type"]]
    arguments = dict(family.arguments)
    for key, (argument, default) in family.settings.items():
        arguments[argument] = config.get(key, default)
        if arguments[argument] is _REQUIRED:
            raise unsupported(key, "add that setting")
    arguments["input_shape"] = (arguments.pop("context"),)
    for key, layers in family.bias_settings.items():
        arguments["biases"] += layers if config.get(key) else ()
    if config.get("quantization_config"):
        raise unsupported("quantization_config", "use the unquantized model with quantize='nf4'")
    for key, supported in {**_FIXED, **family.fixed}.items():
        value = config.get(key, [])
        if key == "sliding_window" and (value or 0) >= arguments["input_shape"][0]:
            continue  # No row is that long.
        if any(each not in supported for each in (value if isinstance(value, list) else [value])):
            raise unsupported(key, f"use a model with {key}={supported[0]!r}")
    ropes = {x: _rope(config, x, base, unsupported) for x, base in family.rope_bases.items()}
    if ropes:
        arguments["rope_base"], arguments["rope_scaling"] = ropes[_FULL]
    if family.layer_types is None:
        return family, arguments
    types, window, count = family.layer_types(config), arguments.pop("window"), arguments["layers"]
    has_rope = family.has_rope(config) if family.has_rope else [True] * count
    if len(has_rope) < count:
        raise unsupported("no_rope_layers", f"give it an entry for each of the {count} layers")
    if len(types) < count or set(types) - {_FULL, _SLIDING}:
        raise unsupported("layer_types", f"it needs {_FULL!r} or {_SLIDING!r} for each layer")
    arguments["layer_kinds"] = [
        LayerKind(window if x == _SLIDING else None, *(ropes.get(x, ropes[_FULL]) if y else _NONE))
        for x, y in zip(types[:count], has_rope, strict=False)
    ]
    return family, arguments


def _rope(
    config: Config, layer_type: str, base: float, unsupported: Callable[[str, str], ConfigError]
) -> tuple[float, RopeScaling | None]:
    """Returns the base and scaling of the rotary embeddings of one type of layer."""
    # transformers 5 moved these keys into "rope_parameters", which may have a part for each type.
    is_full = layer_type == _FULL
    base = config.get("rope_theta" if is_full else "rope_local_base_freq", base)
    key = "rope_scaling" if is_full and config.get("rope_scaling") else "rope_parameters"
    rope: Any = config.get(key) or {}
    rope = (rope.get(layer_type) or {}) if rope.keys() & {_FULL, _SLIDING} else rope
    base, kind = rope.get("rope_theta", base), rope.get("rope_type", rope.get("type", "default"))
    if rope.get("partial_rotary_factor") in _FIXED["partial_rotary_factor"]:
        if kind == "default":
            return base, None
        if kind == "llama3" and rope.keys() >= set(RopeScaling._fields):
            return base, RopeScaling(*(rope[field] for field in RopeScaling._fields))
        if kind == "linear" and "factor" in rope:  # No frequency turns within a context of 0.
            return base, RopeScaling(rope["factor"], 1.0, 2.0, 0)
    raise unsupported(key, "use a model with plain RoPE, or with linear or Llama 3's scaling")
