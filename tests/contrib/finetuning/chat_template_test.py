"""The loss covers what the model must generate, for the features that published templates have."""

import json

import pytest
import tokenizers

from jaxdec import data
from jaxdec.contrib.finetuning.chats.chat_template import ChatTemplate
from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer
from jaxdec.data import huggingface
from tests.support import tiny_llama
from tests.support.chat_rows import chat_tokens, examples, load, only, plain_tokens
from tests.support.chat_templates import (
    CALLED,
    CASES,
    MOVES_SYSTEM,
    REASONED,
    THINKS,
    TOOLS,
    TWO,
    answer,
    result,
    template,
    user,
)
from tests.support.tiny_llama import END, START, chat


def opened(source):
    return ChatTemplate(source, {}, [START, END, "<eom>", "<last>", "<eos>"], ["<eos>"])


def learned(source, messages, **variables):
    (text, spans), _ = opened(source).apply(messages, variables, notes := set(), splits=False)
    return [text[start:end] for start, end in spans], notes


@pytest.mark.parametrize("name", CASES)
def test_an_answer_is_learned_from_its_prompt_to_its_end_token(name):
    source, messages, expected = CASES[name]
    assert learned(source, messages)[0] == expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("own end of calls", [END, "<eom>"]),
        ("own last end", ["<last>"]),
        ("always a prompt", [END]),
        ("end of text", [END]),
    ],
)
def test_the_end_tokens_are_found(name, expected):
    assert opened(CASES[name][0]).end_tokens() == expected


@pytest.mark.parametrize(
    ("source", "messages", "variables", "lost"),
    [
        (template(), CALLED, {}, "tool calls"),
        (TOOLS.replace("m.tool_calls", "(m.tool_calls or [])[:0]"), CALLED, {}, "tool calls"),
        (TOOLS, CALLED, {"tools": [{"name": "f"}]}, '"tools"'),
        (
            TOOLS.replace("in messages", "in messages if m.role != 'tool'"),
            CALLED,
            {},
            "tool message",
        ),
        (template(THINKS), REASONED, {}, "reasoning"),
        (template(THINKS), [user("q"), answer("<think>z</think>a")], {}, "reasoning"),
        (template(), TWO, {"enable_thinking": False}, '"enable_thinking"'),
        (template(), [user("q"), answer("a", name="Al")], {}, 'message field "name"'),
    ],
)
def test_what_a_template_leaves_out_is_noted(source, messages, variables, lost):
    spans, notes = learned(source, messages, **variables)
    assert notes == {f"whose {lost} the chat template leaves out"}
    assert END not in spans  # That would teach an empty answer.


SYSTEM_LAST = MOVES_SYSTEM.replace("loop.revindex <= 2", "loop.last")
SYSTEM = {"role": "system", "content": "s"}
ASKED = f"{START}user\nq{END}{START}assistant\n"
AGAIN = f"{END}{START}user\nr{END}{START}assistant\n"
SPLIT = {
    "system message": (SYSTEM_LAST, [SYSTEM, *TWO], ["[q] a<eos>[sr]⟦ b<eos>⟧", "[sq]⟦ a<eos>⟧"]),
    "one answer": (SYSTEM_LAST, [SYSTEM, *TWO[:3]], ["[sq]⟦ a<eos>⟧"]),
    "reasoning": (
        template(THINKS),
        REASONED,
        [f"{ASKED}<tag>{AGAIN}⟦<think>y</think>b{END}⟧", f"{ASKED}⟦<think>x</think><tag>{END}⟧"],
    ),
    "only in the prompt": (
        template(prompt="[final]"),
        TWO,
        [f"{ASKED}a{AGAIN}[final]⟦b{END}⟧", f"{ASKED}[final]⟦a{END}⟧"],
    ),
    "shared prompt": (
        template("{{ '!' if loop.first and messages[-1].content not in 'qatb' }}{{ m.content }}"),
        [user("q"), answer("a"), result("t"), answer("b"), user("r"), answer("c", weight=0)],
        [f"{ASKED}⟦a{END}⟧{START}tool\nt{END}{START}assistant\n⟦b{END}⟧"],
    ),
    **{name: (*CASES[name][:2], []) for name in ("own last end", "end of text", "strict tools")},
}


