"""Turns the forms in which datasets hold a conversation into one: a list of messages."""

import ast
import contextlib
import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from jaxdec import errors
from jaxdec.errors import DataError

Message = dict[str, Any]

_ROLES = ("system", "developer", "user", "assistant", "tool", "ipython")
_SPEAKERS = {
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bot", "model", "ai", "function_call"), "assistant"),
    **dict.fromkeys(("function", "observation", "function_response"), "tool"),
}
_COLUMNS = ("prompt", "completion", "system", "messages", "text", "tools", "history")
# The usual names of each part, of which the first that a record has is used.
_MESSAGES = ("messages", "conversations", "conversation")
_PROMPTS = ("prompt", "instruction", "question", "query", "problem", "input", "inputs", "user")
_ANSWERS = (
    *("completion", "output", "response", "solution", "answer"),
    *("target", "targets", "assistant"),
)
_PAIRS = (("source", "target"), ("human", "assistant"), ("human", "gpt"), ("user", "bot"))
_CONTEXTS = ("input", "context")
_SYSTEMS = ("system", "system_prompt")
# If the user names one of these columns, the fields of a form that would come first are not used.
_RIVALS = {
    "prompt": ("messages", "instruction", "text"),
    "completion": ("messages", "output", "text"),
    "text": ("messages", "completion", "instruction"),
}
_LABELS = {"id", "idx", "index", "uuid", "source", "category", "metadata", "column 1"}
_SWITCHES = ("train", "training", "loss")  # If false, they leave a message out of the loss.


class Conversation(NamedTuple):
    """Messages, and the other variables of the chat template, such as "tools"."""

    messages: list[Message]
    variables: dict[str, Any]


class Text(NamedTuple):
    """Text that no chat template is applied to. The completion is learned."""

    prompt: str
    completion: str


class Forms:
    """Converts records.

    Args:
      columns: The standard name of some fields, as a dict or as in "Frage=prompt,Antwort=text".
      has_template: Whether the model has a chat template. Otherwise a prompt is plain text.

    Raises:
      DataError: `columns` is invalid.

    Examples:
      >>> Forms("Q=prompt", True).convert({"Q": "Hi", "answer": "Hello"}, set()).messages
      [{'role': 'user', 'content': 'Hi'}, {'role': 'assistant', 'content': 'Hello'}]
    """

    def __init__(self, columns: str | Mapping[str, str] | None, has_template: bool):
        self.columns, self._has_template = _columns(columns or {}), has_template

    def is_record(self, names: Collection[str]) -> bool:
        """Returns whether a record with these fields has one of the forms."""
        return _form({self._standard(name) for name in names}) is not None

    def convert(self, record: Any, notes: set[str]) -> Conversation | Text | None:
        """Returns what a record says, or None if a text model cannot learn it.

        Whatever is not used is described in `notes`, in words that can follow a count of records.

        Raises:
          ValueError: The record is invalid.
        """
        fields = self._renamed(_present(record), notes)
        given = {name for name, x in fields.items() if x != ""}
        converted: Conversation | Text
        match _form(given) or _form(fields.keys() - _MESSAGES):
            case ("text",):
                converted = Text("", _string(fields, "text"))
            case (name,):
                converted = _conversation(_messages(fields, name, notes), fields, notes)
            case (prompt, answer):
                converted = self._pair(fields, prompt, answer, notes)
            case _:
                raise ValueError(
                    f'the record has the fields {list(_present(record))}; it needs "messages", '
                    '"prompt" and "completion", or "text", so rename them or set data.columns, as '
                    "in 'Frage=prompt,Antwort=completion'"
                    if "instruction" not in fields
                    else '"output" is missing; add it, or name its field in data.columns'
                )
        for name, x in fields.items():
            if name not in _LABELS and x not in ("", [], {}):
                notes.add(f'with the unused field "{name}"')
        if isinstance(converted, Text) and converted.prompt and not converted.completion:
            notes.add("with an empty answer")
        is_media = isinstance(converted, Conversation) and any(
            message["content"] is None for message in converted.messages
        )
        return None if is_media else converted

    def _standard(self, name: str) -> str:
        name = name.strip().lower()
        return self.columns.get(name, name)

    def _renamed(self, record: dict[str, Any], notes: set[str]) -> dict[str, Any]:
        """Returns the fields under their standard names. Several prompts or texts are joined."""
        own: dict[str, Any] = {}
        for name, x in record.items():
            key = name.strip().lower()
            own[key if key == name or key not in record else name] = x
        if not self.columns:
            return own
        named: dict[str, Any] = {}
        for name, standard in self.columns.items():
            if name in own and standard in named:
                parts = _string(named, standard), _string(own, name)
                named[standard] = "\n\n".join(filter(None, parts))
            elif name in own:
                named[standard] = own.pop(name)
        rivals = {rival for name in named for rival in _RIVALS.get(name, ())}
        for name in own.keys() & (rivals | named.keys()):
            notes.add(f'with the unused field "{name}"')
            del own[name]
        return own | named

    def _pair(
        self, fields: dict[str, Any], prompt: str, answer: str, notes: set[str]
    ) -> Conversation | Text:
        messages = list(_history(fields.pop("history", None) or []))
        if isinstance(fields[prompt], list):
            messages += [each | {"weight": 0} for each in _messages(fields, prompt, notes)]
        else:
            extras = [name for name in _CONTEXTS if name in fields and prompt != "prompt"]
            parts = [_string(fields, name) for name in dict.fromkeys([prompt, *extras])]
            messages.append({"role": "user", "content": "\n\n".join(filter(None, parts))})
        if isinstance(fields[answer], list):
            messages += _messages(fields, answer, notes)
        else:
            messages.append({"role": "assistant", "content": _string(fields, answer)})
        if self._has_template or [each["role"] for each in messages] != ["user", "assistant"]:
            return _conversation(messages, fields, notes)
        system, separator = _system(fields), "" if answer == "completion" else "\n\n"
        start = (system and f"{system}\n\n") + messages[0]["content"] + separator
        return Text(start, messages[1]["content"])


