"""Tokenizes text and conversations as transformers does, and finds the assistant's tokens."""

import datetime
import functools
import json
import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import numpy as np

from jaxdec.data.huggingface import Repository
from jaxdec.errors import DataError

Messages = Sequence[Mapping[str, Any]]
Span = tuple[int, int]  # The start and end of some characters.

# Some templates print today's date, which would change the data of a run that resumes a day later.
_TODAY = datetime.datetime(2024, 7, 26)
_MARK = "\U0010fffd"  # A private-use character that stands in for an answer.
_STAND_IN = {"role": "assistant", "content": _MARK}


class Tokens(NamedTuple):
    """A tokenized example."""

    ids: np.ndarray  # int32
    learned: np.ndarray  # bool; whether the loss covers the token


class ChatTokenizer:
    """The tokenizer and chat template of a published model.

    Attributes:
      vocabulary: The number of token ids.
      template: The source of the chat template, or None if the model has none.

    Raises:
      DataError: The model has no usable tokenizer.json.
    """

    def __init__(self, repository: Repository):
        import tokenizers

        self._name, path = repository.name, repository.file("tokenizer.json")
        if path is None:
            raise DataError(
                f"pretrained={self._name!r} has no tokenizer.json; write one with transformers' "
                "AutoTokenizer.save_pretrained"
            )
        try:
            self._tokenizer = tokenizers.Tokenizer.from_file(str(path))
        except Exception as error:  # tokenizers has no exception type of its own.
            raise DataError(f"{path} cannot be read ({error}); replace it") from error
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        config = repository.json("special_tokens_map.json")
        config |= repository.json("tokenizer_config.json")
        _split_as_transformers(self._tokenizer, config)
        added = config.get("added_tokens_decoder", {})
        self._tokenizer.add_tokens(
            [tokenizers.AddedToken(**added[number]) for number in sorted(added, key=int)]
        )
        self.vocabulary = max(self._tokenizer.get_vocab().values()) + 1
        self._special = {
            name: token["content"] if isinstance(token, dict) else token
            for name, token in config.items()
            if name.endswith("_token") and isinstance(token, str | dict)
        }
        if "eos_token" in self._special:
            self._eos = self._tokenizer.token_to_id(self._special["eos_token"])
        else:
            self._eos = repository.json("config.json").get("eos_token_id")
        file, template = repository.file("chat_template.jinja"), config.get("chat_template")
        if isinstance(template, list):
            template = {each["name"]: each["template"] for each in template}.get("default")
        self.template: str | None = template if file is None else file.read_text("utf-8")

    def plain(self, prompt: str, completion: str) -> Tokens:
        """Tokenizes text without the template. The completion and an end token are learned."""
        if not isinstance(self._eos, int):
            raise ValueError(
                f"pretrained={self._name!r} names no end token; set eos_token in its "
                "tokenizer_config.json"
            )
        text = prompt + completion
        ids, learned = self._encode(text, [(len(prompt), len(text))], add_special_tokens=True)
        if len(ids) and ids[-1] == self._eos:
            ids, learned = ids[:-1], learned[:-1]
        return Tokens(np.append(ids, np.int32(self._eos)), np.append(learned, True))

    def chat(self, messages: Messages, tools: Any = None) -> Tokens:
        """Tokenizes a conversation. Each answer and the token that ends its turn are learned.

        Few templates mark the answers. Each is therefore found by rendering the conversation again
        with a stand-in for that answer, and comparing the two texts. Answers with a "weight" of 0
        are not learned.

        Raises:
          ValueError: The model has no template, or the template rejects the conversation.
        """
        text, spans = self._render(messages, tools), []
        for i, message in enumerate(messages):
            if message["role"] != "assistant" or message.get("weight") == 0:
                continue
            other = self._render([*messages[:i], _STAND_IN, *messages[i + 1 :]], tools)
            if _MARK not in other:
                raise ValueError(f"the chat template leaves out message {i + 1}; remove it")
            start = _shared(text, other)
            end = len(text) - _shared(text[start:][::-1], other[start:][::-1])
            closes = text.startswith(self._end_of_turn, end)
            spans.append((start, end + closes * len(self._end_of_turn)))
        return self._encode(text, spans, add_special_tokens=False)

    @functools.cached_property
    def _end_of_turn(self) -> str:
        """The text that follows an answer, whether or not it is the last of its conversation."""
        user = {"role": "user", "content": "Hello"}
        last, inner = (
            self._render([user, _STAND_IN, *rest], None).partition(_MARK)[2]
            for rest in ([], [user])
        )
        return last[: _shared(last, inner)].rstrip()

    def _encode(self, text: str, spans: Sequence[Span], *, add_special_tokens: bool) -> Tokens:
        encoding = self._tokenizer.encode(text, add_special_tokens=add_special_tokens)
        starts, ends = np.array(encoding.offsets, int).reshape(-1, 2).T
        learned = np.zeros(len(starts), bool)
        for start, end in spans:  # A token of spaces can have an empty range.
            learned |= (starts < end) & ((ends > start) | (starts >= start))
        return Tokens(np.array(encoding.ids, np.int32), learned)

    def _render(self, messages: Messages, tools: Any) -> str:
        if self.template is None:
            raise ValueError(
                f'pretrained={self._name!r} has no chat template for "messages"; use an '
                'instruction-tuned model, or records with "prompt" and "completion"'
            )
        variables = dict(messages=messages, tools=tools, documents=None)
        try:
            template = _compiled(self.template)
            return template.render(self._special | variables, add_generation_prompt=False)
        except Exception as error:  # A template is a program, and can fail in any way.
            raise ValueError(
                f"the chat template of {self._name} failed ({' '.join(str(error).split())}); "
                "change the record, or use another model"
            ) from error


def _split_as_transformers(tokenizer: Any, config: Mapping[str, Any]) -> None:
    """Splits text into words as transformers 5 does for the config's "tokenizer_class".

    For two classes it does not follow tokenizer.json. The ids would otherwise differ from those
    that the tuned model gets in transformers, for example for SmolLM2 at a blank line before "1.".
    """
    from tokenizers import pre_tokenizers

    name, prefix = str(config.get("tokenizer_class")), config.get("add_prefix_space")
    if name.startswith("GPT2Tokenizer"):
        tokenizer.normalizer = None
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=bool(prefix))
    elif name.startswith("LlamaTokenizer") and getattr(tokenizer.model, "byte_fallback", False):
        scheme = "never" if prefix is False else "always" if config.get("legacy") else "first"
        tokenizer.normalizer = None
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)


def _shared(a: str, b: str) -> int:
    """Returns the length of the common prefix of two strings."""
    return len(os.path.commonprefix([a, b]))  # noqa: RUF071


@functools.cache
def _compiled(source: str) -> Any:
    """Compiles a chat template in Jinja's sandbox, with the names that transformers provides."""
    import jinja2.ext
    import jinja2.sandbox

    class Generation(jinja2.ext.Extension):
        """Accepts the {% generation %} blocks with which some templates mark answers."""

        tags = {"generation"}  # noqa: RUF012

        def parse(self, parser: Any) -> Any:
            next(parser.stream)
            return parser.parse_statements(("name:endgeneration",), drop_needle=True)

    def raise_exception(message: str) -> NoReturn:
        raise jinja2.TemplateError(message)

    environment = jinja2.sandbox.ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[Generation, jinja2.ext.loopcontrols]
    )
    environment.filters["tojson"] = functools.partial(json.dumps, ensure_ascii=False)
    environment.globals.update(raise_exception=raise_exception, strftime_now=_TODAY.strftime)
    return environment.from_string(source)
