"""Makes the tokens before an answer those that its prompt has on its own.

A tokenizer may join the end of a prompt with the start of its answer, such as two line breaks. In
generation it sees only the prompt, so such an answer is tokenized apart, as an example of its own.
"""

import functools

import numpy as np

from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer, Rendered
from jaxdec.data.packing import Tokens


class Aligner:
    """Corrects the tokens of conversations for one tokenizer."""

    def __init__(self, tokenizer: ChatTokenizer):
        self._tokenizer = tokenizer
        self._ids = functools.lru_cache(64)(lambda text: tokenizer.ids([text])[0])

    def examples(self, example: Rendered, tokens: Tokens) -> list[Tokens]:
        """Returns the examples to learn, which are just `tokens` if all prompts are intact."""
        ids, learned = tokens
        edges = np.flatnonzero(np.diff(learned, prepend=False, append=False)).reshape(-1, 2)
        if example.is_plain or len(edges) != len(example.spans):  # An answer has no prompt.
            return [tokens]
        own = []
        for (first, stop), (start, end) in zip(edges.tolist(), example.spans, strict=True):
            prompt = example.text[:start]
            if self._is_intact(prompt, ids[:first].tolist()):
                continue
            if (apart := self._apart(prompt, example.text[start:end])) is not None:
                own.append(apart)
                learned = learned.copy()
                learned[first:stop] = False
        if not own:
            return [tokens]
        return [Tokens(ids, learned), *own] if learned.any() else own

    def _is_intact(self, prompt: str, ids: list[int]) -> bool:
        """Compares from the last added token on, since the text is split at those."""
        added = self._tokenizer.added
        last = next((i for i in reversed(range(len(ids))) if ids[i] in added), None)
        if last is None:
            return self._ids(prompt) == ids
        return self._ids(prompt[prompt.rfind(added[ids[last]]) :]) == ids[last:]

    def _apart(self, prompt: str, answer: str) -> Tokens | None:
        """Returns the tokens of both, or None if the tokenizer cannot continue a text exactly."""
        tokenizer = self._tokenizer
        # At the start of a text, SentencePiece would put a space before the answer.
        lead = next(iter(tokenizer.added.values()), "")
        before, after, joined = tokenizer.ids([prompt, lead + answer, prompt + answer])
        ids = before + after[len(self._ids(lead)) :]
        if tokenizer.decode(ids) != tokenizer.decode(joined):
            return None
        return Tokens(np.array(ids, np.int32), np.arange(len(ids)) >= len(before))
