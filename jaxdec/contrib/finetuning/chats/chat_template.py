"""Renders a conversation with a chat template, and finds the text that the model must generate.

Few templates mark the answers. An answer starts where the generation prompt for the messages before
it ends. But many templates write a message differently once others follow it, so that this prompt
is not a prefix of the text. A message is then found by putting a mark into it, rendering the
conversation again, and comparing the two texts. In that text, an answer would be learned after
another prompt than generation shows, or without its reasoning. It then gets a text of its own.
"""

import contextlib
import functools
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jaxdec.contrib.finetuning.chats import template_sandbox

Message = Mapping[str, Any]
Messages = Sequence[Message]
Span = tuple[int, int]  # The start and end of some characters.
Example = tuple[str, list[Span]]  # A text, and what is learned of it.

_MARK = "\U0010fffd"  # A private-use character.
_QUESTION, _ANSWER = {"role": "user", "content": "Hello"}, {"role": "assistant", "content": _MARK}
_REASONING = ("reasoning_content", "thinking", "reasoning")
_PLAIN = frozenset(("role", "content", "weight"))
# These fields are checked in another way, or only link a result to its call.
_KNOWN = _PLAIN | {*_REASONING, "tool_calls", "tool_call_id", "id"}


class _AnswerEnding(NamedTuple):
    """What a template writes after an answer."""

    last: str  # Up to the end token, if the answer is the last message. It may be empty.
    inner: str  # Likewise, if a question follows.
    trailer: str  # The rest of the conversation after `last`.


