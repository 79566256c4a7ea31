"""Converts a language model to the files of transformers, or to a PEFT adapter."""

import dataclasses
import functools
import json
import pathlib
from collections.abc import Iterator
from typing import Any

import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.typing import DTypeLike

from jaxdec import errors
from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer
from jaxdec.contrib.finetuning.models import families, from_scratch, pretrained, tensors
from jaxdec.data import huggingface
from jaxdec.data.text import token_files
from jaxdec.errors import ConfigError, setting
from jaxdec.models.adapters.base import by_name
from jaxdec.models.adapters.flax_nnx import FrozenParam
from jaxdec.models.gpt import Gpt, Origin

FORMATS = ("huggingface", "peft")
DTYPES = ("float32", "bfloat16", "float16")
MERGES = ("rounded", "original")
_GENERATION = "generation_config.json"
MAX_FILE_BYTES = 2 * 10**9  # One file at a time is held in memory.

# The name of a file, and its bytes or tensors.
File = tuple[str, bytes | dict[str, np.ndarray]]


def check_options(format: str | None, dtype: DTypeLike | None, merge_onto: str | None) -> None:
    """Raises a `ConfigError` if an option is unknown, or does not apply to the format."""
    if format is not None and format not in FORMATS:
        raise ConfigError(f"{format=} is unknown; {errors.suggestion(format, FORMATS)}")
    if dtype is not None and format is None:
        raise ConfigError(f"{dtype=} needs a format; pass one of {', '.join(FORMATS)}")
    name = dtype if dtype is None or isinstance(dtype, str) else jnp.dtype(dtype).name
    if name not in (None, *DTYPES):
        raise ConfigError(f"dtype={name!r} is unknown; {errors.suggestion(name, DTYPES)}")
    if merge_onto is not None and merge_onto not in MERGES:
        raise ConfigError(f"{merge_onto=} is unknown; {errors.suggestion(merge_onto, MERGES)}")
    if merge_onto is not None and format != "huggingface":
        raise ConfigError(f"{merge_onto=} needs the format 'huggingface', not {format!r}")


def files(
    model: Any,
    format: str,
    dtype: DTypeLike | None = None,
    merge_onto: str | None = None,
    tokens: pathlib.Path | None = None,
) -> Iterator[File]:
    """Returns the files of a model in one of `FORMATS`, made on demand. The config comes last.

    `dtype` is that of the tensors. By default, they keep the model's. `merge_onto` is one of
    `MERGES`: the frozen weights as training saw them, which is the default, or as published.
    A model that was trained from scratch gets the tokenizer of the token files in `tokens`.

    Raises:
      ConfigError: The model cannot be stored in that format.
    """
    if type(model) is Gpt and model.origin is None and format == "huggingface":
        config = from_scratch.config(model)
        called = "GPT-2" if config["model_type"] == "gpt2" else "Llama"
        _check_structure(model, from_scratch.outline(model, config), called, format)
        return _converted(_files_from_scratch(model, config, tokens, dtype), dtype)
    if not isinstance(model, Gpt) or model.origin is None:
        raise ConfigError(
            f"{format=} needs a model from jaxdec.models.from_pretrained or "
            f"{setting('model.pretrained')}, not this {type(model).__name__}; leave out the format"
        )
    origin = model.origin
    _check_structure(model, pretrained.reopen(origin), origin.name, format)
    if format == "peft" and not pretrained.is_published(nnx.state(model, FrozenParam), origin):
        raise ConfigError(
            f"{format=} holds only LoRA adapters, but this model's other weights are not those of "
            f"{origin.name} (lora_rank={origin.lora_rank}); use the format 'huggingface'"
        )
    if merge_onto == "original" and origin.lora_rank:
        dtype = dtype or model.dtype
        model = _on_original_weights(model, origin)
    elif merge_onto is None and format == "huggingface" and origin.quantize:
        print(
            f"merging the adapters onto the weights as rounded to {origin.quantize}, as in "
            "training; for the original ones, pass --merge_onto=original, or merge_onto='original'"
        )
    repository = huggingface.resolve(origin.name, origin.revision, origin.base)
    return _converted(_files(model, format, repository, dtype), dtype)


