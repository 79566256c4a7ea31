"""Finds the files of a published model, on the Hugging Face Hub or in a local folder."""

import contextlib
import dataclasses
import hashlib
import importlib.util
import json
import os
import pathlib
from collections.abc import Iterator
from typing import Any

from jaxdec import storage
from jaxdec.errors import ConfigError, spelled

WEIGHTS, INDEX = "model.safetensors", "model.safetensors.index.json"
ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
MODEL_FILES = ("config.json", "generation_config.json")
TOKENIZER_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "tokenizer.model",
)
TEMPLATES = "additional_chat_templates"  # The folder of the templates that have a name.
_PACKAGES = ("huggingface_hub", "jinja2", "pyarrow", "safetensors", "tokenizers")


@dataclasses.dataclass(frozen=True)
class Repository:
    """One version of a published model.

    Attributes:
      name: A name on the Hub, or the absolute path of a folder.
      revision: The commit on the Hub, or a digest of the folder's files. That of an adapter is
        followed by "+" and the base model's, if the base model is elsewhere.
      folder: Where the files are. Of a model on the Hub, the weights are downloaded on demand.
      base: The model that is adapted, if this is a PEFT adapter.
    """

    name: str
    revision: str
    folder: pathlib.Path
    base: "Repository | None" = None

    @property
    def is_local(self) -> bool:
        """Whether the model is in a folder of the user's, and not on the Hub."""
        return os.path.isabs(self.name)

    def file(self, filename: str) -> pathlib.Path | None:
        """Returns the path of a file that is in `folder`, or None.

        An adapter has the config of its base model, and also its tokenizer unless it has its own.
        """
        if self.base and filename == "config.json":  # Its own copy may be of a quantized model.
            return self.base.file(filename)
        if (path := self.folder / filename).is_file():
            return path
        is_inherited = filename in MODEL_FILES or not (self.folder / "tokenizer.json").is_file()
        return self.base.file(filename) if self.base and is_inherited else None

    def template_files(self) -> dict[str, pathlib.Path]:
        """Returns the files of the chat templates by name. They replace tokenizer_config.json's."""
        default, tokenizer = self.file("chat_template.jinja"), self.file("tokenizer.json")
        named = sorted(tokenizer.parent.glob(f"{TEMPLATES}/*.jinja")) if tokenizer else []
        return ({"default": default} if default else {}) | {path.stem: path for path in named}

    def weight_files(self) -> list[pathlib.Path]:
        """Returns the safetensors files, after downloading those that are not in the cache.

        As in transformers, a file that config.json names comes first, then `WEIGHTS`, then `INDEX`.
        """
        if self.base is not None:
            return self.base.weight_files()
        chosen = self.json("config.json").get("transformers_weights")
        if chosen is None:
            chosen = INDEX if self.file(INDEX) and not self._fetch(WEIGHTS) else WEIGHTS
        path = self.weight_file(chosen)
        if not chosen.endswith(".json"):
            return [path]
        shards = self.json(chosen).get("weight_map", {})
        return [self.weight_file(filename) for filename in sorted(set(shards.values()))]

    def weight_file(self, filename: str) -> pathlib.Path:
        """Returns the path of a file of weights, after downloading it unless it is in the cache."""
        is_inside = not os.path.isabs(filename) and ".." not in pathlib.Path(filename).parts
        if not (is_inside and self._fetch(filename)):
            or_offline = "" if self.is_local else ", or the Hub cannot be reached"
            raise ConfigError(
                f"{spelled('pretrained')}={self.name!r} has no {filename}{or_offline}; it needs "
                "all its weights as safetensors, which transformers' save_pretrained writes"
            )
        return self.folder / filename

    def _fetch(self, filename: str) -> bool:
        """Downloads a file unless it is in `folder`, and returns whether it is there now."""
        if not (self.is_local or (self.folder / filename).is_file()):
            with (
                _downloading(self.name, f"its {filename}") as client,
                contextlib.suppress(client.errors.EntryNotFoundError),
            ):
                client.hf_hub_download(self.name, filename, revision=self.folder.name)
        return (self.folder / filename).is_file()

    def json(self, filename: str) -> dict[str, Any]:
        """Returns the content of a JSON file, or an empty dict if the model has no such file."""
        path = self.file(filename)
        try:
            return {} if path is None else dict(json.loads(path.read_bytes()))
        except (OSError, TypeError, ValueError) as error:
            raise ConfigError(f"{path} cannot be read ({error}); repair or replace it") from error