@pytest.mark.parametrize("name", SPLIT)
def test_an_answer_that_generation_would_show_differently_is_an_example_of_its_own(name):
    source, messages, expected = SPLIT[name]
    _, parts = opened(source).apply(messages, {}, notes := set(), splits=True)
    found = []
    for text, spans in parts:
        for start, end in reversed(spans):
            text = f"{text[:start]}⟦{text[start:end]}⟧{text[end:]}"
        found.append(text)
    assert (found, notes) == (expected, set())


def test_an_answer_is_not_put_into_a_block_of_reasoning_that_nothing_closes():
    _, parts = opened(template(prompt="<think>")).apply(TWO, {}, notes := set(), splits=True)
    assert parts == []
    assert notes == {"with an answer that the chat template does not write after its prompt"}


def test_conversations_are_split_after_the_test_set_is_chosen(tmp_path):
    records = [chat(f"q{i}", f"a{i}", "r", f"b{i}") for i in range(10, 50)]
    path = tiny_llama.write_records(tmp_path / "a.jsonl", records)
    model = tiny_llama.write(tmp_path / "model", template=template(prompt="!"))
    split, whole = load(path, model), load(path, model, whole_conversations=True)
    held = {text.removesuffix(END)[-2:] for _, text in examples(whole.test)}
    assert {text for _, text in examples(split.test)} == {x + i + END for x in "ab" for i in held}
    assert (len(examples(split.train)), len(examples(whole.train))) == (76, 38)
    assert split.train.report.startswith("38 training and 2 test records")
    assert "40 with answers as examples of their own" in split.train.report
    assert "makes 3,000 tokens of 1,920 (+56%)" in split.train.report


def test_a_token_does_not_join_a_prompt_and_its_answer(tmp_path):
    folder, core = tiny_llama.write(tmp_path, template=template()), tiny_llama.tokenizer()
    content = json.loads(core.to_str())
    content["model"]["vocab"]["ĊĊ"] = content["model"]["vocab"].pop("~")
    content["model"]["merges"] = [["Ċ", "Ċ"]]
    (tmp_path / "tokenizer.json").write_text(json.dumps(content))
    path = tiny_llama.write_records(tmp_path / "a.jsonl", [chat("q", "\n", "r", "b")])
    found = examples(load(path, folder, test_files=path).train)
    joined = f"{ASKED[:-1]}~{AGAIN}b"  # The tiny tokenizer shows the new token as the old one.
    assert found == [(joined, f"b{END}"), (f"{ASKED}\n", f"\n{END}")]


def test_an_answer_without_an_end_token_is_noted():
    spans, notes = learned(template(end="\n"), TWO)
    assert spans == [f"a\n{START}", "b"]  # The next turn's first token ends the first answer.
    assert notes == {"with an answer that the chat template gives no end token"}


def test_data_of_which_the_template_leaves_nothing_is_refused(tmp_path):
    with pytest.raises(data.DataError, match=r"1 whose tool calls .* use a model whose"):
        only({"messages": CALLED[:2]}, tmp_path, template())


def test_variables_come_from_the_record_and_then_from_the_config(tmp_path):
    source = template(THINKS, prompt="{{ '<think></think>' if quick }}")
    fields = {"template": source, "chat_template_kwargs": '{"quick": true}'}
    assert only(chat("q", "a"), tmp_path, **fields)[0][1] == f"a{END}"
    record = chat("q", "a") | {"chat_template_kwargs": {"quick": False}}
    assert only(record, tmp_path, **fields)[0][1] == f"<think></think>a{END}"


