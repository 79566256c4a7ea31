"""The rows that commit 1263c9c made of "conversations", to tell whether a correction changed them.

Nothing is trained on these rows.
"""

import glob
import hashlib
import json
import os
import pathlib
from collections.abc import Iterator
from typing import Any

import numpy as np

from jaxdec.data import record_readers
from jaxdec.data.chats import chat_tokenizer, packing, template_sandbox
from jaxdec.data.chats.chat_template import shared_length
from jaxdec.data.chats.chat_tokenizer import Tokens
from jaxdec.data.huggingface import Repository

_SUFFIXES = {".json", ".jsonl", ".ndjson", ".parquet"}
_STAND_IN = {"role": "assistant", "content": "\U0010fffd"}


def find(files: Any) -> list[pathlib.Path]:
    """Returns all files that `files` matches, of whichever split."""
    if isinstance(files, str | os.PathLike):
        text = os.path.expanduser(files)
        files = [text] if os.path.exists(text) else [each.strip() for each in text.split(",")]
    paths = []
    for path in (pathlib.Path(each).expanduser() for each in files or ()):
        if path.is_dir():
            found = [x for x in path.rglob("[!.]*") if _SUFFIXES & {*map(str.lower, x.suffixes)}]
            found = [x for x in found if "/." not in x.relative_to(path).as_posix()]
        else:
            found = [path] if path.exists() else list(map(pathlib.Path, glob.glob(str(path))))
        paths += sorted(filter(pathlib.Path.is_file, found))
    return list(dict.fromkeys(paths))