def _form(names: Collection[str]) -> tuple[str, ...] | None:
    """Returns the fields that hold the messages, the prompt and its answer, or the text."""
    for form in (("messages",), ("prompt", "completion"), ("instruction", "output"), ("text",)):
        if all(name in names for name in form):
            return form
    for name in _MESSAGES:
        if name in names:
            return (name,)
    prompts, answers = ([x for x in usual if x in names] for usual in (_PROMPTS, _ANSWERS))
    if prompts and answers:
        return prompts[0], answers[0]
    return next((x for x in _PAIRS if all(name in names for name in x)), None)


def _columns(given: str | Mapping[str, str]) -> dict[str, str]:
    """Returns the standard name for each of the user's. A pair may be in either order."""
    pairs: Any = given.items() if isinstance(given, Mapping) else None
    if isinstance(given, str):
        parsed = _decoded(given)
        split = (re.split("[=:]", each, maxsplit=1) for each in given.split(","))
        pairs = parsed.items() if isinstance(parsed, dict) else split
    pairs = [[str(name).strip().lower() for name in pair] for pair in pairs]
    for pair in pairs:
        if len(pair) != 2:
            raise DataError(
                f"data.columns={given!r} has no '=' in {pair[0]!r}; write it as in "
                "'Frage=prompt,Antwort=completion'"
            )
    if all(standard in _COLUMNS for _, standard in pairs):
        return dict(pairs)
    if all(standard in _COLUMNS for standard, _ in pairs):
        return {own: standard for standard, own in pairs}
    wrong = next(standard for _, standard in pairs if standard not in _COLUMNS)
    raise DataError(
        f"data.columns={given!r} maps a column to {wrong!r}; {errors.suggestion(wrong, _COLUMNS)}"
    )


def _conversation(messages: list[Message], fields: dict[str, Any], notes: set[str]) -> Conversation:
    if not any(message["role"] == "assistant" for message in messages):
        raise ValueError('no message has the role "assistant", so nothing is learned; add one')
    if (system := _system(fields)) and messages[0]["role"] != "system":
        messages = [{"role": "system", "content": system}, *messages]
    elif system and system != messages[0]["content"]:
        notes.add('with a system message that replaces the field "system"')
    variables = {"tools": _structure(fields, "tools", list)}
    if functions := variables["tools"] is None and _structure(fields, "functions", list):
        variables["tools"] = [{"type": "function", "function": each} for each in functions]
    if documents := _structure(fields, "documents", list):
        variables["documents"] = documents
    options = _structure(fields, "chat_template_kwargs", dict) or {}
    return Conversation(messages, variables | options)


def _system(fields: dict[str, Any]) -> str:
    return next((_string(fields, name) for name in _SYSTEMS if fields.get(name)), "")


def _history(history: Any) -> Iterator[Message]:
    """Yields Alpaca's earlier turns, which are learned like the last."""
    history = _decoded(history)
    for turn in history if isinstance(history, list) else [history]:
        if isinstance(turn, dict) and (form := _form(turn)):
            turn = [turn[name] for name in form]
        if not (isinstance(turn, list) and [type(x) for x in turn] == [str, str]):
            raise ValueError(f'"history" has {turn!r:.60}; use a list of [prompt, answer] pairs')
        yield from ({"role": x, "content": turn[i]} for i, x in enumerate(("user", "assistant")))


def _messages(fields: dict[str, Any], name: str, notes: set[str]) -> list[Message]:
    given = _decoded(fields.pop(name))
    if isinstance(given, dict) and given and all(isinstance(x, list) for x in given.values()):
        given = [dict(zip(given, x, strict=True)) for x in zip(*given.values(), strict=True)]
    if not isinstance(given, list):
        raise ValueError(
            f'"{name}" is {given!r:.60}; use a list of objects with "role" and "content"'
        )
    return [_message(_present(_decoded(each)), notes) for each in given]