@pytest.mark.parametrize("in_files", [False, True])
def test_named_templates(in_files, tmp_path):
    sources = {name: template(before=name) for name in ("default", "tool_use", "rag")}
    listed = [{"name": name, "template": source} for name, source in sources.items()]
    folder = tiny_llama.write(tmp_path, template="outdated" if in_files else listed)
    if in_files:
        (tmp_path / "chat_template.jinja").write_text(sources.pop("default"))
        (tmp_path / huggingface.TEMPLATES).mkdir()
        for name, source in sources.items():
            (tmp_path / huggingface.TEMPLATES / f"{name}.jinja").write_text(source)
    render = ChatTokenizer(huggingface.resolve(folder)).render_chat
    choices = {"default": {}, "tool_use": {"tools": []}, "rag": {"chat_template": "rag"}}
    for name, variables in choices.items():
        assert render(TWO, variables, set()).text.startswith(name + START)


@pytest.mark.parametrize(("has_decoder", "end"), [(False, "<new>"), (True, END)])
def test_side_files_count_only_beside_a_config_of_the_older_kind(has_decoder, end, tmp_path):
    folder, path = tiny_llama.write(tmp_path), tmp_path / "tokenizer_config.json"
    if has_decoder:
        path.write_text(json.dumps(json.loads(path.read_text()) | {"added_tokens_decoder": {}}))
    (tmp_path / "special_tokens_map.json").write_text('{"eos_token": {"content": "<new>"}}')
    (tmp_path / "added_tokens.json").write_text('{"<new>": 259, "<word>": 258}')
    tokenizer = ChatTokenizer(huggingface.resolve(folder))
    ids = plain_tokens(tokenizer, "<word>").ids
    assert (tokenizer.decode(ids), ids[0] == 258) == (f"<word>{end}", not has_decoder)


def test_sizes_and_offsets_give_the_same_mask(tmp_path):
    """A normalizer that changes the text's length forces the slower way, by offsets."""
    folder, core = tiny_llama.write(tmp_path), tiny_llama.tokenizer()
    core.normalizer = tokenizers.normalizers.NFC()
    core.save(str(tmp_path / "tokenizer.json"))
    tokenizer = ChatTokenizer(huggingface.resolve(folder))
    for letter in ("é", "e\u0301"):
        ids, is_learned = chat_tokens(tokenizer, [user(letter * 3), answer(f"🍎{letter}a")] * 2)
        assert tokenizer.decode(ids[is_learned]) == f"🍎éa{END}" * 2


@pytest.mark.parametrize("text", ["a", f"{START}a", f"{START}a{END}"])
def test_the_begin_and_end_tokens_appear_once(text, tmp_path):
    folder, core = tiny_llama.write(tmp_path), tiny_llama.tokenizer()
    core.post_processor = tokenizers.processors.TemplateProcessing(
        single=f"{START} $A", special_tokens=[(START, core.token_to_id(START))]
    )
    core.save(str(tmp_path / "tokenizer.json"))
    tokenizer = ChatTokenizer(huggingface.resolve(folder))
    ids, is_learned = plain_tokens(tokenizer, text)
    assert (tokenizer.decode(ids), is_learned[1:].all()) == (f"{START}a{END}", True)


@pytest.mark.parametrize("start", ["", START])
def test_every_row_of_a_text_has_the_begin_token(start, tmp_path):
    folder, core = tiny_llama.write(tmp_path), tiny_llama.tokenizer()
    core.post_processor = tokenizers.processors.TemplateProcessing(
        single=f"{START} $A", special_tokens=[(START, core.token_to_id(START))]
    )
    core.save(str(tmp_path / "tokenizer.json"))
    path = tiny_llama.write_records(tmp_path / "a.jsonl", [{"text": f"{start}abcdefgh"}])
    found = examples(load(path, folder, test_files=path, context=4).train)
    assert found == [(f"{START}abc", "abcd"), (f"{START}def", "efg"), (f"{START}gh", f"h{END}")]
