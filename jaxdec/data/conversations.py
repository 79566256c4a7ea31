"""Conversations, instructions or text from the user's files, for fine-tuning a published model."""

import json
import pathlib
from collections.abc import Mapping
from typing import Any

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.data import huggingface, record_files
from jaxdec.data.dataset import Dataset
from jaxdec.errors import DataError

with lazy_imports():
    from jaxdec.contrib.finetuning.chats import dataset

NAME = "conversations"
NEEDS = "data.files in JSON, Parquet, CSV or text, and model.pretrained; jaxdec[huggingface]"


def load(
    data_dir: pathlib.Path,
    files: record_files.Files,
    pretrained: storage.PathLike,
    revision: str | None = None,
    context: int | None = None,
    test_files: record_files.Files | None = None,
    columns: str | Mapping[str, str] | None = None,
    chat_template_kwargs: str | Mapping[str, Any] | None = None,
    base: storage.PathLike | None = None,
    whole_conversations: bool = False,
) -> Dataset:
    """Reads, tokenizes and packs records. docs/fine-tuning.md describes their fields.

    Args:
      data_dir: The tokens of large files are cached in its subfolder "conversations".
      files: Files, folders or glob patterns, in a list or separated by commas.
      pretrained: The Hub name or folder of the model whose tokenizer and chat template to apply.
      revision: The model's version on the Hub.
      context: The tokens per row. By default, the smallest multiple of 128 that holds the longest
        record, up to 2048 and the model's limit.
      test_files: The test records. By default, they are the validation or test split among `files`.
        Without one, 5 % of the records are held out, up to 1000 distinct ones. They are chosen by
        their content, so duplicates stay in one split.
      columns: Maps the files' own column names to "prompt", "completion", "system", "messages" or
        "text". It is a dict, or a string such as "Frage=prompt,Antwort=completion".
      chat_template_kwargs: Variables of the chat template, as a dict or in JSON. A record's field
        of the same name overrides them.
      base: If `pretrained` is an adapter: its base model, if not the one that it names.
      whole_conversations: Whether a conversation is always one example. Otherwise an answer becomes
        an example of its own if the template writes it, or its prompt, differently in generation.

    Raises:
      DataError: A file or record is invalid, or a split would be empty.
      ConfigError: The model cannot be found.
    """
    if context is not None and context < 1:
        raise DataError(f"data.context={context} must be at least 1")
    repository = huggingface.resolve(pretrained, revision, base)
    variables = _variables(chat_template_kwargs)
    given = dataset.Arguments(repository, files, test_files, context, columns, variables)
    return dataset.make(given, data_dir / NAME, splits=not whole_conversations)


def _variables(given: str | Mapping[str, Any] | None) -> dict[str, Any]:
    try:
        return {**(json.loads(given) if isinstance(given, str) else given or {})}
    except (TypeError, ValueError) as error:
        raise DataError(
            f"data.chat_template_kwargs={given!r} is not a JSON object; write it as in "
            """'{"enable_thinking": false}'"""
        ) from error
