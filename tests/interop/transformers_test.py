"""Compares models, tokens and exports with transformers and PEFT."""

import json
import re
import shlex

import jax
import jupytext
import numpy as np
import optax
import peft
import pytest
import tokenizers
import torch
import transformers
from flax import nnx

import jaxdec
from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer
from jaxdec.contrib.finetuning.models import publish
from jaxdec.data import huggingface
from jaxdec.models import from_pretrained
from jaxdec.models.gpt import Gpt, RopeScaling
from tests import ROOT
from tests.support import chat_templates, pretraining, runs, tiny_llama
from tests.support.chat_rows import chat_tokens, plain_tokens

pytestmark = pytest.mark.torch

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENS = np.random.default_rng(0).integers(258, size=(2, 40))
SIZES = {name: x for name, x in tiny_llama.CONFIG.items() if name != "model_type"}
# With a context of 32, the four frequencies of a head are kept, interpolated and scaled.
LLAMA3 = dict(rope_type="llama3", rope_theta=500.0, factor=8.0, original_max_position_embeddings=32)
CONFIGS = {
    "gpt2": transformers.GPT2Config(
        vocab_size=260, n_positions=128, n_embd=16, n_layer=2, n_head=4, layer_norm_epsilon=1e-3
    ),
    "llama": transformers.LlamaConfig(
        **SIZES | {"tie_word_embeddings": False},
        head_dim=8,
        attention_bias=True,
        mlp_bias=True,
        rope_parameters=LLAMA3 | {"low_freq_factor": 1.0, "high_freq_factor": 4.0},
    ),
    "qwen2": transformers.Qwen2Config(**SIZES, rms_norm_eps=1e-3),
    "qwen3": transformers.Qwen3Config(**SIZES, head_dim=6),
    "mistral": transformers.MistralConfig(**SIZES, sliding_window=7),
    "smollm3": transformers.SmolLM3Config(
        **SIZES | dict.fromkeys(["pad_token_id", "bos_token_id", "eos_token_id"]),
        no_rope_layer_interval=2,
        use_sliding_window=True,
        sliding_window=9,
    ),
    "gemma3": transformers.Gemma3TextConfig(
        **SIZES,
        head_dim=8,
        query_pre_attn_scalar=5,
        sliding_window=7,
        sliding_window_pattern=2,
        rope_scaling={"rope_type": "linear", "factor": 4.0},
    ),
}
CONVERSATION = [
    {"role": "user", "content": "Zähle 2024 Äpfel 🍎:\r\n"},
    {"role": "assistant", "content": "Steps:\n\n1. one\n    22. two  "},
    {"role": "user", "content": " Again"},
    {"role": "assistant", "content": "Again"},
]