class ChatTemplate:
    """One chat template of a model.

    Args:
      source: The template.
      special: The special tokens by name, such as "eos_token".
      added: The text of the tokenizer's added tokens.
      stops: The text of the tokens at which the published model stops generating.
    """

    def __init__(
        self,
        source: str,
        special: Mapping[str, str],
        added: Collection[str],
        stops: Collection[str],
    ):
        self.source, self._special, self._stops = source, dict(special), tuple(stops)
        self._added = _any_of(x for x in added if x.strip())
        # Most templates take a string as the content. Some need parts, or None beside tool calls.
        self._reshape: Callable[[Message], Message] | None = None
        if _MARK not in self._probe([_QUESTION, _ANSWER]):
            self._try(_with_parts, lambda: self._probe([_QUESTION, _ANSWER]))
        elif _MARK not in self._probe_calls():
            self._try(_with_null, self._probe_calls)

    def _try(self, reshape: Callable[[Message], Message], probe: Callable[[], str]) -> None:
        """Passes all messages through `reshape` from now on, if that makes a probe's mark show."""
        self._reshape = reshape
        if _MARK not in probe():
            self._reshape = None

    def render(
        self, messages: Messages, variables: Mapping[str, Any], *, prompts: bool = False
    ) -> str:
        """Returns the text of a conversation, and with `prompts` the generation prompt after it.

        Raises:
          ValueError: The template rejects the conversation.
        """
        given = {**self._special, "tools": None, "documents": None, **variables}
        messages = messages if self._reshape is None else list(map(self._reshape, messages))
        given.update(messages=messages, add_generation_prompt=prompts)
        try:
            return template_sandbox.compiled(self.source).render(given)
        except Exception as error:  # A template is a program, and can fail in any way.
            raise ValueError(
                f"the model's chat template failed ({' '.join(str(error).split())}); change the "
                "record, or use another model"
            ) from error

    def apply(
        self, messages: Messages, variables: Mapping[str, Any], notes: set[str], *, splits: bool
    ) -> tuple[Example, list[Example]]:
        """Returns a conversation as one example, and the examples to learn instead, if any.

        With `splits`, there are such examples if the whole text has an answer in another way than
        generation would. What the template leaves out is described in `notes`.

        Raises:
          ValueError: The template rejects the conversation, or leaves out its last answer.
        """
        messages = [each if _is_plain(each) else self._adapted(each) for each in messages]
        if any(self._quoted.search(str(each["content"])) for each in messages):
            notes.add("with a begin or end token inside a message")
        try:
            rendering = _Rendering(self, messages, variables)
        except ValueError:
            if all(isinstance(each["content"], str) for each in messages):
                raise
            messages = [{**each, "content": _as_text(each["content"])} for each in messages]
            rendering = _Rendering(self, messages, variables)
        lacking: set[str] = set()
        spans = rendering.spans(lacking)
        parts = rendering.parts(spans, notes) if splits else []
        notes.update(() if parts else lacking)
        return (rendering.text, list(spans.values())), parts

    def end_tokens(self) -> list[str]:
        """Returns the added tokens that end an answer or a tool call, without repetitions."""
        endings = [self.ending.last or self.ending.inner]
        if self.ending.last and _MARK in (text := self._probe_calls()):
            endings.append(text.rpartition(_MARK)[2].removesuffix(self.ending.trailer).rstrip())
        found = [x for each in endings for x in self._added.findall(each)[-1:] if each.endswith(x)]
        return list(dict.fromkeys(found))

    @functools.cached_property
    def ending(self) -> _AnswerEnding:
        """The text that follows an answer."""
        last = self._probe([_QUESTION, _ANSWER]).rpartition(_MARK)[2]
        inner = self._probe([_QUESTION, _ANSWER, _QUESTION]).rpartition(_MARK)[2]
        inner = inner.partition(_QUESTION["content"])[0] or last
        common = last[: shared_length(last, inner)].rstrip()

        if stop := _any_of(self._stops).search(common):
            ends = [common[: stop.end()]] * 2
        elif common == last.rstrip() != "":
            ends = [common] * 2
        else:  # The conversation ends in another way than a turn, or has no end token.
            found = [self._added.match(x, len(x) - len(x.lstrip())) for x in (last, inner)]
            ends = [common if x is None else x.string[: x.end()] for x in found]
        return _AnswerEnding(ends[0], ends[1], last[len(ends[0]) :])

    @functools.cached_property
    def end_texts(self) -> tuple[str, ...]:
        """Whatever can end an answer."""
        endings = (self.ending.last, self.ending.inner)
        last_tokens = (x for each in endings for x in self._added.findall(each)[-1:] or [each])
        return tuple(filter(None, {*last_tokens, *self.end_tokens(), *self._stops}))

    @functools.cached_property
    def ends(self) -> re.Pattern[str]:
        """Matches any of `end_texts`."""
        return _any_of(self.end_texts)

    @functools.cached_property
    def _quoted(self) -> re.Pattern[str]:
        """Matches the tokens that reveal a message to which a template was applied already."""
        return _any_of([self._special.get("bos_token"), *self.end_tokens(), *self._stops])

    @functools.cached_property
    def lacks_prompt(self) -> bool:
        """Whether answers have a heading, but the template cannot write it as a prompt."""
        question, answered = self._probe([_QUESTION]), self._probe([_QUESTION, _ANSWER])
        heading = answered.partition(_MARK)[0][shared_length(question, answered) :]
        return question == self._probe([_QUESTION], prompts=True) and bool(heading.strip())

    @functools.cached_property
    def _takes_objects(self) -> bool:
        """Whether the arguments of a tool call can be an object, or have to be JSON in a string."""
        with_object = self._probe_call({"x": "y"})
        return "{'x': 'y'}" not in with_object and bool(with_object or not self._probe_call("{}"))

    def _probe_calls(self) -> str:
        """Renders tool calls with a mark in their arguments, in a form that is accepted."""
        forms = {"x": _MARK}, _as_text({"x": _MARK})
        return next(filter(None, (self._probe_call(x, n) for n in (2, 1) for x in forms)), "")

    def _probe_call(self, arguments: Any, count: int = 1) -> str:
        function = {"name": "f", "arguments": arguments}
        calls = [{"id": "123456789", "type": "function", "function": function}] * count
        return self._probe([_QUESTION, {"role": "assistant", "content": "", "tool_calls": calls}])

    def _probe(self, messages: Messages, *, prompts: bool = False) -> str:
        """Renders a made-up conversation with whatever the template insists on, or returns ""."""
        function = {"name": "f", "description": "", "parameters": {"properties": {}}}
        lists = {"tools": [{"type": "function", "function": function}], "documents": []}
        for variables in ({}, lists):
            for start in ([], [{"role": "system", "content": "Answer."}]):
                with contextlib.suppress(ValueError):
                    return self.render([*start, *messages], variables, prompts=prompts)
        return ""

    def _adapted(self, message: Message) -> Message:
        """Returns a message with its reasoning and tool calls as this template reads them."""
        message = dict(message)
        if found := [message[name] for name in _REASONING if name in message]:
            message = {"thinking": found[0]} | message | {"reasoning_content": found[0]}
        if "tool_calls" in message:
            message["tool_calls"] = list(map(self._adapted_call, message["tool_calls"]))
        return message

    def _adapted_call(self, call: Any) -> Any:
        if not isinstance(call, dict):
            return call
        if "function" not in call and re.search(r"""\.function\b|\[['"]function""", self.source):
            function = {name: x for name, x in call.items() if name not in ("id", "type")}
            call = {"type": "function"} | call | {"function": function}
        function = call.get("function", call)
        if self._takes_objects or not isinstance(function, dict) or "arguments" not in function:
            return call
        function = function | {"arguments": _as_text(function["arguments"])}
        return call | {"function": function} if "function" in call else function


