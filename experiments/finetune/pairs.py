"""Writes the German–English pairs of `trans_de_en` as conversations, one file for each node."""

import json
import pathlib

from ml_collections import ConfigDict

from configs import finetune
from jaxdec.data.parallel_text import trans_de_en
from jaxdec.files import text

NODES, TEST_PAIRS = 4, 120


def messages(pair: tuple[str, str], *, into_english: bool) -> list[dict[str, str]]:
    source, target = pair if into_english else pair[::-1]
    system = f"Translate into {'English' if into_english else 'German'}."
    turns = {"system": system, "user": source, "assistant": target}
    return [{"role": role, "content": content} for role, content in turns.items()]


def configured(folder: pathlib.Path) -> ConfigDict:
    """Writes the files to `folder`, and returns the recipe `finetune` for them.

    Files 0 and 1 translate into English, and files 2 and 3 into German. The test file alternates.
    """
    splits = trans_de_en.divided(trans_de_en.sentence_pairs(text.read(trans_de_en.FILE)))
    files = {
        f"train{node}": [messages(x, into_english=node < 2) for x in splits["train"][node::NODES]]
        for node in range(NODES)
    }
    test = splits["test"][:TEST_PAIRS]
    files["test"] = [messages(x, into_english=i % 2 == 0) for i, x in enumerate(test)]
    folder.mkdir(parents=True, exist_ok=True)
    for name, conversations in files.items():
        lines = (json.dumps({"messages": each}) + "\n" for each in conversations)
        (folder / f"{name}.jsonl").write_text("".join(lines))
    config = finetune.get_config()
    config.data.files, config.data.test_files = f"{folder}/train*.jsonl", f"{folder}/test.jsonl"
    config.data.context = 128
    return config
