"""Refers from a workdir to the published model that its run fine-tunes, instead of copying it."""

import copy
import dataclasses
import json
from typing import Any, NamedTuple

from flax import nnx
from flax.traverse_util import unflatten_dict
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.data import huggingface
from jaxdec.errors import CheckpointError, setting
from jaxdec.models.adapters.flax_nnx import FrozenParam
from jaxdec.models.gpt import Origin
from jaxdec.workdir import workdir

with lazy_imports():
    from jaxdec.contrib.finetuning.models import pretrained

FILE = "pretrained.json"


class Reference(NamedTuple):
    """The content of pretrained.json."""

    origin: Origin
    has_frozen: bool  # Whether the run's frozen parameters are the published ones, and not saved.

    def frozen(self) -> dict[str, Any]:
        """Returns the frozen parameters, unread and nested as in an Orbax checkpoint."""
        state = nnx.to_flat_state(nnx.state(pretrained.reopen(self.origin), FrozenParam))
        return unflatten_dict({(*map(str, path), "value"): x.get_value() for path, x in state})


def write(folder: storage.Path, reference: Reference) -> None:
    """Writes a workdir's reference."""
    content = dataclasses.asdict(reference.origin) | {"has_frozen": reference.has_frozen}
    workdir.write_json(folder / FILE, content)


def read(folder: storage.Path) -> Reference | None:
    """Returns a workdir's reference, or None if its model is not from `from_pretrained`."""
    if (content := workdir.read_if_exists(folder / FILE)) is None:
        return None
    try:
        fields = dict(json.loads(content))
        has_frozen = fields.pop("has_frozen")
        return Reference(Origin(**fields), has_frozen)
    except (KeyError, TypeError, ValueError) as error:
        raise CheckpointError(f"{folder / FILE} is damaged ({error}); restore it") from error


def with_pinned_revision(config: ConfigDict, folder: storage.Path | None) -> ConfigDict:
    """Returns the config with the exact revision of its pretrained model, if it has one.

    Without a revision, a run keeps that of its workdir `folder` or of the run that it restores, so
    that it still resumes after the model has been updated on the Hub.
    """
    name, revision = config.model.pretrained, config.model.revision
    if name is None:
        return config
    base = config.model.base
    restored = (
        config.restore and workdir.split_path(storage.path(config.restore, setting("restore")))[0]
    )
    for each in filter(None, (folder, restored)):
        if revision is None and workdir.read_if_exists(each / "config.json") is not None:
            saved = workdir.read_config(each, str(each))["model"]
            is_same = saved["pretrained"] == name and saved["base"] == base
            revision = saved["revision"] if is_same else None
    config = copy.deepcopy(config)
    config.model.revision = huggingface.resolve(name, revision, base).revision
    return config
