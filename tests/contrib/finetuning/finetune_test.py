"""The recipe `finetune` and `fit` train, resume, load and export a published model."""

import json
import os
import shutil

import jax
import numpy as np
import optax
import pytest
import safetensors.numpy
from flax import nnx

import jaxdec
from configs import finetune
from jaxdec.contrib.finetuning import tuning_checks
from jaxdec.contrib.finetuning.models import publish
from jaxdec.data import huggingface
from jaxdec.errors import ConfigError
from jaxdec.loop.results import model_files
from jaxdec.models import from_pretrained
from jaxdec.models.stored_weights import StoredWeight
from jaxdec.run import build, device_memory
from jaxdec.trainer.trainer import train_and_evaluate
from tests import ROOT
from tests.contrib.peers.conftest import hub
from tests.support import runs, tiny_llama
from tests.support.host_jobs import start

__all__ = ["hub", "start"]  # Fixtures.

pytestmark = pytest.mark.slow

SMALL = {"nodes": 2, "steps": 4, "local_steps": 2, "data.context": 64, "lift": "simulate"}
TOKENS = np.arange(24).reshape(2, 12)


def small(files, **fields):
    config = finetune.get_config()
    config.model.pretrained, config.data.files = tiny_llama.folder(), files
    config.update_from_flattened_dict(SMALL | {"algorithm.learning_rate": 0.02} | fields)
    return config


def logits(model):
    return jax.jit(lambda model: model(TOKENS))(model)


def exported(workdir, out):
    assert runs.call("export", str(workdir), str(out), "--format=huggingface").returncode == 0
    return safetensors.numpy.load_file(out / "model.safetensors")


def assert_close(found, expected):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=2e-4), found, expected)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return tiny_llama.sums(tmp_path_factory.mktemp("data") / "sums.jsonl")


@pytest.fixture(scope="module")
def run(files, tmp_path_factory):
    folder = tmp_path_factory.mktemp("finetune") / "run"
    train_and_evaluate(small(files, checkpoint_every=2), folder)
    return folder


@pytest.mark.in_ci
def test_the_workdir_refers_to_the_base_model(run):
    revision = huggingface.resolve(tiny_llama.folder()).revision
    assert json.loads((run / "config.json").read_text())["model"]["revision"] == revision
    assert not (run / "frozen").exists()
    arrays = jaxdec.load_arrays(run)
    assert "kernel" not in str(jax.tree.structure(arrays.params))
    embedding = tiny_llama.weights()["model.embed_tokens.weight"]
    np.testing.assert_array_equal(jax.tree.leaves(arrays.frozen["embed"]), [embedding])


@pytest.mark.in_ci
def test_the_export_needs_no_data_and_is_the_trained_model(run, files, tmp_path, monkeypatch):
    monkeypatch.setattr(publish, "MAX_FILE_BYTES", 9000)
    monkeypatch.setattr("jaxdec.config.factories._load", None)
    done = runs.call("export", str(run), str(tmp_path / "out"), "--format=huggingface")
    assert (done.returncode, done.stderr) == (0, "")
    assert len(list(tmp_path.glob("out/model-*.safetensors"))) > 2
    assert os.listdir(tmp_path) == ["out"]
    merged = from_pretrained(tmp_path / "out")
    assert_close(logits(merged), logits(jaxdec.load(run).model))
    assert np.abs(logits(merged) - logits(from_pretrained(tiny_llama.folder()))).max() > 0.1
    test = jaxdec.data.load(
        "conversations", files=files, pretrained=tmp_path / "out", context=64
    ).test
    loss, _ = jax.jit(lambda m: jaxdec.make_loss()(m, test.tree, None, False))(merged)
    assert loss == pytest.approx(runs.summary(run)["eval/loss"], abs=1e-5)


