"""Loads conversations with the tiny Llama's tokenizer, and decodes their rows."""

import numpy as np

from jaxdec import data
from tests.support import tiny_llama
from tests.support.tiny_llama import write_records


def load(files, model=None, **fields):
    return data.load(
        "conversations", files=files, pretrained=model or tiny_llama.folder(), **fields
    )


def examples(packed):
    """Returns the text of each example without its last token, and the text of its labels."""
    batch, found = packed.take(np.arange(len(packed))), []
    decode = tiny_llama.tokenizer().decode
    for inputs, labels, segments in zip(
        *map(batch.get, ("inputs", "labels", "segments")), strict=True
    ):
        for number in range(1, segments.max() + 1):
            own = segments == number
            ids = inputs[own], labels[own & (labels >= 0)]
            found.append(tuple(decode(x.tolist(), skip_special_tokens=False) for x in ids))
    return found


def rows(records, tmp_path, template=tiny_llama.TEMPLATE, **fields):
    path = write_records(tmp_path / "one.jsonl", records)
    model = tiny_llama.write(tmp_path / "model", template=template, max_position_embeddings=512)
    return load(path, model, test_files=path, **fields).train


def only(record, tmp_path, template=tiny_llama.TEMPLATE, **fields):
    return examples(rows([record], tmp_path, template, **fields))


def plain_tokens(tokenizer, text):
    """Tokenizes a text without the chat template."""
    return tokenizer.encode([tokenizer.render_plain("", text)])[0]


def chat_tokens(tokenizer, messages):
    """Tokenizes a conversation as one example."""
    return tokenizer.encode([tokenizer.render_chat(messages, {"tools": None}, set())])[0]
