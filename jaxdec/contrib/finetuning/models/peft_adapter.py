"""Reads a LoRA adapter that PEFT saved, so that training can start from it."""

import re
from collections.abc import Iterable

import numpy as np

from jaxdec.contrib.finetuning.models import tensors
from jaxdec.data.huggingface import ADAPTER_CONFIG, ADAPTER_WEIGHTS, Repository
from jaxdec.errors import ConfigError

# The settings with which an adapter does more than add a product to the base model's matrices.
_VARIANTS = """
    alora_invocation_tokens arrow_config kasa_config layer_replication monteclora_config
    target_parameters use_bdlora use_dora use_qalora
"""
# The other initializations, such as PiSSA, change the base model.
_INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")
_REMEDY = "merge it into its base model with PEFT's merge_and_unload, and start from that model"


def read(
    repository: Repository, links: Iterable[tensors.TensorMapping]
) -> dict[str, tensors.Factors]:
    """Returns the factors for each module of transformers that is adapted, with alpha inside B.

    Args:
      repository: An adapter, or a whole model, for which the result is empty.
      links: The parameters that may have an adapter.

    Raises:
      ConfigError: The adapter is not plain LoRA on the linear layers of the base model's blocks.
    """
    if repository.base is None:
        return {}
    config, start = repository.json(ADAPTER_CONFIG), f"pretrained={repository.name!r} has"
    unsupported = [key for key in _VARIANTS.split() if config.get(key)]
    unsupported += ["peft_type"] * (config.get("peft_type") != "LORA")
    if config.get("init_lora_weights", True) not in _INITIALIZATIONS:
        unsupported.append("init_lora_weights")
    for key in unsupported:
        raise ConfigError(f"{start} {key}={config.get(key)!r} in {ADAPTER_CONFIG}; {_REMEDY}")
    with tensors.opened(repository.weight_file(ADAPTER_WEIGHTS)) as file:
        left = {key: file.get_tensor(key).astype(np.float32) for key in file.keys()}  # noqa: SIM118
    found = {}
    for link in links:
        for name, width in (x for row in link.modules for x in zip(row, link.widths, strict=True)):
            keys = [f"base_model.model.{name}.lora_{factor}.weight" for factor in "AB"]
            if not left.keys() >= set(keys):
                continue
            a, b = (left.pop(key).T for key in keys)
            rank = len(b)
            if (a.shape, b.shape) != ((link.shape[-2], rank), (rank, width)):
                raise ConfigError(
                    f"{start} factors of the shapes {a.shape} and {b.shape} for {name}, which do "
                    f"not fit {repository.base.name}; set model.base to the model that it was "
                    "trained on"
                )
            patterns = (config.get("alpha_pattern") or {}).items()
            alphas = (x for key, x in patterns if re.fullmatch(rf"(.*\.)?({key})", name))
            alpha = next(alphas, config.get("lora_alpha", 8))
            found[name] = a, b * (alpha / (rank**0.5 if config.get("use_rslora") else rank))
    for key in sorted(left):
        raise ConfigError(f"{start} {key}, which is no LoRA factor of a block's matrix; {_REMEDY}")
    return found
