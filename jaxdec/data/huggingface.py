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
from jaxdec.errors import ConfigError

WEIGHTS, INDEX = "model.safetensors", "model.safetensors.index.json"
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
_PACKAGES = ("huggingface_hub", "jinja2", "pyarrow", "safetensors", "tokenizers")


@dataclasses.dataclass(frozen=True)
class Repository:
    """One version of a published model.

    Attributes:
      name: A name on the Hub, or the absolute path of a folder.
      revision: The commit on the Hub, or a digest of the folder's files.
      folder: Where the files are. Of a model on the Hub, the weights are downloaded on demand.
    """

    name: str
    revision: str
    folder: pathlib.Path

    @property
    def is_local(self) -> bool:
        """Whether the model is in a folder of the user's, and not on the Hub."""
        return os.path.isabs(self.name)

    def file(self, filename: str) -> pathlib.Path | None:
        """Returns the path of a file that is in `folder`, or None."""
        return path if (path := self.folder / filename).is_file() else None

    def weight_files(self) -> list[pathlib.Path]:
        """Returns the safetensors files, after downloading those that are not in the cache."""
        shards = {} if self.file(WEIGHTS) else self.json(INDEX).get("weight_map", {})
        filenames = sorted(set(shards.values())) or [WEIGHTS]
        for filename in filenames:
            if self.file(filename) is None and not self.is_local:
                with _downloading(self.name, f"its {filename}") as client:
                    client.hf_hub_download(self.name, filename, revision=self.revision)
            if self.file(filename) is None:
                raise ConfigError(
                    f"pretrained={self.name!r} has no {filename}; it needs all its weights as "
                    "safetensors, which transformers' save_pretrained writes"
                )
        return [self.folder / filename for filename in filenames]

    def json(self, filename: str) -> dict[str, Any]:
        """Returns the content of a JSON file, or an empty dict if the model has no such file."""
        path = self.file(filename)
        try:
            return {} if path is None else dict(json.loads(path.read_bytes()))
        except (OSError, TypeError, ValueError) as error:
            raise ConfigError(f"{path} cannot be read ({error}); repair or replace it") from error


def resolve(name: storage.PathLike, revision: str | None = None) -> Repository:
    """Returns the model in the folder `name` if that exists, and otherwise the one on the Hub.

    Args:
      name: A folder, or a name such as "HuggingFaceTB/SmolLM2-135M-Instruct".
      revision: A branch, tag or commit on the Hub, or the digest that a folder must have.

    Raises:
      ConfigError: There is no such model, or the extra `huggingface` is not installed.
    """
    name = os.fspath(name)
    if missing := [each for each in _PACKAGES if importlib.util.find_spec(each) is None]:
        raise ConfigError(
            f"pretrained={name!r} needs {missing[0]}; run pip install 'jaxdec[huggingface]'"
        )
    folder = pathlib.Path(name).expanduser()
    if folder.is_dir() or name.startswith(("/", ".", "~")):
        return _local(folder.resolve(), revision)
    from huggingface_hub.utils import disable_progress_bars

    small = ["config.json", "generation_config.json", INDEX, *TOKENIZER_FILES]
    with (
        _downloading(name, f"its revision {revision or 'main'!r}") as client,
        disable_progress_bars(),
    ):
        folder = pathlib.Path(
            client.snapshot_download(name, revision=revision, allow_patterns=small)
        )
    return Repository(name, folder.name, folder)  # The cache has a folder for each commit.


def _local(folder: pathlib.Path, revision: str | None) -> Repository:
    if not (folder / "config.json").is_file():
        raise ConfigError(
            f"pretrained={str(folder)!r} is not a folder with a config.json; it must hold a whole "
            "model, as transformers' save_pretrained writes it"
        )
    paths = [folder / each for each in ("config.json", *TOKENIZER_FILES)]
    paths += sorted(folder.glob("*.safetensors"))
    digests = "".join(storage.digest(path) for path in paths if path.is_file())
    found = hashlib.sha256(digests.encode()).hexdigest()[:16]
    if revision not in (None, found):
        raise ConfigError(
            f"the files in pretrained={str(folder)!r} have the digest {found}, not "
            f"revision={revision!r}; put back the model that the run began with"
        )
    return Repository(str(folder), found, folder)


@contextlib.contextmanager
def _downloading(name: str, what: str) -> Iterator[Any]:
    """Yields the Hub's client, and turns its errors into a `ConfigError`."""
    import huggingface_hub

    try:
        yield huggingface_hub
    except Exception as error:  # The client passes on the errors of its HTTP library.
        reason = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"pretrained={name!r} is not a folder, and {what} cannot be downloaded ({reason}); "
            "check the name and the network, and run `hf auth login` if the model is gated"
        ) from error