class _Rendering:
    """The text of one conversation, or with `prompts` its generation prompt, and what is where."""

    def __init__(
        self,
        template: ChatTemplate,
        messages: Messages,
        variables: Mapping[str, Any],
        *,
        prompts: bool = False,
    ):
        self._template, self._messages, self._variables = template, messages, variables
        self._render = functools.partial(template.render, prompts=prompts)
        self._prompts: dict[int, str | None] = {}
        self.text = self._render(messages, variables)

    def spans(self, notes: set[str]) -> dict[int, Span]:
        """Returns the learned answers by their index, and adds what the text lacks to `notes`."""
        spans, end = {}, 0
        for i, message in enumerate(self._messages):
            if _is_learned(message):
                start = max(self._start(i)[0], end)
                end = self._end(i, start)
                if self._has_answer(i, self.text[start:end], notes):
                    spans[i] = start, end
        self._check_context(notes)
        return spans

    def parts(self, spans: Mapping[int, Span], notes: set[str]) -> list[Example]:
        """Returns examples in which each answer follows its own prompt, unless this text is one.

        An answer joins the text of a later one where it can. `spans` is the result of `spans`.
        """
        examples: list[Example] = [(self.text, [])]
        learned = [i for i, each in enumerate(self._messages) if _is_learned(each)]
        lacking: set[str] = set()
        for i in reversed(learned):
            if (turn := self._turn(i, spans, lacking)) is None:
                continue
            prompt, answer = turn
            if self._prompt_for(i) not in (prompt, None):
                notes.add("with an answer that the chat template does not write after its prompt")
            if i in spans and self._has_turn(spans[i], prompt, answer):
                examples[0][1].insert(0, spans[i])
                continue
            if not (later := [x for x in examples[1:] if x[0].startswith(prompt + answer)]):
                examples += (later := [(prompt + answer, [])])
            later[0][1].insert(0, (len(prompt), len(prompt + answer)))
        if len(examples) == 1:
            return []
        notes |= lacking
        with contextlib.suppress(ValueError):
            asked = self._messages[: learned[-1]]
            _Rendering(self._template, asked, self._variables, prompts=True)._check_context(notes)
        return [each for each in examples if each[1]]

    def _turn(self, i: int, spans: Mapping[int, Span], notes: set[str]) -> tuple[str, str] | None:
        """Returns the prompt of answer `i`, and that answer as the template writes the last one."""
        try:
            own = self._until(i)
            start, rest = own._start(i)
            answer = own.text[start : own._end(i, start)]
            if not own._has_answer(i, answer, notes):
                return None
        except ValueError:  # The template rejects a conversation that ends here.
            return (self.text[: spans[i][0]], self.text[slice(*spans[i])]) if i in spans else None
        message, prompt = self._messages[i], self._prompt_for(i)
        # The prompt may end in text that the template never writes before an answer. That text
        # must neither open a block of reasoning, nor stand in for one that the answer has.
        is_bare = answer.lstrip().startswith(message["content"].strip())
        is_bare &= "</think>" not in answer and not any(map(message.get, _REASONING))
        is_open = rest.rfind("<think>") > rest.rfind("</think>")
        if prompt is None or (rest and (is_open or not is_bare)):
            return own.text[:start], answer
        return prompt, answer

    def _until(self, i: int) -> "_Rendering":
        """Returns the rendering of the conversation up to and including message `i`."""
        if i == len(self._messages) - 1:
            return self
        shorter = _Rendering(self._template, self._messages[: i + 1], self._variables)
        shorter._prompts = self._prompts
        return shorter

    def _has_turn(self, span: Span, prompt: str, answer: str) -> bool:
        """Returns whether `span` is this answer after this prompt, but for its end token."""
        found, ending = self.text[slice(*span)], self._template.ending
        is_same = found.removesuffix(ending.inner) == answer.removesuffix(ending.last)
        return self.text[: span[0]] == prompt and (is_same or found == answer)

    def _has_answer(self, i: int, text: str, notes: set[str]) -> bool:
        """Returns whether `text` has something to learn of answer `i`, and notes what it lacks."""
        message, lost = self._messages[i], list(self._lost(i, text))
        if "answer" in lost and i == len(self._messages) - 1 and _is_plain(message):
            raise ValueError(f"the chat template leaves out message {i + 1}; remove it")
        notes.update(map(_left_out, lost))
        has_text = bool(message["content"].strip()) and "answer" not in lost
        has_calls = len(message.get("tool_calls", [])) > lost.count("tool calls")
        if not (has_text or has_calls):
            if lost:  # Silence is learned only if the data says so.
                return False
            notes.add("with an empty answer")
        if not text.endswith(self._template.end_texts):
            notes.add("with an answer that the chat template gives no end token")
        return True

    def _check_context(self, notes: set[str]) -> None:
        """Notes what the text lacks of the variables, and of the messages that are not learned."""
        for i, message in enumerate(self._messages):
            if not _is_learned(message):
                notes.update(map(_left_out, self._lost(i, self.text)))
        for name, value in self._variables.items():
            if value is not None and value != [] and not self._uses(name):
                notes.add(_left_out(f'"{name}"'))

    def _uses(self, variable: str) -> bool:
        if variable not in ("tools", "documents"):  # An option may have its default value.
            return variable in self._template.source
        with contextlib.suppress(ValueError):
            return self._render(self._messages, {**self._variables, variable: None}) != self.text
        return True

    def _start(self, i: int) -> tuple[int, str]:
        """Returns where answer `i` leaves its generation prompt, and the rest of that prompt."""
        prompt = self._prompt_for(i)
        if prompt is not None and self.text.startswith(prompt):
            return len(prompt), ""
        if prompt is None:
            return self._differs(i, _ANSWER), ""
        here = there = 0
        for j in reversed(range(i)):  # Both texts are compared from a message that they have.
            marked = self._prompt(self._replaced(j, self._marked(j))[:i])
            if marked not in (None, prompt) and (position := self._position(j)) < len(self.text):
                here, there = position, shared_length(prompt, marked or "")
                break
        shared = shared_length(self.text[here:], prompt[there:])
        # An answer can begin like the rest of the prompt, as "<tool_call>" begins like "<think>".
        if tag := re.search(r"<[^\s<>]*\Z", self.text[here : here + shared]):
            shared = tag.start()
        return here + shared, prompt[there + shared :]

    def _prompt_for(self, i: int) -> str | None:
        if i not in self._prompts:
            self._prompts[i] = self._prompt(self._messages[:i])
        return self._prompts[i]

    def _prompt(self, messages: Messages) -> str | None:
        """Returns the prompt for an answer to `messages`, or None if the template rejects them."""
        render = self._template.render
        with contextlib.suppress(ValueError):
            if not self._template.lacks_prompt:
                return render(messages, self._variables, prompts=True)
            return render([*messages, _ANSWER], self._variables).partition(_MARK)[0]
        return None

    def _end(self, i: int, start: int) -> int:
        """Returns the position after the end token of answer `i`."""
        template, text, message = self._template, self.text, self._messages[i]
        content, ending = message["content"].strip(), template.ending
        found = template.ends.search(text, start)
        if found and _is_plain(message) and text[start : found.start()].strip() == content:
            return found.end()
        is_last, alone = i == len(self._messages) - 1, content
        with contextlib.suppress(ValueError):
            alone = text if is_last else template.render(self._messages[: i + 1], self._variables)
        alone = alone.removesuffix(ending.trailer).rstrip()
        if is_last or (ending.last and len(alone) > start and text.startswith(alone)):
            return max(start, len(alone))
        following = (self._position(j) for j in range(i + 1, len(self._messages)))
        limit = next((x for x in following if start < x < len(text)), None)
        limit = len(text.removesuffix(ending.trailer)) if limit is None else limit
        if ends := list(template.ends.finditer(text, start, limit)):
            return ends[-1].end()
        # Without an end token, the answer ends as it would if it were the last.
        tails = (alone[-n:] for n in range(min(len(alone), limit - start), 0, -1))
        return next((k + len(x) for x in tails if (k := text.find(x, start, limit)) >= 0), start)

    def _lost(self, i: int, text: str) -> Iterator[str]:
        """Yields the parts of message `i` that the template leaves out. `text` should have them."""
        message = self._messages[i]
        content, role = message["content"], message["role"]
        if role == "assistant" and "</think>" in content:
            thought, _, content = content.rpartition("</think>")
            if thought.replace("<think>", "").strip() not in text:
                yield "reasoning"
        is_there = isinstance(content, str) and content.strip() in text
        if not is_there or (role not in ("user", "assistant") and content and len(content) < 20):
            marked = {**message, "content": f"{message['content']}{_MARK}"}
            if not self._shows(i, marked):
                yield "answer" if role == "assistant" else f"{role} message"
        if _is_plain(message):
            return
        reasoning = {name: _MARK for name in _REASONING if message.get(name)}
        if reasoning and not self._shows(i, {**message, **reasoning}):
            yield "reasoning"
        calls = message.get("tool_calls", [])
        for k, call in enumerate(calls):
            others = [*calls[:k], _renamed(call), *calls[k + 1 :]]
            if not self._shows(i, {**message, "tool_calls": others}):
                yield "tool calls"
        for name in message.keys() - _KNOWN:
            is_link, value = name == "name" and role == "tool", message[name]
            if is_link or value in ("", [], {}):
                continue
            if not self._shows(i, {key: x for key, x in message.items() if key != name}):
                yield f'message field "{name}"'

    def _position(self, i: int) -> int:
        """Returns a position inside message `i`, or the text's length if it is left out."""
        return self._differs(i, self._marked(i))

    def _marked(self, i: int) -> Message:
        """Returns message `i` with a mark before any end token that it may quote."""
        message = dict(self._messages[i])
        if not isinstance(content := message["content"], str):
            return message | {"content": _MARK}
        if message.get("tool_calls"):
            message["tool_calls"] = list(map(_renamed, message["tool_calls"]))
        message |= {name: _MARK for name in _REASONING if message.get(name)}
        if content or _is_plain(message) or message["role"] != "assistant":
            # Templates look at how a message begins and ends, and remove what precedes </think>.
            kept = content.rfind("</think>") + len("</think>") if "</think>" in content else 0
            middle = kept + len(self._template.ends.split(content[kept:])[0]) // 2
            message["content"] = content[:middle] + _MARK + content[middle:]
        return message

    def _shows(self, i: int, message: Message) -> bool:
        """Returns whether it matters to the template if `message` replaces message `i`."""
        with contextlib.suppress(ValueError):
            return self._render(self._replaced(i, message), self._variables) != self.text
        return True

    def _differs(self, i: int, message: Message) -> int:
        """Returns where the text would first differ if `message` replaced message `i`."""
        with contextlib.suppress(ValueError):
            other = self._render(self._replaced(i, message), self._variables)
            return shared_length(self.text, other)
        return len(self.text)

    def _replaced(self, i: int, message: Message) -> Messages:
        return [*self._messages[:i], message, *self._messages[i + 1 :]]


