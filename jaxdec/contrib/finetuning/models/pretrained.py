"""Loads a published language model from the Hugging Face Hub or a folder."""

import dataclasses
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.typing import DTypeLike

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.contrib.finetuning.models import families, peft_adapter, quantization, tensors
from jaxdec.data import huggingface
from jaxdec.errors import ConfigError
from jaxdec.models import lora
from jaxdec.models.adapters.base import by_name
from jaxdec.models.adapters.flax_nnx import FrozenParam
from jaxdec.models.gpt import Gpt, Origin
from jaxdec.models.stored_weights import StoredWeight, read_stored


def from_pretrained(
    name: storage.PathLike,
    *,
    revision: str | None = None,
    base: storage.PathLike | None = None,
    lora_rank: int = 0,
    quantize: str | None = None,
    dtype: DTypeLike = "float32",
    dropout: float = 0.0,
    remat: bool = False,
    scan_layers: bool = True,
    seed: int = 0,
    lazy: bool | Literal["shapes"] = False,
) -> Gpt:
    """Loads a language model that transformers saved as safetensors, or a LoRA adapter of PEFT.

    The families are GPT-2, Llama, Mistral, SmolLM3, Qwen2, Qwen3 and Gemma 3's text models. Needs
    the extra `jaxdec[huggingface]`. No code of the model's repository is executed.

    Args:
      name: A folder, or the name of a model on the Hugging Face Hub.
      revision: A branch, tag or commit on the Hub. Defaults to "main".
      base: If `name` is an adapter: the model to apply it to, instead of the one that it names.
      lora_rank: If positive, adds LoRA adapters of this rank to the linear layers of all blocks.
        `fit` then trains only the adapters, unless it gets another `trainable`. If `name` is an
        adapter, they start from it and have at least its rank; with 0, it is merged.
      quantize: "int8" or "nf4" stores the blocks' frozen matrices in 8 or 4 bits (QLoRA). They are
        cached in $HF_HOME/assets/jaxdec/quantized.
      dtype: The compute dtype: "float32", "bfloat16", "float16", or "auto" for bfloat16 on the
        devices that are fast at it. With LoRA, the frozen weights are stored in this dtype too,
        unless they are quantized. Trained parameters are always float32.
      dropout: The dropout rate in training. It replaces the rates in the model's config.
      remat: Whether to use gradient checkpointing on each block.
      scan_layers: Whether to run the blocks in a `lax.scan`, which compiles faster.
      seed: The seed for the adapters' initial values.
      lazy: Whether to leave the weights on disk, for a model that does not fit on one device. It
        cannot be called, but `fit` reads each parameter into its shards. With "shapes", the
        weights are neither downloaded nor checked before they are read.

    Returns:
      A model that maps token ids [batch, length] to logits.

    Raises:
      ConfigError: The model cannot be found, or has a setting or tensor that is not supported.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> name = "HuggingFaceTB/SmolLM2-135M-Instruct"
      >>> model = jaxdec.models.from_pretrained(name, lora_rank=8)  # doctest: +SKIP
      >>> model(jnp.array([[1, 4093, 198]])).shape  # doctest: +SKIP
      (1, 3, 49152)
    """
    if lora_rank < 0:
        raise ConfigError(f"{lora_rank=} must be positive, or 0 to train all parameters")
    if quantize is not None:
        quantization.check(quantize)
        if not lora_rank:
            raise ConfigError(f"{quantize=} freezes the matrices; set lora_rank too, such as to 8")
    repository = huggingface.resolve(name, revision, base)
    family, arguments = families.read_config(repository.json("config.json"), repository.name)
    arguments |= dict(dtype=dtype, dropout=dropout, remat=remat, scan_layers=scan_layers)
    model = nnx.eval_shape(lambda: Gpt(**arguments, rngs=nnx.Rngs(0)))
    links = tensors.links(family, model)
    matrices = {path: link for path, link in links.items() if path[-1] == "kernel"}
    start = peft_adapter.read(repository, matrices.values())
    checkpoint = tensors.Checkpoint(repository, family, None if lora_rank else start)
    if lazy != "shapes":
        checkpoint.check({k: x for link in links.values() for k, x in link.shapes().items()})
    lora_rank = lora_rank and max([lora_rank, *(len(b) for _, b in start.values())])

    def stored(path: tuple[Any, ...], variable: nnx.Param) -> nnx.Param:
        if lora_rank:
            return FrozenParam(checkpoint.stored(links[path], model.dtype))
        return type(variable)(checkpoint.stored(links[path], jnp.float32))

    model = nnx.merge(nnx.graphdef(model), nnx.map_state(stored, nnx.state(model)))
    rng = np.random.default_rng(seed)
    for path, link in matrices.items() if lora_rank else ():
        block, layer, scales = model.block_at(path), path[-2], None
        linear = getattr(block, layer)
        if quantize is not None:
            linear.kernel, scales = map(FrozenParam, checkpoint.quantized(link, quantize))
        adapters = [
            lora.LoraAdapter((*link.shape[:-1], width), lora_rank, rng, [*map(start.get, names)])
            for width, *names in zip(link.widths, *link.modules, strict=True)
        ]
        heads = (model.heads, model.kv_heads) if layer == "qkv" else None
        setattr(block, layer, lora.LoraLinear(linear, adapters, heads, scales))
    options = lora_rank, model.dtype.name, scan_layers, quantize
    chosen = repository.base.name if base is not None and repository.base else None
    model.origin = Origin(repository.name, repository.revision, *options, chosen)
    return model if lazy else nnx.merge(nnx.graphdef(model), read_stored(nnx.state(model)))


def reopen(origin: Origin) -> Gpt:
    """Returns the model that `origin` describes, without touching its weights yet."""
    return from_pretrained(**dataclasses.asdict(origin), lazy="shapes")


def is_published(frozen: PyTree, origin: Origin) -> bool:
    """Returns whether `frozen` holds exactly the weights that LoRA freezes in a published model.

    Of an array that spans processes, only the shards of this process are compared.
    """
    ours, theirs = by_name(frozen), by_name(nnx.state(reopen(origin), FrozenParam))

    def is_equal(x: Any, stored: StoredWeight) -> bool:
        if (x.shape, x.dtype) != (stored.shape, stored.dtype):
            return False
        if stored.is_source_of(x):
            return True
        whole = stored.read()
        if not isinstance(x, jax.Array):
            return np.array_equal(x, whole)
        return all(np.array_equal(each.data, whole[each.index]) for each in x.addressable_shards)

    has_all = bool(theirs) and ours.keys() == theirs.keys()
    return has_all and all(is_equal(x, theirs[name]) for name, x in ours.items())
