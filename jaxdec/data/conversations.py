"""Conversations, instructions or text from the user's files, for fine-tuning a published model."""

import hashlib
import json
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from jaxdec import errors, storage
from jaxdec.data import huggingface, packing, record_files
from jaxdec.data.chat_tokenizer import ChatTokenizer, Tokens
from jaxdec.data.dataset import Dataset
from jaxdec.errors import DataError

NAME = "conversations"
NEEDS = "data.files in JSON Lines, JSON or Parquet, and model.pretrained; jaxdec[huggingface]"
MAX_DEFAULT_CONTEXT = 2048
TEST_SHARE, MAX_TEST_RECORDS = 0.05, 1000

_ROLES = ("system", "developer", "user", "assistant", "tool", "ipython")


class _Record(NamedTuple):
    place: str  # The file and line.
    key: bytes  # A hash of the content, which decides whether the record is held out.
    tokens: Tokens
    is_text: bool


def load(
    data_dir: pathlib.Path,
    files: record_files.Files,
    pretrained: storage.PathLike,
    revision: str | None = None,
    context: int | None = None,
    test_files: record_files.Files | None = None,
) -> Dataset:
    """Reads, tokenizes and packs records. docs/fine-tuning.md describes their fields.

    Args:
      data_dir: Unused, because nothing is prepared on disk.
      files: Files, folders or glob patterns, in a list or separated by commas.
      pretrained: The Hub name or folder of the model whose tokenizer and chat template to apply.
      revision: The model's version on the Hub.
      context: The tokens per row. By default, the smallest multiple of 128 that holds the longest
        record, up to 2048 and the model's limit.
      test_files: The test records. By default, 5 % of `files` are held out, up to 1000 distinct
        ones. They are chosen by their content, so duplicates stay in one split.

    Raises:
      DataError: A file or record is invalid, or a split would be empty.
      ConfigError: The model cannot be found.
    """
    del data_dir
    if context is not None and context < 1:
        raise DataError(f"data.context={context} must be at least 1")
    paths = [[] if each is None else record_files.find(each) for each in (files, test_files)]
    repository = huggingface.resolve(pretrained, revision)
    tokenizer = ChatTokenizer(repository)
    train, test = ([_read(path, tokenizer) for path in each] for each in paths)
    every = [record for records in train + test for record in records]
    if context is None:
        config = repository.json("config.json")
        limit = config.get("max_position_embeddings") or config.get("n_positions")
        longest = max((len(record.tokens.ids) - 1 for record in every), default=1)
        context = min(-(-longest // 128) * 128, MAX_DEFAULT_CONTEXT, limit or MAX_DEFAULT_CONTEXT)

    pieces = {record.key: list(_pieces(record, context)) for record in every}
    train, test = ([[x for x in file if pieces[x.key]] for file in s] for s in (train, test))
    if test_files is None:
        train, test = _hold_out(train)
    counts = [sum(map(len, split)) for split in (train, test)]
    report = f"{counts[0]:,} training and {counts[1]:,} test records in rows of {context} tokens"
    cut = [x for x in every if not x.is_text and len(x.tokens.ids) > context + 1]
    empty = [x for x in every if not pieces[x.key]]
    for records, what in ((cut, "truncated"), (empty, "left out with no token to learn")):
        if records:
            report += f"; {len(records):,} {what} (first: {records[0].place})"
    if 0 in counts:
        raise DataError(f"data.files={files} gives {report}; add records, or raise data.context")
    rows, test_rows = (
        packing.pack([[piece for x in file for piece in pieces[x.key]] for file in s], context)
        for s in (train, test)
    )
    rows.report = report
    return Dataset(rows, test_rows, (context,), tokenizer.vocabulary)


def _hold_out(files: Sequence[list[_Record]]) -> tuple[list[list[_Record]], list[list[_Record]]]:
    """Splits the records of each file into training and test records."""
    keys = sorted({record.key for records in files for record in records})
    held = set(keys[: min(max(1, round(TEST_SHARE * len(keys))), MAX_TEST_RECORDS)])
    return (
        [[record for record in records if record.key not in held] for records in files],
        [[record for record in records if record.key in held] for records in files],
    )


def _pieces(record: _Record, context: int) -> Iterator[Tokens]:
    """Truncates a conversation to one row, or cuts a text into as many rows as it needs."""
    ids, learned = record.tokens
    for start in range(0, len(ids) if record.is_text else 1, context):
        window = slice(start, start + context + 1)
        if learned[window][1:].any():  # Nothing predicts the first token.
            yield Tokens(ids[window], learned[window])


def _read(path: pathlib.Path, tokenizer: ChatTokenizer) -> list[_Record]:
    records: list[_Record] = []
    for place, given in record_files.read(path):
        try:
            content = _content(given, has_template=tokenizer.template is not None)
            key = hashlib.sha256(json.dumps(content, ensure_ascii=False).encode()).digest()
            tokenize: Any = tokenizer.chat if "messages" in content else tokenizer.plain
            tokens = tokenize(**content)
        except UnicodeEncodeError as error:
            half = error.object[error.start]
            raise DataError(f"{place}: {half!r} is half of a character; remove it") from error
        except (TypeError, ValueError) as error:
            raise DataError(f"{place}: {error}") from error
        records.append(_Record(place, key, tokens, is_text=content.get("prompt") == ""))
    return records


def _content(record: Any, *, has_template: bool) -> dict[str, Any]:
    """Converts a record to the arguments of `ChatTokenizer.chat` or `ChatTokenizer.plain`."""
    fields = _present(record)
    if "messages" in fields:
        return _conversation(_messages(fields, "messages"), fields)
    if isinstance(fields.get("prompt"), list):
        earlier = [message | {"weight": 0} for message in _messages(fields, "prompt")]
        return _conversation(earlier + _messages(fields, "completion"), fields)
    if "completion" in fields:
        prompt, answer, separator = _string(fields, "prompt"), _string(fields, "completion"), ""
    elif "instruction" in fields:
        parts = [_string(fields, name) for name in ("instruction", "input") if name in fields]
        prompt, separator = "\n\n".join(filter(None, parts)), "\n\n"
        answer = _string(fields, "output")
    elif "text" in fields:
        return {"prompt": "", "completion": _string(fields, "text")}
    else:
        raise ValueError(
            f'the record has the fields {list(fields)}; it needs "messages", "prompt" and '
            '"completion", "instruction" and "output", or "text"'
        )
    system = _string(fields, "system") if "system" in fields else ""
    if not has_template:
        return {"prompt": (system and f"{system}\n\n") + prompt + separator, "completion": answer}
    turns = [("system", system)] * bool(system) + [("user", prompt), ("assistant", answer)]
    return _conversation([{"role": role, "content": text} for role, text in turns], fields)


def _conversation(messages: list[dict[str, Any]], fields: dict[str, Any]) -> dict[str, Any]:
    if not any(message["role"] == "assistant" for message in messages):
        raise ValueError('no message has the role "assistant", so nothing is learned; add one')
    tools = fields.get("tools")
    return {"messages": messages, "tools": json.loads(tools) if isinstance(tools, str) else tools}


def _messages(fields: dict[str, Any], name: str) -> list[dict[str, Any]]:
    if not isinstance(fields.get(name), list):
        raise ValueError(
            f'"{name}" is {fields.get(name)!r:.60}; use a list of objects with "role" and "content"'
        )
    messages = []
    for message in map(_present, fields[name]):
        if (role := _string(message, "role")) not in _ROLES:
            raise ValueError(f"the role {role!r} is unknown; {errors.suggestion(role, _ROLES)}")
        content = _string({"content": ""} | message if "tool_calls" in message else message)
        messages.append({"role": role, "content": content} | message)
    return messages


def _present(record: Any) -> dict[str, Any]:
    """Returns an object without its null fields, which tables have for the fields a row lacks."""
    if not isinstance(record, dict):
        raise ValueError(f'{record!r:.60} is not an object; write one such as {{"text": "..."}}')
    return {name: value for name, value in record.items() if value is not None}


def _string(fields: dict[str, Any], name: str = "content") -> str:
    if not isinstance(fields.get(name), str):
        found = f"{fields[name]!r:.60}" if name in fields else "missing"
        raise ValueError(f'"{name}" is {found}; make it a string')
    return fields[name]