def _message(given: dict[str, Any], notes: set[str]) -> Message:
    """Returns a message with "role" and "content". The content is None if it is not only text."""
    if "role" not in given and "from" in given:
        given["role"] = _string(given, "from").lower()
    if "content" not in given and (name := "value" if "value" in given else "text") in given:
        given["content"] = given.pop(name)
    speaker = _string(given, "role")
    role = _SPEAKERS.get(speaker, speaker)
    if role not in _ROLES:
        if (hint := errors.suggestion(role.lower(), _ROLES)).startswith("did you mean"):
            raise ValueError(f"the role {role!r} is unknown; {hint}")
        notes.add(f'with the unusual role "{role}"')
    if role == "user" and given.get("content") == "":
        notes.add("with an empty question")
    if speaker == "function_call":
        given["function_call"] = given.pop("content", None)
    if calls := _decoded(given.pop("function_call", None)):
        calls = calls if isinstance(calls, list) else [calls]
        given["tool_calls"] = [{"type": "function", "function": each} for each in calls]
    if "tool_calls" in given and (calls := _structure(dict(given), "tool_calls", list)):
        given = {"content": ""} | given | {"tool_calls": list(map(_call, calls))}
    else:
        given.pop("tool_calls", None)
    if "refusal" in given and not given.get("content"):
        given["content"] = given.pop("refusal")
    content = given.get("content")
    if isinstance(content, list) and all(isinstance(x, dict) and "type" in x for x in content):
        is_result = role == "tool" and not all(x["type"] == "text" for x in content)
        given |= {} if is_result else _joined(content, notes)
    elif not isinstance(content, str) and (content is None or role not in ("tool", "ipython")):
        _string(given)  # A tool's result can be any JSON value.
    if not all([given.pop(name) for name in _SWITCHES if name in given]):  # noqa: C419
        given["weight"] = 0
    if given.get("weight", 0) not in ((0, 1) if role == "assistant" else (0,)):
        notes.add('with an unused "weight", which must be 0 or 1 and on an answer')
    return {"role": role, "content": given["content"]} | given | {"role": role}


def _joined(parts: list[dict[str, Any]], notes: set[str]) -> Message:
    """Returns the fields of a message whose content is a list of parts."""
    joined: Message = {"content": ""}
    for part in parts:
        kind = str(part["type"])
        text = next((part[x] for x in ("text", kind, "content") if x in part), None)
        if kind in ("text", "input_text", "output_text", "refusal") and isinstance(text, str):
            joined["content"] += text
        elif kind in ("thinking", "reasoning") and isinstance(text, str):
            joined["reasoning_content"] = joined.get("reasoning_content", "") + text
        else:
            notes.add(f'left out for a content part of the type "{kind}"')
            return {"content": None}
    return joined


def _call(call: Any) -> Any:
    """Returns a tool call with its arguments as an object, and not as JSON in a string."""
    if not isinstance(call, dict):
        return call
    call = _present(call)
    if "function" in call:
        return call | {"function": _call(call["function"])}
    arguments = call.get("arguments", "")
    if isinstance(arguments, str):
        with contextlib.suppress(ValueError):
            return call | {"arguments": json.loads(arguments or "{}")}
    return call


def _structure(fields: dict[str, Any], name: str, kind: type) -> Any:
    """Removes and returns an optional list or object, which a table may hold as text."""
    if (found := _decoded(fields.pop(name, None))) in (None, ""):
        return None
    if not isinstance(found, kind):
        raise ValueError(f'"{name}" is {found!r:.60}; make it a JSON {kind.__name__}')
    return list(map(_decoded, found)) if isinstance(found, list) else found


def _decoded(x: Any) -> Any:
    """Parses a string that holds a list or an object, as JSON or as pandas writes it to a cell."""
    if isinstance(x, str) and x.lstrip().startswith(("[", "{")):
        for parse in (json.loads, ast.literal_eval):
            with contextlib.suppress(ValueError, TypeError, SyntaxError, RecursionError):
                return parse(x)
    return x


def _present(record: Any) -> dict[str, Any]:
    """Returns an object without its null fields, which tables have for the fields a row lacks."""
    if not isinstance(record, dict):
        raise ValueError(f'{record!r:.60} is not an object; write one such as {{"text": "..."}}')
    return {name: value for name, value in record.items() if value is not None}


def _string(fields: dict[str, Any], name: str = "content") -> str:
    """Removes and returns a field that must be a string."""
    if not isinstance(fields.get(name), str):
        found = f"{fields[name]!r:.60}" if name in fields else "missing"
        raise ValueError(f'"{name}" is {found}; make it a string')
    return fields.pop(name)
