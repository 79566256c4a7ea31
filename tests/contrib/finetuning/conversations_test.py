"""Records become packed rows, with labels on the assistant's tokens only."""

import gzip
import json
import pydoc_data.topics
import re

import numpy as np
import pyarrow.parquet
import pytest
import tokenizers

from jaxdec import data
from jaxdec.contrib.finetuning.chats import tokenized
from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer, Rendered
from jaxdec.data import huggingface
from tests.support import tiny_llama
from tests.support.chat_rows import examples, load, only
from tests.support.tiny_llama import END, START, chat, write_records

RECORDS = [chat(f"Frage {i} für\u2028dich", "ok " * i) for i in range(30)]
LINES = [json.dumps(each, ensure_ascii=False) for each in RECORDS]


@pytest.mark.parametrize(
    "record",
    [
        chat("Add.\n\n1 2", "3"),
        {"prompt": "Add.\n\n1 2", "completion": "3"},
        {"instruction": "Add.", "input": "1 2", "output": "3", "text": "a rendered copy"},
        {"instruction": "Add.\n\n1 2", "input": "", "output": "3", "messages": None},
    ],
)
def test_all_kinds_of_records_are_a_conversation(record, tmp_path):
    text = f"{START}user\nAdd.\n\n1 2{END}\n{START}assistant\n3{END}"
    assert only(record, tmp_path) == [(text, f"3{END}")]


@pytest.mark.parametrize("kind", ["bytes", "metaspace", "prefix"])
def test_a_long_text_has_the_tokens_of_its_whole(kind, tmp_path):
    text = "".join(pydoc_data.topics.topics.values())[:70_000] + "很久以前。\n" * 6_000
    if kind == "bytes":
        made = tokenizers.ByteLevelBPETokenizer()
    else:
        made = tokenizers.SentencePieceBPETokenizer()
    made.train_from_iterator([text[-20:], text[:20_000]], 500, special_tokens=["<unk>", END])
    if kind == "prefix":  # No cut is possible, because each piece would get a space.
        made.normalizer = tokenizers.normalizers.Prepend("▁")
    model = tiny_llama.write(tmp_path)
    made.save(str(tmp_path / "tokenizer.json"))
    whole, start = made.encode(text), text.index(" the ", 40_000)
    example = Rendered(text, [(start, len(text))], is_plain=False)
    ((ids, learned),) = ChatTokenizer(huggingface.resolve(model)).encode([example])
    assert ids.tolist() == whole.ids
    assert learned.tolist() == [end > start for _, end in whole.offsets]


def test_without_a_template_a_prompt_is_continued(tmp_path):
    assert only({"prompt": "1+2=", "completion": "3"}, tmp_path, None) == [("1+2=3", f"3{END}")]
    with pytest.raises(data.DataError, match=r"line 1: .* has no chat template"):
        only(chat("a", "b"), tmp_path, None)


def test_a_long_text_is_cut_without_losing_a_label(tmp_path):
    found = only({"text": "abcdefghij"}, tmp_path, context=4)
    assert found == [("abcd", "bcde"), ("efgh", "fghi"), ("ij", f"j{END}")]


TURNS = "{% for m in messages %}<{{ m.role }}>BODY{{ eos_token }}\n{% endfor %}"


@pytest.mark.parametrize(
    ("body", "learned"),
    [
        ("{{ m.content }}", f" same {END}assistant{END}{END}"),
        ("{{ m.content | trim }}", f"same{END}assistant{END}{END}"),
        ("{% generation %}{{ m.content }}{% endgeneration %}", f" same {END}assistant{END}{END}"),
        # As in Qwen3, an answer is rendered differently once it is not the last.
        ("{% if loop.last %}<think/>{% endif %}{{ m.content }}", f" same {END}assistant{END}{END}"),
    ],
)
def test_answers_are_found_where_they_repeat_other_text(body, learned, tmp_path):
    record = chat(" same ", " same ", "{{ 7 * 7 }}", "assistant", "and?", "")
    [(text, found)] = only(record, tmp_path, TURNS.replace("BODY", body), whole_conversations=True)
    assert found == learned
    assert "{{ 7 * 7 }}" in text


