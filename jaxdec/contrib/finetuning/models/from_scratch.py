"""Describes a `Gpt` that was trained from scratch in the terms of transformers."""

from typing import Any

from flax import nnx

from jaxdec.contrib.finetuning.models import families
from jaxdec.data.text import token_files
from jaxdec.errors import ConfigError
from jaxdec.models.gpt import Block, Gpt
from jaxdec.models.scan import LayerStack


def config(model: Gpt) -> dict[str, Any]:
    """Returns the model's config.json. A padded vocabulary stays padded.

    Raises:
      ConfigError: The model is not a plain GPT-2 or Llama.
    """
    block: Any = model.block_at(("blocks", 0))
    if obstacle := _obstacle(model, block):
        raise ConfigError(
            "format='huggingface' needs a model from jaxdec.models.from_pretrained, or a Gpt with "
            f"style='gpt2' or 'llama', but this one has {obstacle}; leave out the format"
        )
    rows, width = model.embed.embedding.shape
    # Without these, transformers would assume the ids of the published model's tokenizer.
    found: dict[str, Any] = {"vocab_size": rows, "bos_token_id": None, "eos_token_id": None}
    found["tie_word_embeddings"] = model.head is None
    if block.gate is None:
        return found | {
            "model_type": "gpt2",
            "n_positions": model.context,
            "n_embd": width,
            "n_layer": model.layers,
            "n_head": model.heads,
            "n_inner": block.up.out_features,
            "activation_function": "gelu_new",
            "layer_norm_epsilon": model.norm.epsilon,
            **dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), block.drop.rate),
        }
    found |= {
        "model_type": "llama",
        "max_position_embeddings": model.context,
        "hidden_size": width,
        "num_hidden_layers": model.layers,
        "num_attention_heads": model.heads,
        "num_key_value_heads": model.kv_heads,
        "head_dim": model.head_size,
        "intermediate_size": block.up.out_features,
        "hidden_act": "silu",
        "rms_norm_eps": model.norm.epsilon,
        "rope_theta": float(block.rope_base),
        "attention_bias": block.qkv.use_bias,
        "mlp_bias": block.up.use_bias,
    }
    if block.rope_scaling is not None:
        found["rope_scaling"] = {"rope_type": "llama3", **block.rope_scaling._asdict()}
    return found


def outline(model: Gpt, settings: families.Config) -> Gpt:
    """Returns the shapes of the model that `settings` from `config(model)` describe."""
    _, arguments = families.read_config(settings, "the export")
    is_scanned = isinstance(model.blocks, LayerStack)
    return nnx.eval_shape(lambda: Gpt(**arguments, scan_layers=is_scanned, rngs=nnx.Rngs(0)))


def _obstacle(model: Gpt, block: Block) -> str | None:
    """Returns what the model computes differently from its family, whatever its parameters are."""
    if block.uses_gelu and block.gate is not None:
        return "another style"
    if model.layer_kinds is not None:
        return "layer_kinds"
    if block.query_scale is not None:
        return "a score_divisor"
    if block.gate is None and model.kv_heads != model.heads:
        return "fewer kv_heads than heads"
    if not all(type(x) is nnx.Linear for x in (block.qkv, block.up)):
        return "replaced layers"
    return None


def special_ids(record: token_files.TokenMetadata) -> dict[str, int]:
    """Returns the entries of config.json for the ids that began and ended each document."""
    # Without a begin token, the end of the previous document has marked the beginning.
    return {"bos_token_id": (record.begin or record.end)[-1], "eos_token_id": record.end[0]}


def tokenizer_config(record: token_files.TokenMetadata, context: int) -> dict[str, Any]:
    """Returns a tokenizer_config.json with which transformers follows tokenizer.json exactly."""
    import tokenizers

    assert record.definition is not None
    tokenizer = tokenizers.Tokenizer.from_str(record.definition)
    special = special_ids(record).items()
    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_max_length": context,
        "model_input_names": ["input_ids", "attention_mask"],
        **{name.removesuffix("_id"): tokenizer.id_to_token(i) for name, i in special},
    }