def _check_structure(model: Gpt, expected: Gpt, called: str, format: str) -> None:
    for name, _ in sorted(_shapes(model).items() ^ _shapes(expected).items()):
        raise ConfigError(
            f"{format=} needs the structure of {called}, but {name} was added, removed or "
            "resized; leave out the format"
        )


def _on_original_weights(model: Gpt, origin: Origin) -> Gpt:
    """Returns a model with the adapters of `model` and the published weights, still on disk."""
    if not pretrained.is_published(nnx.state(model, FrozenParam), origin):
        raise ConfigError(
            "merge_onto='original' would drop the changes to this model's frozen weights, which "
            f"are not those of {origin.name}; use 'rounded'"
        )
    original = pretrained.reopen(dataclasses.replace(origin, dtype="float32", quantize=None))
    nnx.update(original, nnx.state(model, nnx.LoRAParam))
    return original


def _converted(files: Iterator[File], dtype: DTypeLike | None) -> Iterator[File]:
    for filename, content in files:
        if dtype is not None and not isinstance(content, bytes):
            for name, x in content.items():
                if np.abs(x).max(initial=0) > float(jnp.finfo(dtype).max):
                    raise ConfigError(
                        f"{name} has values too large for dtype={jnp.dtype(dtype).name!r}; "
                        "use 'bfloat16' or 'float32'"
                    )
                content[name] = x.astype(jnp.dtype(dtype))
        yield filename, content


def _files(
    model: Gpt, format: str, repository: huggingface.Repository, dtype: DTypeLike | None
) -> Iterator[File]:
    config = repository.json("config.json")
    family, _ = families.read_config(config, repository.name)
    paths = {name: repository.file(name) for name in (*huggingface.TOKENIZER_FILES, _GENERATION)}
    for name, template in repository.template_files().items():
        if template.parent.name == huggingface.TEMPLATES:
            paths[f"{huggingface.TEMPLATES}/{name}.jinja"] = template
    if stops := _stops(repository):
        special = {
            name: config[name] for name in ("bos_token_id", "pad_token_id") if name in config
        }
        generation = repository.json(_GENERATION) or special
        del paths[_GENERATION]
        yield _GENERATION, _json(generation | stops)
    yield from ((name, path.read_bytes()) for name, path in paths.items() if path is not None)
    if format == "peft":
        if stops:
            print(
                "PEFT takes the base model's settings, which do not stop at the trained end token; "
                f"pass eos_token_id={stops['eos_token_id']} to generate"
            )
        yield from _adapter(model, family, repository.base or repository)
        return
    config.pop("transformers_weights", None)  # It names a file of the base model.
    yield from _whole_model(model, family, config | stops, dtype)


def _files_from_scratch(
    model: Gpt, config: dict[str, Any], tokens: pathlib.Path | None, dtype: DTypeLike | None
) -> Iterator[File]:
    record = None if tokens is None else token_files.read_record(tokens)
    if record is None or record.definition is None:
        print(
            "the export has no tokenizer, because the run's data does not record one; copy yours "
            "into it, or train on the files of `jaxdec data prepare tokens`"
        )
    else:
        yield "tokenizer.json", record.definition.encode()
        yield "tokenizer_config.json", _json(from_scratch.tokenizer_config(record, model.context))
        config = config | from_scratch.special_ids(record)
    yield from _whole_model(model, families.FAMILIES[config["model_type"]], config, dtype)


def _whole_model(
    model: Gpt, family: families.Family, config: dict[str, Any], dtype: DTypeLike | None
) -> Iterator[File]:
    yield from _in_files(_merged(model, family, dtype))
    name = jnp.dtype(dtype or model.embed.embedding.dtype).name
    changed = {"architectures": [family.architecture], "dtype": name, "torch_dtype": name}
    yield "config.json", _json(config | changed)