def load(
    repository: Repository, files: Any, test_files: Any, context: int | None
) -> list[packing.Rows]:
    """Returns the training and the test rows, or nothing if that commit rejected the files."""
    try:
        tokenizer = _Tokenizer(repository)
        splits = [[list(tokenizer.read(x)) for x in find(each)] for each in (files, test_files)]
        every = [record for split in splits for file in split for record in file]
        if context is None:
            config, longest = repository.json("config.json"), max(len(x[1].ids) for x in every) - 1
            limit = config.get("max_position_embeddings") or config.get("n_positions") or 2048
            context = min(-(-longest // 128) * 128, 2048, limit)
        pieces = {key: list(_pieces(tokens, is_text, context)) for key, tokens, is_text in every}
        keys = [[[x[0] for x in file if pieces[x[0]]] for file in split] for split in splits]
        if test_files is None:
            distinct = sorted({key for file in keys[0] for key in file})
            held = set(distinct[: min(max(1, round(0.05 * len(distinct))), 1000)])
            keys = [[[k for k in file if (k in held) == x] for file in keys[0]] for x in (0, 1)]
        return [
            packing.pack([[x for key in file for x in pieces[key]] for file in split], context)
            for split in keys
        ]
    except Exception:  # A record or the template can fail in any way.
        return []


def _pieces(tokens: Tokens, is_text: bool, context: int) -> Iterator[Tokens]:
    for start in range(0, len(tokens.ids) if is_text else 1, context):
        piece = Tokens(*(x[start : start + context + 1] for x in tokens))
        if piece.learned[1:].any():
            yield piece


class _Tokenizer:
    def __init__(self, repository: Repository):
        import tokenizers

        self._core = tokenizers.Tokenizer.from_file(str(repository.file("tokenizer.json")))
        self._core.no_truncation()
        self._core.no_padding()
        config = repository.json("special_tokens_map.json")
        config |= repository.json("tokenizer_config.json")
        chat_tokenizer.split_as_transformers(self._core, config)
        added = config.get("added_tokens_decoder", {})
        self._core.add_tokens([tokenizers.AddedToken(**added[i]) for i in sorted(added, key=int)])
        self._special = {
            name: token["content"] if isinstance(token, dict) else token
            for name, token in config.items()
            if name.endswith("_token") and isinstance(token, str | dict)
        }
        self._eos = repository.json("config.json").get("eos_token_id")
        if "eos_token" in self._special:
            self._eos = self._core.token_to_id(self._special["eos_token"])
        file, template = repository.file("chat_template.jinja"), config.get("chat_template")
        if isinstance(template, list):
            template = {each["name"]: each["template"] for each in template}.get("default")
        self._template = template if file is None else file.read_text("utf-8")
        self._end_of_turn: str | None = None

    def read(self, path: pathlib.Path) -> Iterator[tuple[bytes, Tokens, bool]]:
        """Yields each record's hash and tokens, and whether it is a text."""
        import pyarrow.parquet

        with open(path, "rb") as file:
            is_parquet = file.read(4) == b"PAR1"
        records: Any = (x.fields for x in record_readers.read(path, bool))
        for record in pyarrow.parquet.read_table(path).to_pylist() if is_parquet else records:
            content = self._content(_present(record))
            key = hashlib.sha256(json.dumps(content, ensure_ascii=False).encode()).digest()
            tokenize: Any = self._chat if "messages" in content else self._plain
            yield key, tokenize(**content), content.get("prompt") == ""

    def _content(self, fields: dict[str, Any]) -> dict[str, Any]:
        if "messages" in fields:
            messages = _messages(fields["messages"])
        elif isinstance(fields.get("prompt"), list):
            messages = [each | {"weight": 0} for each in _messages(fields["prompt"])]
            messages += _messages(fields["completion"])
        elif "completion" in fields or "instruction" in fields:
            if "completion" in fields:
                prompt, answer, gap = fields["prompt"], fields["completion"], ""
            else:
                parts = filter(None, (fields["instruction"], fields.get("input")))
                prompt, answer, gap = "\n\n".join(parts), fields["output"], "\n\n"
            system = fields.get("system", "")
            if self._template is None:
                return {"prompt": (system and f"{system}\n\n") + prompt + gap, "completion": answer}
            turns = [("system", system)] * bool(system) + [("user", prompt), ("assistant", answer)]
            messages = [{"role": role, "content": text} for role, text in turns]
        else:
            return {"prompt": "", "completion": fields["text"]}
        tools = fields.get("tools")
        tools = json.loads(tools) if isinstance(tools, str) else tools
        return {"messages": messages, "tools": tools}

    def _plain(self, prompt: str, completion: str) -> Tokens:
        text = prompt + completion
        ids, learned = self._encode(text, [(len(prompt), len(text))], add_special_tokens=True)
        if len(ids) and ids[-1] == self._eos:
            ids, learned = ids[:-1], learned[:-1]
        return Tokens(np.append(ids, np.int32(self._eos or 0)), np.append(learned, True))

    def _chat(self, messages: list[dict[str, Any]], tools: Any) -> Tokens:
        if self._end_of_turn is None:
            user = {"role": "user", "content": "Hello"}
            last, inner = (
                self._render([user, _STAND_IN, *rest], None).partition(_STAND_IN["content"])[2]
                for rest in ([], [user])
            )
            self._end_of_turn = last[: shared_length(last, inner)].rstrip()
        text, spans = self._render(messages, tools), []
        for i, message in enumerate(messages):
            if message["role"] == "assistant" and message.get("weight") != 0:
                other = self._render([*messages[:i], _STAND_IN, *messages[i + 1 :]], tools)
                start = shared_length(text, other)
                end = len(text) - shared_length(text[start:][::-1], other[start:][::-1])
                closes = text.startswith(self._end_of_turn, end)
                spans.append((start, end + closes * len(self._end_of_turn)))
        return self._encode(text, spans, add_special_tokens=False)

    def _encode(self, text: str, spans: Any, *, add_special_tokens: bool) -> Tokens:
        encoding = self._core.encode(text, add_special_tokens=add_special_tokens)
        return chat_tokenizer.marked(encoding, spans)

    def _render(self, messages: Any, tools: Any) -> str:
        given = self._special | dict(messages=messages, tools=tools, documents=None)
        return template_sandbox.compiled(self._template).render(given, add_generation_prompt=False)


def _messages(given: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{"role": each["role"], "content": ""} | _present(each) for each in given]


def _present(record: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in record.items() if value is not None}