def resolve(
    name: storage.PathLike, revision: str | None = None, base: storage.PathLike | None = None
) -> Repository:
    """Returns the model in the folder `name` if that exists, and otherwise the one on the Hub.

    Args:
      name: A folder, or a name such as "HuggingFaceTB/SmolLM2-135M-Instruct". It may hold a PEFT
        adapter, whose base model is then found too.
      revision: A branch, tag or commit on the Hub, or the digest that a folder must have.
      base: The base model of an adapter, if it is not the one that the adapter names.

    Raises:
      ConfigError: There is no such model, or the extra `huggingface` is not installed.
    """
    name = os.fspath(name)
    if missing := [each for each in _PACKAGES if importlib.util.find_spec(each) is None]:
        raise ConfigError(
            f"{spelled('pretrained')}={name!r} needs {missing[0]}; run pip install "
            "'jaxdec[huggingface]'"
        )
    own_revision, _, base_revision = (revision or "").partition("+")
    found = _find(name, own_revision or None)
    if found.file(ADAPTER_CONFIG) is None:
        if base is not None:
            raise ConfigError(
                f"base={os.fspath(base)!r} needs an adapter, but {spelled('pretrained')}={name!r} "
                f"has no {ADAPTER_CONFIG}; leave out base"
            )
        return found
    adapter = found.json(ADAPTER_CONFIG)
    if base is not None:
        base_name, named = os.fspath(base), "and base"
    elif found.file("config.json") and (found.file(INDEX) or found._fetch(WEIGHTS)):
        return dataclasses.replace(found, base=found)
    else:
        base_name = adapter.get("base_model_name_or_path") or ""
        named = f"whose {ADAPTER_CONFIG} has base_model_name_or_path"
        base_revision = base_revision or adapter.get("revision") or ""
    try:
        model = _find(base_name, base_revision or None)
    except ConfigError as error:
        raise ConfigError(
            f"{spelled('pretrained')}={name!r} is an adapter, {named}={base_name!r}, but {error}; "
            "or set model.base to another base model"
        ) from error
    if model.json("config.json").get("quantization_config"):
        raise ConfigError(
            f"{spelled('pretrained')}={name!r} is an adapter, {named}={base_name!r}, which is "
            "quantized; set model.base to its unquantized version, and model.quantize='nf4'"
        )
    return dataclasses.replace(found, revision=f"{found.revision}+{model.revision}", base=model)


def _find(name: str, revision: str | None) -> Repository:
    folder = pathlib.Path(name).expanduser()
    if folder.is_dir() or name.startswith(("/", ".", "~")):
        return _local(folder.resolve(), revision)
    from huggingface_hub.utils import disable_progress_bars

    small = [*MODEL_FILES, ADAPTER_CONFIG, INDEX, *TOKENIZER_FILES, f"{TEMPLATES}/*.jinja"]
    with (
        _downloading(name, f"its revision {revision or 'main'!r}") as client,
        disable_progress_bars(),
    ):
        folder = pathlib.Path(
            client.snapshot_download(name, revision=revision, allow_patterns=small)
        )
    return Repository(name, folder.name, folder)  # The cache has a folder for each commit.


def _local(folder: pathlib.Path, revision: str | None) -> Repository:
    if not any((folder / each).is_file() for each in ("config.json", ADAPTER_CONFIG)):
        raise ConfigError(
            f"{spelled('pretrained')}={str(folder)!r} is not a folder with a config.json; it must "
            "hold a whole model or a PEFT adapter, as save_pretrained writes it"
        )
    paths = [folder / each for each in ("config.json", *TOKENIZER_FILES)]
    paths += (weights := sorted(folder.glob("*.safetensors")))
    if revision is not None and not weights:  # The export of an adapter needs only the other files.
        return Repository(str(folder), revision, folder)
    paths += [] if (folder / "config.json").is_file() else [folder / ADAPTER_CONFIG]
    digests = "".join(storage.digest(path) for path in paths if path.is_file())
    found = hashlib.sha256(digests.encode()).hexdigest()[:16]
    if revision not in (None, found):
        raise ConfigError(
            f"the files in {spelled('pretrained')}={str(folder)!r} have the digest {found}, not "
            f"revision={revision!r}; put back the model that the run began with"
        )
    return Repository(str(folder), found, folder)


@contextlib.contextmanager
def _downloading(name: str, what: str) -> Iterator[Any]:
    """Yields the Hub's client, and turns its errors into a `ConfigError`."""
    import huggingface_hub
    import huggingface_hub.errors

    try:
        yield huggingface_hub
    except huggingface_hub.errors.GatedRepoError as error:
        raise ConfigError(
            f"{spelled('pretrained')}={name!r} is gated; ask for access at "
            f"https://huggingface.co/{name}, and when it is granted, run `hf auth login` or set "
            "HF_TOKEN to a token of that account"
        ) from error
    except Exception as error:  # The client passes on the errors of its HTTP library.
        reason = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"{spelled('pretrained')}={name!r} is not a folder, and {what} cannot be downloaded "
            f"({reason}); check the name and the network, and run `hf auth login` if the model is "
            "private"
        ) from error
