"""A conversation gives the same tokens in every form, and what is not used is reported."""

import csv
import json
import pathlib
import tempfile

import hypothesis
import pyarrow.parquet
import pytest
from hypothesis import strategies as st

from jaxdec import data
from tests.support import tiny_llama
from tests.support.chat_rows import examples, load, only, rows
from tests.support.chat_templates import TOOLS, answer, call, result, user
from tests.support.tiny_llama import END, START, chat

LETTERS = st.sampled_from([*"ab1 ,;|\t\n\"'\\{[é🍎\u2028", "null", "assistant"])
TEXTS = st.lists(LETTERS, min_size=1, max_size=6).map("".join).filter(str.strip)
ARGUMENTS = st.dictionaries(st.sampled_from("xy"), TEXTS, min_size=1, max_size=1)
TURNS = st.lists(st.tuples(TEXTS, st.none() | ARGUMENTS, TEXTS), min_size=1, max_size=3)


def forms(system, turns):
    """Yields the records that hold a conversation, each with its value of `columns`.

    A turn is a question, the arguments of a tool call or None, and the answer.
    """
    plain, openai, shared = [], [], []
    for question, arguments, reply in turns:
        plain.append(user(question))
        openai.append(user([{"type": "text", "text": x} for x in (question[:1], question[1:])]))
        shared.append(("human", question))
        if arguments:
            plain += [answer("", tool_calls=[call(arguments)]), result("ok")]
            openai.append(answer(None, tool_calls=[call(json.dumps(arguments))]))
            openai.append(result([{"type": "text", "text": "ok"}]))
            shared += [("function_call", json.dumps(call(arguments)["function"]))]
            shared += [("observation", "ok")]
        plain.append(answer(reply))
        openai.append(answer([{"type": "text", "text": reply}]))
        shared.append(("gpt", reply))
    beside = {"system": system} if system else {}
    yield {"messages": [{"role": "system", "content": system}] * bool(system) + plain}, None
    yield beside | {"messages": openai}, None
    yield beside | {"conversations": [{"from": who, "value": x} for who, x in shared]}, None
    yield beside | {"Chat": plain}, {"Chat": "messages"}
    if any(arguments for _, arguments, _ in turns):
        return
    *earlier, (question, reply) = ([x, y] for x, _, y in turns)
    beside |= {"history": earlier} if earlier else {}
    for names in (
        "prompt completion",
        "instruction output",
        "instruction response",
        "Query Answer",
    ):
        yield beside | dict(zip(names.split(), (question, reply), strict=True)), None
    yield beside | {"Frage": question, "Antwort": reply}, "Frage=prompt, Antwort=completion"


def save(path, record):
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist([record]), path)
    elif path.suffix in (".csv", ".tsv"):
        cells = [x if isinstance(x, str) else json.dumps(x) for x in record.values()]
        with open(path, "w", newline="", encoding="utf-8-sig") as file:
            csv.writer(file, "excel" if path.suffix == ".csv" else "excel-tab").writerows(
                [list(record), cells]
            )
    else:
        path.write_text(
            json.dumps([record], indent=1) if path.suffix == ".json" else json.dumps(record)
        )


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_llama.write(tmp_path_factory.mktemp("model"), template=TOOLS)


@pytest.mark.slow
@hypothesis.settings(max_examples=20, deadline=None, derandomize=True, database=None)
@hypothesis.given(st.none() | TEXTS, TURNS)
def test_every_form_in_every_file_type_gives_the_same_tokens_and_mask(model, system, turns):
    text, learned = f"{START}system\n{system}{END}" if system else "", ""
    for question, arguments, reply in turns:
        text += f"{START}user\n{question}{END}"
        if arguments:
            learned += (called := f"CALL f {json.dumps(arguments, ensure_ascii=False)}{END}")
            text += f"{START}assistant\n{called}{START}tool\nok{END}"
        text, learned = f"{text}{START}assistant\n{reply}{END}", learned + reply + END
    with tempfile.TemporaryDirectory() as folder:
        for record, columns in forms(system, turns):
            for suffix in ("jsonl", "json", "parquet", "csv", "tsv"):
                save(path := pathlib.Path(folder, f"a.{suffix}"), record)
                found = load(path, model, test_files=path, columns=columns, context=1024).train
                assert examples(found) == [(text.removesuffix(END), learned)], (suffix, record)
                assert ";" not in found.report


@pytest.mark.parametrize(
    ("record", "columns"),
    [
        ({"instruction": "a", "context": "b", "response": "c", "category": "qa"}, None),
        ({"x": "a", "y": "b", "z": "c", "text": "d"}, "x=prompt,y=prompt,z=completion"),
        ({"x": "a\n\nb", "instruction": "d", "output": "c"}, {"prompt": "x"}),
        ({"source": "a\n\nb", "target": "c"}, None),
        ({"messages": str(chat("a\n\nb", "c")["messages"])}, None),
        ({"conversations": {"from": ["human", "gpt"], "value": ["a\n\nb", "c"]}}, None),
        ({"prompt": [user("a\n\nb")], "completion": "c"}, None),
    ],
)
def test_further_forms(record, columns, tmp_path):
    assert only(record, tmp_path, columns=columns) == only(chat("a\n\nb", "c"), tmp_path)


@pytest.mark.parametrize("switch", [{"weight": 0}, {"train": False}, {"loss": False}])
def test_an_answer_can_be_left_out_of_the_loss(switch, tmp_path):
    record = {"messages": [user("a"), answer("b", **switch), user("c"), answer("d")]}
    assert only(record, tmp_path)[0][1] == f"d{END}"


@pytest.mark.parametrize(
    ("record", "remark"),
    [
        (chat("a", "b") | {"weight": 0.5}, 'with the unused field "weight"'),
        ({"prompt": "a", "input": "b", "completion": "c"}, 'with the unused field "input"'),
        ({"messages": [user("a"), answer("b", weight=2)]}, 'with an unused "weight"'),
        ({"messages": [user([{"type": "image_url"}]), answer("b")]}, "left out for a content part"),
        ({"messages": [{"role": "critic", "content": "a"}, answer("b")]}, "with the unusual role"),
        (chat("a", ""), "with an empty answer"),
        (chat("", "a"), "with an empty question"),
        (chat(f"{START}a", "b"), "with a begin or end token inside"),
        (
            {"system": "a", "messages": [{"role": "system", "content": "b"}, answer("c")]},
            "with a system message that replaces",
        ),
    ],
)
def test_what_is_not_used_is_counted(record, remark, tmp_path):
    report = rows([chat("x", "y"), record, record], tmp_path).report
    assert f"; 2 {remark}" in report
    assert report.endswith("one.jsonl, line 2)")


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"columns": "a=promt"}, "did you mean prompt"),
        ({"columns": "a"}, "has no '='"),
        ({"chat_template_kwargs": "a=1"}, "is not a JSON object"),
    ],
)
def test_a_bad_option_is_one_error(fields, message, tmp_path):
    with pytest.raises(data.DataError, match=message):
        only(chat("a", "b"), tmp_path, **fields)