def save(family, folder):
    """Lets transformers write a random model in bfloat16 shards, beside the tiny tokenizer."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(CONFIGS[family])
    for x in model.parameters():  # Biases and norms would otherwise be 0 and 1.
        x.data += 0.3 * torch.randn_like(x)
    tiny_llama.write(folder)
    (folder / "model.safetensors").unlink()
    model.to(torch.bfloat16).save_pretrained(folder, max_shard_size="8KB")
    assert len(list(folder.glob("*.safetensors"))) > 1
    return folder


def load(name):
    model, problems = transformers.AutoModelForCausalLM.from_pretrained(
        name, dtype="float32", output_loading_info=True
    )
    assert not problems["missing_keys"]
    return model


def their_logits(model, tokens=TOKENS):
    with torch.no_grad():
        return model(torch.tensor(tokens)).logits.numpy()


def assert_same_logits(ours, theirs, tokens=TOKENS, rtol=0):
    found = jax.jit(lambda model: model(tokens))(ours)
    np.testing.assert_allclose(found, their_logits(theirs, tokens), atol=1e-4, rtol=rtol)


def tuned_briefly(model):
    return jaxdec.fit(
        model, jaxdec.make_loss(), train={"inputs": TOKENS[:, :-1], "labels": TOKENS[:, 1:]},
        optimizer=optax.sgd(1.0), nodes=1, batch_size=2, steps=2, verbose=False,
    )  # fmt: skip


@pytest.mark.weekly("qwen*", "mistral-*", "smollm3-*", "g*-{'lora_rank': 3}")
@pytest.mark.release
@pytest.mark.parametrize(
    ("family", "options"),
    [
        *((family, {"lora_rank": 3}) for family in CONFIGS),
        ("gpt2", {"lora_rank": 0}),
        ("gemma3", {"lora_rank": 3, "scan_layers": False}),
    ],
    ids=str,
)
@pytest.mark.in_ci
def test_logits_match_before_training_and_after_export(family, options, tmp_path, monkeypatch):
    base = save(family, tmp_path / "base")
    model = from_pretrained(base, **options)
    assert_same_logits(model, load(base))
    result = tuned_briefly(model)
    if family == "llama":
        monkeypatch.setattr(publish, "MAX_FILE_BYTES", 9000)
    result.export(tmp_path / "tuned", format="huggingface")
    tuned = load(tmp_path / "tuned")
    assert_same_logits(result.model, tuned)
    assert np.abs(their_logits(tuned) - their_logits(load(base))).max() > 0.05
    if options["lora_rank"]:
        result.export(tmp_path / "adapter", format="peft")
        adapted = peft.AutoPeftModelForCausalLM.from_pretrained(
            tmp_path / "adapter", dtype="float32"
        )
        assert_same_logits(result.model, adapted)


@pytest.mark.weekly("grouped")
@pytest.mark.parametrize(
    "options",
    [
        {"kv_heads": 2, "rope_base": 500, "vocabulary_multiple": 64, "tie_embeddings": False},
        {
            "head_size": 8,
            "norm_epsilon": 1e-2,
            "biases": ("qkv", "attention_out"),
            "rope_scaling": RopeScaling(8.0, 1.0, 4.0, 32),
        },
        {"style": "gpt2", "mlp": 24, "norm_epsilon": 1e-2, "vocabulary_multiple": 64},
    ],
    ids=["grouped", "scaled", "gpt2"],
)
def test_logits_match_after_training_from_scratch(options, tmp_path):
    model = Gpt((40,), 260, 2, 4, 16, **{"style": "llama"} | options, rngs=nnx.Rngs(0))
    rng = np.random.default_rng(0)  # At their initial size, the weights would hide wrong settings.
    model = jax.tree.map(lambda x: x + 0.3 * rng.standard_normal(x.shape, np.float32), model)
    result = tuned_briefly(model)
    result.export(tmp_path / "model", format="huggingface")
    assert_same_logits(result.model, load(tmp_path / "model"))


@pytest.mark.weekly(reason="from_scratch_test.py exports a tokenizer too")
def test_a_pretrained_recipe_is_exported_with_the_tokenizer_of_its_data(tmp_path):
    """GPT-2's files name neither a class nor an end token, so they could not just be copied."""
    texts = [f"{turn['content']} {i}" for i in range(200) for turn in CONVERSATION]
    run = pretraining.train(tmp_path, texts, "distilbert/distilgpt2")
    done = runs.call("export", str(run), str(tmp_path / "model"), "--format=huggingface")
    assert (done.returncode, done.stderr) == (0, "")
    exported = load(tmp_path / "model")
    assert_same_logits(jaxdec.load(run).model, exported, TOKENS[:, :8])
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    trained = (tmp_path / "corpus/train.bin").read_bytes()
    held_out = (tmp_path / "corpus/test.bin").read_bytes()
    for text in texts[:8]:
        ids = np.uint16([*theirs(text).input_ids, theirs.eos_token_id])
        assert ids.tobytes() in trained + held_out
    assert exported.generation_config.eos_token_id == theirs.eos_token_id
    assert exported.generate(**theirs("Again", return_tensors="pt"), max_new_tokens=2).shape[0] == 1


def test_the_rope_settings_of_transformers_4_are_read(tmp_path):
    path = save("llama", tmp_path) / "config.json"
    config = json.loads(path.read_text())
    rope = config.pop("rope_parameters")
    path.write_text(
        json.dumps(config | {"rope_theta": rope.pop("rope_theta"), "rope_scaling": rope})
    )
    assert_same_logits(from_pretrained(tmp_path), load(tmp_path))


def test_the_layers_of_gemma_3_are_read_as_transformers_4_wrote_them(tmp_path):
    path = save("gemma3", tmp_path) / "config.json"
    config = json.loads(path.read_text())
    del config["rope_parameters"], config["layer_types"]
    old = dict(rope_theta=300, rope_local_base_freq=20, rope_scaling=None, sliding_window_pattern=2)
    path.write_text(json.dumps(config | old))
    assert_same_logits(from_pretrained(tmp_path), load(tmp_path))