def _stops(repository: huggingface.Repository) -> dict[str, list[int]]:
    """Returns the setting that stops generation at the trained end tokens, unless it does already.

    A base model stops only at the end of a text, even if it has a chat template.
    """
    if repository.file("tokenizer.json") is None:
        return {}
    tokenizer = ChatTokenizer(repository)
    ids = list(dict.fromkeys(tokenizer.end_tokens() + tokenizer.stops))
    return {} if {*ids} == {*tokenizer.stops} else {"eos_token_id": ids}


def _shapes(model: Gpt) -> dict[str, tuple[int, ...]]:
    return {name: x.shape for name, x in by_name(nnx.state(model, nnx.Param)).items()}


def _factors(model: Gpt, path: tuple[Any, ...]) -> list[tuple[np.ndarray, ...]]:
    """Returns A [blocks, inputs, rank] and B [blocks, rank, outputs] of a parameter's adapters."""
    if path[-1] != "kernel":
        return []
    adapters = getattr(getattr(model.block_at(path), path[-2]), "adapters", ())
    return [
        tuple(np.asarray(x.get_value()).reshape(-1, *x.shape[-2:]) for x in (each.a, each.b))
        for each in adapters
    ]


def _merged(
    model: Gpt, family: families.Family, dtype: DTypeLike | None
) -> Iterator[tuple[str, np.ndarray]]:
    """Yields the model's tensors, with the adapters added to their matrices."""

    def update(factors: list[tuple[np.ndarray, ...]], block: int, part: int) -> np.ndarray:
        a, b = factors[part]
        return a[block] @ b[block]

    for path, link in tensors.links(family, model).items():
        factors = _factors(model, path)
        add = functools.partial(update, factors) if factors else None
        value = tensors.value_of(model, path)
        if factors and dtype is not None:  # The sum is then rounded only once, to `dtype`.
            if not isinstance(value, Iterator):
                value = np.asarray(value).reshape(-1, *value.shape[-2:])
            value = (x.astype(np.float32) for x in value)
        yield from link.split(value, add)


def _in_files(named: Iterator[tuple[str, np.ndarray]]) -> Iterator[File]:
    """Groups tensors into one safetensors file, or into several and their index."""
    places: dict[str, str] = {}
    group: dict[str, np.ndarray] = {}
    number, size, total = 1, 0, 0
    for name, x in named:
        if group and size + x.nbytes > MAX_FILE_BYTES:
            yield f"model-{number:05}.safetensors", group
            number, size, group = number + 1, 0, {}
        group[name], places[name] = x, f"model-{number:05}.safetensors"
        size, total = size + x.nbytes, total + x.nbytes
    if number == 1:
        yield huggingface.WEIGHTS, group
        return
    yield f"model-{number:05}.safetensors", group
    yield huggingface.INDEX, _json({"metadata": {"total_size": total}, "weight_map": places})


def _adapter(
    model: Gpt, family: families.Family, repository: huggingface.Repository
) -> Iterator[File]:
    weights, targets = {}, set()
    for path, link in tensors.links(family, model).items():
        for part, (a, b) in enumerate(_factors(model, path)):
            targets.add(family.modules[path[-2]][part])
            for block, names in enumerate(link.modules):
                name = f"base_model.model.{names[part]}"
                weights[f"{name}.lora_A.weight"] = a[block].T
                weights[f"{name}.lora_B.weight"] = b[block].T
    yield "adapter_model.safetensors", weights
    assert model.origin is not None
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": repository.name,
        "revision": None if repository.is_local else repository.revision,
        "r": model.origin.lora_rank,
        "lora_alpha": model.origin.lora_rank,
        "target_modules": sorted(targets),
        "fan_in_fan_out": not family.is_transposed,
        "inference_mode": True,
    }
    yield "adapter_config.json", _json(config)


def _json(content: dict[str, Any]) -> bytes:
    return (json.dumps(content, indent=2) + "\n").encode()