def _left_out(what: str) -> str:
    return f"whose {what} the chat template leaves out"


def _is_learned(message: Message) -> bool:
    return message["role"] == "assistant" and message.get("weight") != 0


def _is_plain(message: Message) -> bool:
    return message.keys() <= _PLAIN


def _with_parts(message: Message) -> Message:
    return {**message, "content": [{"type": "text", "text": _as_text(message["content"])}]}


def _with_null(message: Message) -> Message:
    return (
        {**message, "content": message["content"] or None} if "tool_calls" in message else message
    )


def _renamed(call: Any) -> Any:
    """Returns a tool call with a mark in its name."""
    if not isinstance(call, dict):
        return _MARK
    return call | {"name": _MARK} | {k: _renamed(x) for k, x in call.items() if k == "function"}


def _as_text(x: Any) -> str:
    return x if isinstance(x, str) else json.dumps(x, ensure_ascii=False)


def _any_of(texts: Any) -> re.Pattern[str]:
    """Returns a pattern that matches the longest of some texts."""
    longest_first = sorted(filter(None, texts), key=len, reverse=True)
    return re.compile("|".join(map(re.escape, longest_first)) or "(?!)")


def shared_length(a: str, b: str) -> int:
    """Returns the length of the common prefix of two strings, by bisection.

    >>> shared_length("gossip", "gosling")
    3
    """
    low, high = 0, min(len(a), len(b))
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if a.startswith(b[low:middle], low) else (low, middle - 1)
    return low