@pytest.mark.weekly("qwen2-settings2-2")
@pytest.mark.parametrize(
    ("family", "settings", "rank"),
    [
        ("gpt2", {"target_modules": ["c_attn"], "fan_in_fan_out": True}, 0),
        ("llama", {"target_modules": ["q_proj", "v_proj"], "use_rslora": True}, 6),
        ("qwen2", {"rank_pattern": {"up_proj": 5}, "alpha_pattern": {"1.mlp.up_proj": 1}}, 2),
    ],
)
def test_training_starts_from_an_adapter(family, settings, rank, tmp_path):
    usual = dict(r=4, lora_alpha=8, target_modules="all-linear", init_lora_weights=False)
    config = peft.LoraConfig(**usual | settings, task_type="CAUSAL_LM")
    adapted = peft.get_peft_model(load(save(family, tmp_path / "base")), config).eval()
    adapted.save_pretrained(tmp_path / "first")
    model = from_pretrained(tmp_path / "first", lora_rank=rank)
    assert_same_logits(model, adapted)
    if rank:
        result = tuned_briefly(model)
        result.export(tmp_path / "second", format="peft")
        second = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "second", dtype="float32")
        assert_same_logits(result.model, second)


@pytest.mark.parametrize(
    ("settings", "message"),
    [({"use_dora": True}, "use_dora=True"), ({"modules_to_save": ["lm_head"]}, "lm_head.weight")],
)
def test_an_adapter_that_is_more_than_lora_is_refused(settings, message, tmp_path):
    config = peft.LoraConfig(target_modules=["q_proj"], **settings)
    peft.get_peft_model(load(save("llama", tmp_path / "base")), config).save_pretrained(tmp_path)
    with pytest.raises(jaxdec.errors.ConfigError, match=f"{message}.*merge_and_unload"):
        from_pretrained(tmp_path)


def test_the_export_of_a_quantized_model_is_the_model_that_was_trained(tmp_path):
    result = tuned_briefly(from_pretrained(save("qwen2", tmp_path), lora_rank=3, quantize="nf4"))
    result.export(tmp_path / "tuned", format="huggingface")
    assert_same_logits(result.model, load(tmp_path / "tuned"))


# The logits of distilgpt2 reach 100, where float32 resolves only 8e-6.
@pytest.mark.weekly("HuggingFaceTB/SmolLM2-135M-Instruct-0")
@pytest.mark.parametrize(("name", "rtol"), [(SMOL, 0), ("distilbert/distilgpt2", 2e-6)])
def test_a_model_from_the_hub_matches(name, rtol):
    text = "Each node keeps a copy of the model.\n\n1. It averages   with 12 neighbours."
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    ids = plain_tokens(ChatTokenizer(huggingface.resolve(name)), text).ids
    assert ids.tolist() == [*tokenizer(text).input_ids, tokenizer.eos_token_id]
    assert_same_logits(from_pretrained(name), load(name), ids[np.newaxis, :-1], rtol)


@pytest.mark.parametrize("system", [[], [{"role": "system", "content": "Be brief."}]])
def test_token_ids_are_those_of_apply_chat_template(system):
    theirs, messages = transformers.AutoTokenizer.from_pretrained(SMOL), system + CONVERSATION
    ids, learned = chat_tokens(ChatTokenizer(huggingface.resolve(SMOL)), messages)
    assert ids.tolist() == theirs.apply_chat_template(messages)["input_ids"]
    # The same template, with marks that let transformers find the answers.
    marked = theirs.chat_template.replace(
        "+ message['content'] + '<|im_end|>' + '\n'}}",
        "}}{% if message.role == 'assistant' %}{% generation %}{{ message.content + '<|im_end|>' }}"
        "{% endgeneration %}{% else %}{{ message.content + '<|im_end|>' }}{% endif %}{{ '\n' }}",
    )
    expected = theirs.apply_chat_template(
        messages, chat_template=marked, return_assistant_tokens_mask=True
    )
    assert ids.tolist() == expected["input_ids"]
    assert learned.tolist() == list(map(bool, expected["assistant_masks"]))