@pytest.mark.in_ci
def test_a_run_resumes_to_the_bit_and_is_evaluated_and_restored(run, files, tmp_path, capsys):
    copy = shutil.copytree(run, tmp_path / "copy")
    (copy / "summary.json").unlink()
    shutil.rmtree(copy / "checkpoints" / "4")
    summary = train_and_evaluate(small(files, checkpoint_every=2), copy)
    assert "57 training and 3 test records" in capsys.readouterr().out
    np.testing.assert_equal(jaxdec.load_arrays(copy).params, jaxdec.load_arrays(run).params)
    scores = train_and_evaluate(small(files, mode="evaluate"), copy)
    assert scores["eval/loss"] == summary["eval/loss"]
    longer = train_and_evaluate(small(files, steps=8, restore=str(run)), tmp_path / "longer")
    assert longer["eval/loss"] < summary["eval/loss"]
    assert not (tmp_path / "longer" / "frozen").exists()


@pytest.mark.release
def test_a_run_keeps_its_revision_and_refuses_changed_files(run, files, tmp_path):
    copy, model = shutil.copytree(run, tmp_path / "copy"), tmp_path / "model"
    for name in ("config.json", "pretrained.json"):
        (copy / name).write_text((copy / name).read_text().replace(tiny_llama.folder(), str(model)))
    config = small(files, checkpoint_every=2, **{"model.pretrained": tiny_llama.write(model)})
    assert train_and_evaluate(config, copy)["steps"] == 4
    tiny_llama.write(model, tiny_llama.weights(seed=1))
    for use in (lambda: train_and_evaluate(config, copy), lambda: jaxdec.load(copy)):
        with pytest.raises(ConfigError, match="put back the model that the run began with"):
            use()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"model.pretrained": None}, "config.model.pretrained is not set"),
        ({"model.layers": 3}, "config.model.layers=3 does not apply"),
        ({"model.lora_rank": -1}, "lora_rank=-1 must be positive"),
        ({"data.context": 256}, "set it to 128 or less"),
        ({"data.files": "nowhere.jsonl"}, "'nowhere.jsonl' matches no JSON Lines"),
        ({"nodes": 64}, "records fill only .* or make more rows with a smaller data.context"),
    ],
)
@pytest.mark.release
def test_mistakes_are_one_error_before_anything_is_written(fields, message, files, tmp_path):
    with pytest.raises(ConfigError, match=message):
        train_and_evaluate(small(files, **fields), tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.weekly("0")
@pytest.mark.parametrize("rank", [8, 0])
def test_fsdp_reads_weights_into_shards_and_matches_simulation(rank, files, tmp_path, monkeypatch):
    fields = {"model.lora_rank": rank, "algorithm.eps": 1e-3}
    train_and_evaluate(small(files, **fields), tmp_path / "whole")
    put = jax.device_put

    def no_whole_weight(x, *arguments, **options):
        assert not isinstance(x, StoredWeight)
        assert np.shape(x) != (260, 16) or arguments or options
        return put(x, *arguments, **options)

    sharded = {"lift": "mesh", "mesh.model": 2, "model.remat": True}
    with monkeypatch.context() as patch:
        patch.setattr(jax, "device_put", no_whole_weight)
        train_and_evaluate(small(files, **fields, **sharded), tmp_path / "sharded")
    assert_close(*(exported(tmp_path / x, tmp_path / f"{x}.out") for x in ("sharded", "whole")))
    done = runs.call("export", str(tmp_path / "sharded"), str(tmp_path / "peft"), "--format=peft")
    assert done.returncode == (0 if rank else 2)
    assert (tmp_path / "peft").exists() == bool(rank)


def test_the_host_engine_matches_simulation(run, files, tmp_path, start):
    fields = SMALL | {"engine": "host", "algorithm.learning_rate": 0.02, "data.files": files}
    fields |= {"model.pretrained": tiny_llama.folder()}
    flags = [f"--config.{name}={value}" for name, value in fields.items()]
    command = "jaxdec", "--config=finetune", f"--workdir={tmp_path}/mpi"
    job = start(2, *command, *flags)
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err
    assert not (tmp_path / "mpi" / "frozen").exists()
    assert_close(exported(tmp_path / "mpi", tmp_path / "a"), exported(run, tmp_path / "b"))


@pytest.mark.weekly(reason="it repeats the fine-tuning of the other engines")
def test_a_peer_learns(files, tmp_path, hub, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)
    monkeypatch.setattr(device_memory, "limit", lambda: 10**9)  # So that it checks its memory.
    summary = train_and_evaluate(small(files, engine="peers", steps=10), tmp_path / "run")
    assert summary["eval/loss"] < 5.2
    assert not (tmp_path / "run" / "frozen").exists()
    assert exported(tmp_path / "run", tmp_path / "out").keys() == tiny_llama.weights().keys()


@pytest.mark.weekly(reason="it repeats the fine-tuning of the other engines")
def test_asynchronous_workers_learn_in_bfloat16(files, tmp_path, monkeypatch):
    monkeypatch.setattr(device_memory, "limit", lambda: 10**9)  # So that they check their memory.
    fields = {
        "engine": "async",
        "topology.name": "complete",
        "steps": 20,
        "model.dtype": "bfloat16",
    }
    summary = train_and_evaluate(small(files, local_steps=None, **fields), tmp_path / "run")
    assert summary["eval/loss"] < 5.2  # It starts above log(260) = 5.6.
    assert {x.dtype.name for x in exported(tmp_path / "run", tmp_path / "out").values()} == {
        "bfloat16"
    }


@pytest.mark.weekly("False")
@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.release
def test_fit_copies_the_base_model_only_if_it_was_changed(is_changed, files, tmp_path):
    model = from_pretrained(tiny_llama.folder(), lora_rank=2, lazy=not is_changed)
    if is_changed:
        model.norm.scale[...] *= 2
    data = jaxdec.data.load("conversations", files=files, pretrained=tiny_llama.folder())
    result = jaxdec.fit(
        model, jaxdec.make_loss(), train=data.train, test=data.test, optimizer=optax.adam(0.02),
        nodes=2, batch_size=2, steps=2, lift="simulate", workdir=tmp_path / "run",
    )  # fmt: skip
    assert jax.tree.structure(result.params) == jax.tree.structure(nnx.state(model, nnx.LoRAParam))
    assert (tmp_path / "run" / "frozen").exists() == is_changed
    exported(tmp_path / "run", tmp_path / "out")
    assert_close(logits(from_pretrained(tmp_path / "out")), logits(result.model))
    if is_changed:
        with pytest.raises(ConfigError, match="other weights are not those of"):
            result.export(tmp_path / "adapter", format="peft")
    with pytest.raises(ConfigError, match="did you mean huggingface"):
        result.export(tmp_path / "other", format="hugging_face")


@pytest.mark.parametrize("format", publish.FORMATS)
def test_the_export_stops_at_the_end_of_a_turn_and_keeps_all_templates(format, tmp_path):
    """The base model ends a text with its begin token, and a turn with another."""
    base = tiny_llama.write(tmp_path / "base", eos_token_id=256)
    named = tmp_path / "base" / huggingface.TEMPLATES / "tool_use.jinja"
    named.parent.mkdir()
    named.write_text(tiny_llama.TEMPLATE)
    (tmp_path / "base" / "generation_config.json").write_text('{"eos_token_id": 256, "top_k": 3}')
    model_files.write_published(from_pretrained(base, lora_rank=1), tmp_path / "out", format, None)
    out = huggingface.resolve(tmp_path / "out")
    assert out.json("generation_config.json") == {"eos_token_id": [257, 256], "top_k": 3}
    assert out.template_files() == {"tool_use": out.folder / named.relative_to(base)}
    assert format == "peft" or out.json("config.json")["eos_token_id"] == [257, 256]


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_the_dtype_of_the_export_can_be_chosen(dtype, run, tmp_path):
    done = runs.call(
        "export", str(run), f"{tmp_path}/a", "--format=huggingface", f"--dtype={dtype}"
    )
    assert done.returncode == 0
    assert json.loads((tmp_path / "a" / "config.json").read_text())["dtype"] == dtype
    found = safetensors.numpy.load_file(tmp_path / "a" / "model.safetensors")
    for name, x in exported(run, tmp_path / "b").items():
        np.testing.assert_array_equal(found[name], x.astype(dtype), strict=True)
    assert "needs a format" in runs.call("export", str(run), "c", f"--dtype={dtype}").stderr


@pytest.mark.parametrize("row", [0, 258])
def test_lora_refuses_untrained_tokens(row, files, tmp_path):
    tensors = tiny_llama.weights()
    table = tensors["model.embed_tokens.weight"]
    table[257] = 1.01 * table[row] if row else 0
    fields = {"model.pretrained": tiny_llama.write(tmp_path / "base", tensors)}
    with pytest.raises(ConfigError, match=r"has <\|end\|>, whose .* model.lora_rank=0"):
        train_and_evaluate(small(files, **fields), tmp_path / "run")
    assert not (tmp_path / "run").exists()
    whole = build.build(small(files, **fields, **{"model.lora_rank": 0}))
    assert tuning_checks.untrained_tokens(whole) == []


def test_many_passes_over_few_rows_get_advice(files):
    run = build.build(small(files, steps=1000))
    steps = 3 * len(run.data.dataset.train) // 4
    assert tuning_checks.repetition(run.data).endswith(f"take 3 passes with steps={steps}")
    assert tuning_checks.repetition(build.build(small(files, steps=steps)).data) is None


def test_a_float32_export_of_bfloat16_weights_keeps_small_updates():
    model = from_pretrained(tiny_llama.folder(), lora_rank=1, dtype="bfloat16")
    nnx.update(model, jax.tree.map(lambda x: 0 * x + 0.001, nnx.state(model, nnx.LoRAParam)))
    name = "model.layers.1.mlp.up_proj.weight"
    found = dict(publish.files(model, "huggingface", "float32"))["model.safetensors"][name]
    base = tiny_llama.weights()[name].astype("bfloat16").astype("float32")
    np.testing.assert_allclose(found - base, 1e-6, atol=1e-7)


def test_a_token_that_the_model_lacks_matters_only_if_the_data_has_it(files, tmp_path):
    base = tiny_llama.write(tmp_path / "base")
    (tmp_path / "base" / "added_tokens.json").write_text('{"<a>": 258, "<b>": 259, "<c>": 260}')
    assert (
        tuning_checks.untrained_tokens(build.build(small(files, **{"model.pretrained": base})))
        == []
    )
    path = tiny_llama.write_records(tmp_path / "c.jsonl", [tiny_llama.chat("a", "<c>")])
    data = jaxdec.data.load("conversations", files=path, test_files=path, pretrained=base)
    with pytest.raises(ConfigError, match=r"has the token <c>, but .* only 260 embeddings"):
        jaxdec.fit(
            from_pretrained(base),
            jaxdec.make_loss(),
            train=data.train,
            nodes=1,
            batch_size=1,
            steps=1,
        )


def test_the_test_loss_is_printed_before_the_first_step(files, tmp_path, capsys):
    summary = train_and_evaluate(small(files, **{"algorithm.learning_rate": 1e-9}), tmp_path)
    assert f"before the first step: test loss {summary['eval/loss']:.4g}" in capsys.readouterr().out
    assert runs.records(tmp_path)[0]["step"] > 0


def test_epochs_on_the_command_line(files, tmp_path):
    fields = SMALL | {"model.pretrained": tiny_llama.folder(), "data.files": files}
    flags = [f"--config.{name}={value}" for name, value in fields.items() if name != "steps"]
    command = "train", "--config=finetune", f"--workdir={tmp_path}", *flags
    assert runs.call(*command, "--config.epochs=0.5").returncode == 0
    rows = len(build.build(small(files)).data.dataset.train)
    assert runs.summary(tmp_path)["steps"] == -(-rows // 8)
    assert "conflict" in runs.call(*command, "--config.epochs=1", "--config.steps=2").stderr
    assert "must be a positive number" in runs.call(*command, "--config.epochs=x").stderr


def test_a_field_of_your_own_called_epochs_keeps_its_meaning(monkeypatch, tmp_path):
    seen = []
    monkeypatch.setattr(jaxdec.trainer.trainer, "train_and_evaluate", lambda x, *_: seen.append(x))
    path = ROOT / "tests" / "workdirs" / "format_2" / "mine.py"
    runs.call("train", f"--config={path}", f"--workdir={tmp_path}", "--config.epochs=3")
    assert [(x.epochs, x.steps) for x in seen] == [(3, 30)]
