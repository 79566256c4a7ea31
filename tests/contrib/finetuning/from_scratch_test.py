"""Exports models that were trained from scratch. tests/interop compares them with transformers."""

import json
import os
import shutil

import jax
import numpy as np
import pytest
import tokenizers
from flax import nnx

import jaxdec
from jaxdec.contrib.finetuning.models import publish
from jaxdec.data.text import token_writer
from jaxdec.errors import ConfigError
from jaxdec.models import from_pretrained
from jaxdec.models.gpt import Gpt, LayerKind
from tests.support import pretraining, runs, tiny_llama


def llama(**options):
    options = {"layers": 1, "heads": 2, "width": 8, "style": "llama"} | options
    return nnx.eval_shape(lambda: Gpt((4,), 10, **options, rngs=nnx.Rngs(0)))


@pytest.mark.slow
def test_the_export_has_the_tokenizer_even_if_its_source_is_gone(tmp_path):
    source = shutil.copytree(tiny_llama.folder(), tmp_path / "tokenizer")
    run = pretraining.train(tmp_path, [f"text {i}" for i in range(400)], source)
    shutil.rmtree(source)
    out = tmp_path / "model"
    done = runs.call("export", str(run), str(out), "--format=huggingface")
    assert (done.returncode, done.stderr) == (0, "")
    names = ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"]
    assert sorted(os.listdir(out)) == names
    ids = tokenizers.Tokenizer.from_file(str(out / "tokenizer.json")).encode("text 0").ids
    ids.append(json.loads((out / "config.json").read_text())["eos_token_id"])
    assert ids == np.fromfile(tmp_path / "corpus/train.bin", "<u2", len(ids)).tolist()
    logits = jax.jit(lambda model: model(np.array([ids[:8]])))
    np.testing.assert_array_equal(logits(from_pretrained(out)), logits(jaxdec.load(run).model))

    done = runs.call("export", str(run), str(tmp_path / "adapter"), "--format=peft")
    assert done.returncode == 2
    assert "needs a run that fine-tunes" in done.stderr


def test_bytes_need_no_tokenizer_and_the_export_gets_one(tmp_path):
    text = "".join(map(chr, range(32, 400))) + "\t€\n"
    (tmp_path / "a.jsonl").write_text(f"{json.dumps({'text': text})}\n" * 60)
    record = token_writer.prepare(str(tmp_path / "a.jsonl"), "bytes", tmp_path / "out", "text")
    ids = np.fromfile(tmp_path / "out/train.bin", "<u2", len(text.encode()) + 1).tolist()
    assert ids == [*text.encode(), 256]
    theirs = tokenizers.Tokenizer.from_str(record.definition)
    assert (theirs.encode(text).ids, theirs.decode(ids)) == (ids[:-1], text)


def test_an_export_without_a_tokenizer_says_so(capsys):
    model = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), llama(style="gpt2"))
    assert list(dict(publish.files(model, "huggingface"))) == ["model.safetensors", "config.json"]
    assert "has no tokenizer" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"style": "gpt2", "kv_heads": 1}, "fewer kv_heads"),
        ({"style": "gemma3"}, "another style"),
        ({"layer_kinds": [LayerKind(2, 100.0)]}, "layer_kinds"),
        ({"score_divisor": 3}, "score_divisor"),
        ({"qk_norm": True}, "key_norm.scale.* was added"),
        ({"biases": ("qkv",)}, "attention_out.bias.* was added, removed"),
    ],
)
def test_a_model_that_transformers_would_compute_differently_is_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        publish.files(llama(**options), "huggingface")