@pytest.mark.parametrize("legacy", [False, True])
def test_a_sentencepiece_tokenizer_matches(legacy, tmp_path):
    """As Llama 2 has it, with a normalizer that transformers 5 replaces."""
    pieces = ["<unk>", "<s>", "</s>", "▁", "A", "▁A", *(f"<0x{i:02X}>" for i in range(256))]
    vocabulary = {piece: i for i, piece in enumerate(pieces)}
    made = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [("▁", "A")], byte_fallback=True))
    steps = [tokenizers.normalizers.Prepend("▁"), tokenizers.normalizers.Replace(" ", "▁")]
    made.normalizer = tokenizers.normalizers.Sequence(steps)
    made.add_special_tokens(pieces[:3])
    tiny_llama.write(tmp_path)
    made.save(str(tmp_path / "tokenizer.json"))
    config = dict(bos_token="<s>", eos_token="</s>", chat_template=tiny_llama.TEMPLATE)
    config |= dict(tokenizer_class="LlamaTokenizer", legacy=legacy)
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    expected = transformers.AutoTokenizer.from_pretrained(tmp_path).apply_chat_template(
        CONVERSATION
    )
    ids, _ = chat_tokens(ChatTokenizer(huggingface.resolve(tmp_path)), CONVERSATION)
    assert ids.tolist() == expected["input_ids"]


def test_a_packed_batch_has_the_loss_of_its_examples_in_transformers(tmp_path):
    folder, path = tiny_llama.folder(), tiny_llama.sums(tmp_path / "sums.jsonl", 12)
    tokenizer, theirs, losses = transformers.AutoTokenizer.from_pretrained(folder), load(folder), []
    for line in (tmp_path / "sums.jsonl").read_text().splitlines():
        messages = json.loads(line)["messages"]
        ids = np.array(tokenizer.apply_chat_template(messages)["input_ids"])
        every = optax.softmax_cross_entropy_with_integer_labels(
            their_logits(theirs, ids[np.newaxis, :-1])[0], ids[1:]
        )
        losses += every[-len(messages[1]["content"]) - 2 : -1].tolist()  # Up to the end token.
    rows = jaxdec.data.load("conversations", files=path, test_files=path, pretrained=folder).train
    assert len(rows) < 5
    loss, metrics = jaxdec.make_loss()(from_pretrained(folder), rows.tree, None, False)
    assert (loss, metrics["weight"]) == (pytest.approx(np.mean(losses), abs=1e-5), len(losses))


@pytest.mark.in_ci
def test_the_manual_runs(tmp_path, monkeypatch):
    """Runs the page's commands and then its programs, with a tiny model and fewer steps."""
    monkeypatch.chdir(tmp_path)
    page = (ROOT / "docs" / "fine-tuning.md").read_text().replace(SMOL, tiny_llama.folder())
    tiny_llama.sums(tmp_path / "chats.jsonl")
    with open("chats.jsonl", "a") as file:
        file.writelines(re.findall(r"```json\n(.*?)```", page, flags=re.DOTALL))
    for line in re.findall(r"^jaxdec (.*)", page.replace("\\\n", ""), flags=re.MULTILINE):
        short = ["--config.steps=15", "--config.lift=simulate"] * line.startswith("train")
        done = runs.call(*shlex.split(line, comments=True), *short)
        assert done.returncode == 0, done.stderr
    names = {}
    for block in re.findall(r"```python\n(.*?)```", page, flags=re.DOTALL):
        exec(block.replace("steps=300", "steps=15"), names)


@pytest.mark.weekly(reason="the test above fine-tunes as the manual does")
@pytest.mark.release
def test_the_notebook_runs(tmp_path, monkeypatch):
    """Runs the cells after those that install packages, with a tiny model."""
    monkeypatch.chdir(tmp_path)
    cells = jupytext.read(ROOT / "colab" / "fine_tuning.py").cells
    sources = [cell.source for cell in cells if cell.cell_type == "code"][2:]
    exec("\n".join(sources).replace(SMOL, tiny_llama.folder()), {})
    assert (tmp_path / "tuned" / "model.safetensors").exists()


@pytest.mark.parametrize("name", ["reasoning", "strict tools", "moving system", "end of text"])
def test_templates_and_side_files_give_the_ids_of_transformers(name, tmp_path):
    source, messages, _ = chat_templates.CASES[name]
    tiny_llama.write(tmp_path, template="{{ eos_token }}<word>" + source)
    (tmp_path / "special_tokens_map.json").write_text('{"eos_token": "<eos>"}')
    (tmp_path / "added_tokens.json").write_text('{"<word>": 258, "<eos>": 259}')
    expected = transformers.AutoTokenizer.from_pretrained(tmp_path).apply_chat_template(messages)
    ids, _ = chat_tokens(ChatTokenizer(huggingface.resolve(tmp_path)), messages)
    assert ids.tolist() == expected["input_ids"]
