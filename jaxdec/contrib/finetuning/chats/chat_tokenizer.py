"""Tokenizes text and conversations as transformers does, and finds the assistant's tokens."""

import functools
import hashlib
import itertools
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdec import errors
from jaxdec.contrib.finetuning.chats.chat_template import ChatTemplate, Messages, Span
from jaxdec.data.huggingface import Repository
from jaxdec.data.packing import Tokens
from jaxdec.data.pieces import PIECE, cut
from jaxdec.errors import DataError, spelled

# The usual names of an end token, for a tokenizer.json that comes without a config.
_END_TOKENS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[EOS]")
_BATCH = 16 * PIECE  # About this many characters are tokenized together.
_CONTEXT = 256  # A cut is tested with this many characters on each side.


class Rendered(NamedTuple):
    """An example that is ready to be tokenized."""

    text: str
    spans: Sequence[Span]  # What is learned.
    is_plain: bool  # Whether the begin and end tokens are still to be added.
    parts: Sequence["Rendered"] = ()  # The examples to learn instead of this one, if any.


class ChatTokenizer:
    """The tokenizer and chat templates of a published model.

    Attributes:
      vocabulary: The number of token ids.
      added: The text of the special and added tokens, by id.
      special: The special tokens by name, such as "eos_token".
      templates: The chat templates by name. A model's only template has the name "default".
      stops: The ids at which the published model stops generating.

    Raises:
      DataError: The model has no usable tokenizer.json.
    """

    def __init__(self, repository: Repository):
        import tokenizers

        self._name, path = repository.name, repository.file("tokenizer.json")
        if path is None:
            raise DataError(
                f"{spelled('pretrained')}={self._name!r} has no tokenizer.json; write one with "
                "transformers' AutoTokenizer.save_pretrained"
            )
        try:
            self._tokenizer = tokenizers.Tokenizer.from_file(str(path))
        except Exception as error:  # tokenizers has no exception type of its own.
            raise DataError(f"{path} cannot be read ({error}); replace it") from error
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        config = repository.json("tokenizer_config.json")
        if "added_tokens_decoder" not in config:  # Only then transformers reads the side files.
            config |= repository.json("special_tokens_map.json")
        split_as_transformers(self._tokenizer, config)
        self.special = _add_tokens(self._tokenizer, config, repository)
        self.vocabulary = max(self._tokenizer.get_vocab().values()) + 1
        self.added = {i: x.content for i, x in self._tokenizer.get_added_tokens_decoder().items()}
        model = repository.json("config.json")
        self.stops = _listed(
            (repository.json("generation_config.json") or model).get("eos_token_id")
        )
        if "eos_token" in self.special:
            self._eos = self._tokenizer.token_to_id(self.special["eos_token"])
        else:
            self._eos = next(iter(_listed(model.get("eos_token_id"))), None)
        self._ends = [self.added[i] for i in (*self.stops, self._eos) if i in self.added]
        sources = {k: x.read_text("utf-8") for k, x in repository.template_files().items()}
        sources = sources or config.get("chat_template") or {}
        if isinstance(sources, list):
            sources = {each["name"]: each["template"] for each in sources}
        sources = {"default": sources} if isinstance(sources, str) else sources
        self.templates = {name: self._template(source) for name, source in sources.items()}

    def to_json(self) -> str:
        """Returns a tokenizer.json that gives the same ids without any other file."""
        return self._tokenizer.to_str()

    def digest(self) -> str:
        """Returns a hash of all that decides an example's tokens."""
        sources = {name: each.source for name, each in self.templates.items()}
        parts = [self._tokenizer.to_str(), sources, self.special, self._ends, self._eos]
        return hashlib.sha256(json.dumps(parts).encode()).hexdigest()

    def end_tokens(self) -> list[int]:
        """Returns the ids with which training ends an answer, a tool call or a text."""
        texts = (text for each in self.templates.values() for text in each.end_tokens())
        ids = [*map(self._tokenizer.token_to_id, texts), self._eos]
        return [i for i in dict.fromkeys(ids) if i is not None]

    def render_plain(self, prompt: str, completion: str) -> Rendered:
        """Joins a prompt and its completion.

        Raises:
          ValueError: The model has no end token.
        """
        if self._eos is None:
            raise ValueError(
                f"{spelled('pretrained')}={self._name!r} names no end token; set eos_token in its "
                "tokenizer_config.json"
            )
        text = prompt + completion
        return Rendered(text, [(len(prompt), len(text))], is_plain=True)

    def render_chat(
        self,
        messages: Messages,
        variables: Mapping[str, Any],
        notes: set[str],
        *,
        splits: bool = False,
    ) -> Rendered:
        """Applies the template that transformers would choose. See `ChatTemplate.apply`.

        Raises:
          ValueError: The model has no such template, or the template rejects the conversation.
        """
        if not self.templates:
            raise ValueError(
                f'{spelled("pretrained")}={self._name!r} has no chat template for "messages"; '
                'use an instruction-tuned model, or records with "prompt" and "completion"'
            )
        variables = dict(variables)
        has_tools = variables.get("tools") is not None and "tool_use" in self.templates
        name = variables.pop("chat_template", None) or ("tool_use" if has_tools else "default")
        if name not in self.templates:
            raise ValueError(
                f"{spelled('pretrained')}={self._name!r} has no chat template named {name!r:.60}; "
                'choose one as "chat_template" in chat_template_kwargs; '
                f"{errors.suggestion(name, self.templates)}"
            )
        whole, parts = self.templates[name].apply(messages, variables, notes, splits=splits)
        return Rendered(*whole, is_plain=False, parts=[Rendered(*x, is_plain=False) for x in parts])

    def encode(self, examples: Sequence[Rendered]) -> list[Tokens]:
        """Tokenizes examples on all cores, and long ones in pieces."""
        pieces = [self._pieces(each) for each in examples]
        flat = list(itertools.chain.from_iterable(pieces))
        ends = itertools.accumulate(len(each.text) for each in flat)
        batches = itertools.groupby(zip(flat, ends, strict=True), lambda x: x[1] // _BATCH)
        encoded = (x for _, batch in batches for x in self._encode([each for each, _ in batch]))
        found = []
        for example, own in zip(examples, pieces, strict=True):
            tokens = joined([next(encoded) for _ in own]) if len(own) > 1 else next(encoded)
            found.append(self._as_document(example, tokens) if example.is_plain else tokens)
        return found

    def ids(self, texts: Sequence[str]) -> list[list[int]]:
        """Tokenizes texts on all cores, and adds no begin or end tokens."""
        if any(len(text) > PIECE for text in texts):
            examples = [Rendered(text, (), is_plain=False) for text in texts]
            return [each.ids.tolist() for each in self.encode(examples)]
        return self.uncut_ids(texts)

    def uncut_ids(self, texts: Sequence[str]) -> list[list[int]]:
        """Like `ids`, but even a long text is tokenized at once."""
        encodings = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        return [encoding.ids for encoding in encodings]

    def short_ids(self, text: str) -> list[int]:
        """Tokenizes one text in this thread, without waiting for the batches of others."""
        return self._tokenizer.encode(text, add_special_tokens=False).ids

    def document_marks(self) -> tuple[list[int], list[int]]:
        """Returns the ids before and after a document: those that the tokenizer adds, or its end.

        Raises:
          DataError: The tokenizer has no end token.
        """
        before, after = self._marks
        usual = [i for i, text in self.added.items() if text in _END_TOKENS]
        if end := after or _listed(self._eos) or sorted(usual)[:1]:
            return before, end
        raise DataError(
            f"{spelled('pretrained')}={self._name!r} names no end token; set eos_token in its "
            "tokenizer_config.json"
        )

    def begin_tokens(self) -> set[int]:
        """Returns the ids that mark the beginning of a text, if it begins with one of them."""
        named = self._tokenizer.token_to_id(self.special.get("bos_token", ""))
        return {*self._marks[0][:1], *_listed(named)}

    def decode(self, ids: Sequence[int]) -> str:
        """Returns the text of some tokens, including special ones."""
        return self._tokenizer.decode(list(ids), skip_special_tokens=False)

    @functools.cached_property
    def _marks(self) -> tuple[list[int], list[int]]:
        """The ids that the tokenizer adds before and after a text."""
        sample = self._tokenizer.encode("a")
        inside = [i for i, is_added in enumerate(sample.special_tokens_mask) if not is_added]
        return sample.ids[: min(inside, default=0)], sample.ids[max(inside, default=-1) + 1 :]

    def _pieces(self, example: Rendered) -> list[Rendered]:
        """Cuts an example where that changes no token."""
        text, spans, is_plain, _ = example
        if len(text) <= PIECE:
            return [example]
        ends = itertools.accumulate(len(part) for part, is_last in cut([text]) if not is_last)
        edges = [0, *(end for end in ends if self._is_boundary(text, end)), len(text)]
        pieces = []
        for start, stop in itertools.pairwise(edges):
            own = [(max(a - start, 0), b - start) for a, b in spans if a < stop and b > start]
            pieces.append(Rendered(text[start:stop], own, is_plain))
        return pieces

    def _is_boundary(self, text: str, at: int) -> bool:
        before, after = text[max(at - _CONTEXT, 0) : at], text[at : at + _CONTEXT]
        if before.isspace() or not (before[-1].isspace() or after[0].isspace()):
            return False  # The tokens of a word, or of white space, may depend on where it began.
        first, second, both = self.ids([before, after, before + after])
        return first + second == both

    def _encode(self, examples: Sequence[Rendered]) -> list[Tokens]:
        found = dict(self._by_sizes(examples))
        rest = {i: each for i, each in enumerate(examples) if i not in found}
        texts = [each.text for each in rest.values()]
        encodings = self._tokenizer.encode_batch(texts, add_special_tokens=False)
        for (i, each), encoding in zip(rest.items(), encodings, strict=True):
            found[i] = marked(encoding, each.spans)
        return [found[i] for i in range(len(examples))]

    def _by_sizes(self, examples: Sequence[Rendered]) -> Iterator[tuple[int, Tokens]]:
        """Yields the index and tokens of the conversations whose bytes the tokens add up to.

        Their positions then follow from their sizes, and tokenizing without offsets is much faster.
        """
        if self._sizes is None:
            return
        chats = {i: each for i, each in enumerate(examples) if not each.is_plain}
        texts = [each.text for each in chats.values()]
        encodings = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        for (i, (text, spans, *_)), encoding in zip(chats.items(), encodings, strict=True):
            ids = np.array(encoding.ids, np.int32)
            ends, learned = self._sizes[ids].cumsum(), np.zeros(len(ids), bool)
            if len(ids) and ends[-1] == len(text.encode()):
                for span in spans:
                    start, end = (len(text[:x].encode()) for x in span)
                    first, last = ends.searchsorted((start + 1, end))
                    learned[first : last + 1] = start < end
                yield i, Tokens(ids, learned)

    @functools.cached_property
    def _sizes(self) -> np.ndarray | None:
        """The number of bytes of each token, if the tokenizer is byte-level."""
        if type(self._tokenizer.decoder).__name__ != "ByteLevel":
            return None
        sizes, vocabulary = np.zeros(self.vocabulary, int), self._tokenizer.get_vocab()
        sizes[list(vocabulary.values())] = list(map(len, vocabulary))
        sizes[list(self.added)] = [len(text.encode()) for text in self.added.values()]
        return sizes

    def _as_document(self, example: Rendered, tokens: Tokens) -> Tokens:
        """Adds the tokenizer's marks, unless the text has its own, and a learned end token."""
        before, after = self._marks
        before = before[1:] if tokens.ids[:1].tolist() == before[:1] else before
        after = after[:-1] if tokens.ids[-1:].tolist() == after[-1:] else after
        is_learned = any(start == 0 < end for start, end in example.spans)
        first, last = (
            Tokens(np.array(x, np.int32), np.full(len(x), is_learned)) for x in (before, after)
        )
        ids, learned = joined([first, tokens, last])
        if len(ids) and ids[-1] == self._eos:
            ids, learned = ids[:-1], learned[:-1]
        return Tokens(np.append(ids, np.array(self._eos, np.int32)), np.append(learned, True))

    def _template(self, source: str) -> ChatTemplate:
        return ChatTemplate(source, self.special, self.added.values(), self._ends)


def joined(tokens: Sequence[Tokens]) -> Tokens:
    """Concatenates any number of examples."""
    empty = Tokens(np.zeros(0, np.int32), np.zeros(0, bool))
    return Tokens(*map(np.concatenate, zip(empty, *tokens, strict=True)))


def marked(encoding: Any, spans: Sequence[Span]) -> Tokens:
    """Returns the tokens of a `tokenizers.Encoding`. Those that overlap a span are learned."""
    offsets = np.fromiter(itertools.chain.from_iterable(encoding.offsets), int)
    starts, ends, learned = offsets[::2], offsets[1::2], np.zeros(len(encoding), bool)
    for start, end in spans:  # A token of spaces can have an empty range.
        learned |= (starts < end) & ((ends > start) | (starts >= start))
    return Tokens(np.array(encoding.ids, np.int32), learned)


def _listed(ids: Any) -> list[int]:
    return [] if ids is None else [ids] if isinstance(ids, int) else list(ids)


def _add_tokens(
    tokenizer: Any, config: Mapping[str, Any], repository: Repository
) -> dict[str, str]:
    """Adds the tokens that only the side files have, and returns the special tokens by name."""
    from tokenizers import AddedToken

    def text(token: Any) -> str:
        return token["content"] if isinstance(token, dict) else token

    extra = config.get("extra_special_tokens") or config.get("additional_special_tokens") or []
    named = {k: x for k, x in config.items() if k.endswith("_token") and isinstance(x, str | dict)}
    named, extra = (named | extra, []) if isinstance(extra, dict) else (named, extra)
    special = {text(token): token for token in (*named.values(), *extra)}
    if "added_tokens_decoder" in config:
        listed = {int(i): AddedToken(**x) for i, x in config["added_tokens_decoder"].items()}
    else:
        listed = {
            i: AddedToken(x, special=x in special, normalized=x not in special)
            for x, i in repository.json("added_tokens.json").items()
            if i not in tokenizer.get_added_tokens_decoder()
        }
    tokenizer.add_tokens([listed[i] for i in sorted(listed)])
    known = {token.content for token in tokenizer.get_added_tokens_decoder().values()}
    for content, token in special.items():
        if content and content not in known:
            options = token if isinstance(token, dict) else {}
            strips = {name: options.get(name, False) for name in ("lstrip", "rstrip")}
            tokenizer.add_special_tokens([AddedToken(content, normalized=False, **strips)])
    return {name: text(token) for name, token in named.items()}


def split_as_transformers(tokenizer: Any, config: Mapping[str, Any]) -> None:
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