def test_tool_calls_are_learned_and_earlier_answers_can_be_left_out(tmp_path):
    earlier, call = chat("a", "b", "c")["messages"], {"role": "assistant", "tool_calls": ["é"]}
    template = TURNS.replace("BODY", "{{ m.content }}{{ m.tool_calls | tojson if m.tool_calls }}")
    record = {"prompt": earlier, "completion": [call | {"content": None}]}
    assert only(record, tmp_path, template)[0][1] == f'["é"]{END}'


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("{{ raise_exception('Roles must alternate') }}", "Roles must alternate"),
        ("{{ messages.__class__.__mro__ }}", "unsafe"),
        ("{{ messages.append(1) }}", "unsafe"),
        ("{{ messages[0].content }}", "leaves out message 2"),
    ],
)
def test_a_template_runs_in_the_sandbox_and_its_errors_name_the_line(template, message, tmp_path):
    with pytest.raises(data.DataError, match=f"one.jsonl, line 1: .*{message}"):
        only(chat("a", "b"), tmp_path, template)


def _parquet(path):
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(RECORDS), path)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("windows.jsonl", ("\r\n".join(LINES) + "\r\n\x1a").encode("utf-8-sig")),
        ("spaced.jsonl", ("\n" + "\n \n".join(LINES)).encode()),
        ("joined.jsonl", b"".join(f"{line}\n".encode("utf-8-sig") for line in LINES)),
        ("powershell.jsonl", "\r\n".join(LINES).encode("utf-16")),
        ("array.json", json.dumps(RECORDS, indent=2).encode()),
        ("array, renamed.jsonl", json.dumps(RECORDS).encode()),
        ("small.jsonl.gz", gzip.compress("\n".join(LINES).encode())),
        ("table.parquet", None),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_files_as_people_save_them_give_the_same_rows(name, content, tmp_path):
    path = tmp_path / name
    _parquet(path) if content is None else path.write_bytes(content)
    found, clean = load(path), load(write_records(tmp_path / "clean.jsonl", RECORDS))
    np.testing.assert_equal(
        (found.train.tree, found.test.tree), (clean.train.tree, clean.test.tree)
    )


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"messages": [', "the record that starts here is not valid JSON"),
        ('"hello"', "'hello' is not an object"),
        ('{"question": "a"}', r"the record has the fields \['question'\]"),
        ('{"prompt": "a", "completion": 42}', '"completion" is 42; make it a string'),
        ('{"instruction": "a"}', '"output" is missing'),
        ('{"messages": "a"}', "\"messages\" is 'a'; use a list"),
        ('{"messages": [{"role": "Assistant", "content": "a"}]}', "did you mean assistant"),
        ('{"messages": [{"role": "user"}]}', '"content" is missing'),
        (json.dumps(chat("a")), 'no message has the role "assistant"'),
        (r'{"text": "a\ud83d"}', "is half of a character"),
    ],
)
@pytest.mark.parametrize("array", [False, True])
def test_a_bad_record_is_named_by_file_and_line(line, message, array, tmp_path):
    path = tmp_path / "bad.json"
    text = f"[{LINES[0]},\n\n{line},\n{LINES[1]}]" if array else f"{LINES[0]}\n\n{line}\n{LINES[1]}"
    path.write_text(text)
    with pytest.raises(data.DataError, match=f"bad.json, line 3: .*{message}"):
        load(path)


def test_files_that_cannot_be_used_are_one_error(tmp_path):
    _parquet(tmp_path / "cut.parquet")
    (tmp_path / "cut.parquet").write_bytes((tmp_path / "cut.parquet").read_bytes()[:-9])
    (tmp_path / "cut.json").write_text(json.dumps(RECORDS)[:-1])
    write_records(tmp_path / "one.jsonl", RECORDS[:1])
    (tmp_path / "dumped.json").write_text(json.dumps([*RECORDS, {}]))
    for name, message in {
        "dumped.json": "line 1, record 31: the record has the fields",
        "cut.parquet": "is truncated or corrupt",
        "cut.json": "ends inside its JSON array",
        "one.jsonl": "0 training and 1 test records.* add more, or set data.test_files",
        "*.csv": "matches no JSON Lines",
    }.items():
        with pytest.raises(data.DataError, match=message):
            load(tmp_path / name)


def test_every_record_is_in_one_split_with_its_duplicates(tmp_path):
    records = [chat(str(i), f"{i}.") for i in range(100)]
    found = load(write_records(tmp_path / "twice.jsonl", records * 2))
    train, test = ([answer for _, answer in examples(x)] for x in (found.train, found.test))
    assert sorted(train + test) == sorted([f"{i}.{END}" for i in range(100)] * 2)
    assert (len(set(test)), len(test)) == (5, 10)
    assert (found.train.tree["segments"] > 0).mean() > 0.9
    scored = np.take_along_axis(found.train.tree["labels"], found.train.tree["scored"], axis=1)
    assert (scored >= 0).sum() == (found.train.tree["labels"] >= 0).sum()


def test_rows_are_grouped_by_file(tmp_path):
    for name in "ab":
        write_records(tmp_path / f"{name}.jsonl", [chat(str(i), name) for i in range(20)])
    (tmp_path / "README.md").write_text("Not data.")
    for files in (tmp_path, tmp_path / "*.jsonl", f"{tmp_path}/a.jsonl, {tmp_path}/b.jsonl"):
        train = load(files).train
        for group, name in enumerate("ab"):
            part = data.dataset.Subset(train, np.flatnonzero(train.groups == group))
            assert {answer for _, answer in examples(part)} == {name + END}


def test_what_is_truncated_or_left_out_is_reported(tmp_path):
    records = [chat("a", "b"), chat("a", "c"), chat("a", "d" * 50), chat("e" * 50, "f")]
    path = write_records(tmp_path / "long.jsonl", records)
    assert load(path, context=32).train.report == (
        f"2 training and 1 test records in rows of 32 tokens; 2 truncated (first: {path}, line 3); "
        f"1 left out with no token to learn (first: {path}, line 4)"
    )


def test_tokens_are_cached_until_something_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(tokenized, "CACHED_BYTES", 0)
    encode, calls = ChatTokenizer.encode, []
    monkeypatch.setattr(ChatTokenizer, "encode", lambda *x: calls.append(1) or encode(*x))
    path = write_records(tmp_path / "a.jsonl", [x | {"score": 1} for x in RECORDS])

    def start(model=None, **fields):
        calls.clear()
        return load(path, model, data_dir=tmp_path / "cache", **fields).train, bool(calls)

    (first, _), (second, is_computed) = start(), start()
    assert not is_computed
    np.testing.assert_equal((first.tree, first.report), (second.tree, second.report))
    assert not start(context=64)[1]
    [entry] = (tmp_path / "cache" / "conversations").iterdir()
    entry.write_bytes(entry.read_bytes()[:-100])
    assert [start()[1], start()[1]] == [True, False]
    write_records(tmp_path / "a.jsonl", [x | {"score": 2} for x in RECORDS])
    assert start()[1]
    assert list(entry.parent.iterdir()) == [entry]
    assert start(columns="a=prompt")[1]
    assert start(chat_template_kwargs={"a": 1})[1]
    assert start(tiny_llama.write(tmp_path / "model", template="!" + tiny_llama.TEMPLATE))[1]
    with pytest.warns(UserWarning, match="cannot be cached .* set data.data_dir"):
        np.testing.assert_equal(load(path, data_dir=path).train.tree, first.tree)


def test_a_log_shows_the_progress(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("jaxdec.data.progress._LOG_SECONDS", 0)
    for name, value in {"CACHED_BYTES": 0, "_BATCH": 20}.items():
        monkeypatch.setattr(tokenized, name, value)
    padded = (" " * 10**5 + line for line in LINES[:1] * 39 + LINES[1:2])  # Files are read ahead.
    (path := tmp_path / "[a].jsonl").write_text("\n".join(padded), encoding="utf-8")
    load(path, data_dir=tmp_path)
    shown = capsys.readouterr().err
    assert re.fullmatch(r"tokenizing \[a\].jsonl: 5\d%\ntokenizing \[a\].jsonl: 100%\n", shown)
