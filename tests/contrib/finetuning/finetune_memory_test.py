"""Quantized runs work on every engine, and a run that cannot fit names settings that do."""

import gc
import pathlib
import pickle
import re
import shutil
from copy import deepcopy
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from configs import finetune
from jaxdec.contrib.finetuning.models import publish
from jaxdec.contrib.peers.engine import compatibility
from jaxdec.distributed import gpus
from jaxdec.errors import ConfigError
from jaxdec.models import blocks, from_pretrained
from jaxdec.run import device_memory
from jaxdec.run.build import build
from jaxdec.trainer.trainer import train_and_evaluate
from tests.contrib.peers.conftest import hub
from tests.support import runs, tiny_llama
from tests.support.host_jobs import start

__all__ = ["hub", "start"]  # Fixtures.

pytestmark = pytest.mark.slow

TOKENS = np.arange(24).reshape(2, 12)


@pytest.fixture(scope="module")
def fields(tmp_path_factory):
    """Settings with rows that are long enough for attention in blocks."""
    folder = tmp_path_factory.mktemp("inputs")
    return {
        "model.pretrained": tiny_llama.write(folder / "model", max_position_embeddings=1024),
        "model.quantize": "nf4",
        "data.files": tiny_llama.sums(folder / "sums.jsonl"),
        "data.context": 160,
        "algorithm.learning_rate": 0.02,
        "algorithm.eps": 1e-3,
        "wire_dtype": None,  # Rounding would magnify the differences between engines.
        **dict(nodes=2, steps=4, local_steps=2, checkpoint_every=2, lift="simulate"),
    }


def configured(fields, variant="fast"):
    config = finetune.get_config(variant)
    config.update_from_flattened_dict(fields)
    return config


def test_the_fast_recipe_averages_exactly_unless_told_otherwise():
    changes = {}, {"local_steps": None}, {"outer.name": "local_sgd"}
    names = [deepcopy(configured(fields)).outer.name for fields in changes]
    assert names == ["diloco", "nesterov", "local_sgd"]


def logits(model):
    return jax.jit(lambda model: model(TOKENS))(model)


@pytest.fixture(scope="module")
def run(fields, tmp_path_factory):
    folder = tmp_path_factory.mktemp("quantized") / "run"
    train_and_evaluate(configured(fields), folder)
    return folder


def assert_same_adapters(folder, other, tolerance):
    found, expected = (jax.tree.leaves(jaxdec.load_arrays(x).params) for x in (folder, other))
    for x, y in zip(found, expected, strict=True):
        np.testing.assert_allclose(x, y, atol=tolerance, rtol=0)


def test_a_quantized_run_resumes_to_the_bit_and_is_exported(run, fields, tmp_path):
    copy = shutil.copytree(run, tmp_path / "copy")
    (copy / "summary.json").unlink()
    shutil.rmtree(copy / "checkpoints" / "4")
    train_and_evaluate(configured(fields), copy)
    assert_same_adapters(copy, run, 0)
    assert not (copy / "frozen").exists()
    trained = logits(jaxdec.load(copy).model)
    for format, options in (("huggingface", {}), ("peft", {"lora_rank": 8, "quantize": "nf4"})):
        done = runs.call("export", str(copy), str(tmp_path / format), f"--format={format}")
        assert done.returncode == 0, done.stderr
        exported = from_pretrained(tmp_path / format, **options)
        np.testing.assert_allclose(logits(exported), trained, atol=1e-4)


@pytest.mark.weekly("tensor", reason="finetune_test.py compares a sharded run with the simulation")
@pytest.mark.parametrize("style", ["fsdp", "tensor"])
def test_a_sharded_quantized_run_matches_simulation(style, run, fields, tmp_path):
    sharded = {"lift": "mesh", "mesh.model": 2, "model_parallel": style}
    train_and_evaluate(configured(fields | sharded), tmp_path)
    assert_same_adapters(tmp_path, run, 2e-4)


@pytest.mark.weekly(reason="repeats the test of that name in finetune_test with quantized weights")
def test_the_host_engine_matches_simulation(run, fields, tmp_path, start):
    flags = [f"--config.{name}={value}" for name, value in (fields | {"engine": "host"}).items()]
    command = "jaxdec", "--config=finetune:fast", f"--workdir={tmp_path}/a"
    job = start(2, *command, *flags)
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err
    assert_same_adapters(tmp_path / "a", run, 2e-4)


@pytest.mark.weekly(reason="repeats two tests of finetune_test with quantized weights")
@pytest.mark.parametrize(
    "engine",
    [{"engine": "peers"}, {"engine": "async", "local_steps": None, "topology.name": "complete"}],
    ids=["peers", "async"],
)
def test_the_other_engines_check_their_memory_and_learn(engine, fields, tmp_path, hub, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)
    monkeypatch.setattr(device_memory, "limit", lambda: 10**9)
    longer = {"steps": 16, "wire_dtype": "int8"}
    summary = train_and_evaluate(configured(fields | engine | longer), tmp_path / "run")
    assert summary["eval/loss"] < 5.2  # It starts above log(260) = 5.6.


def test_a_run_that_is_too_large_names_settings_that_fit(fields, tmp_path, monkeypatch):
    fields = fields | {"model.quantize": None, "data.context": 512, "batch_size": 16}

    def size(changes):
        return device_memory.step_bytes(
            build(configured(fields | changes, ""), abstract=True).program
        )

    available = size({}) // 3
    monkeypatch.setattr(device_memory, "limit", lambda: available)
    monkeypatch.setattr("jaxdec.data.huggingface.Repository.weight_files", None)  # No download.
    with pytest.raises(ConfigError, match=r"which is 75 % of its memory; it needs") as refusal:
        train_and_evaluate(configured(fields, ""), tmp_path / "run")
    assert not (tmp_path / "run").exists()
    flags = re.findall(r"--config\.(\S+)", str(refusal.value))
    assert flags == ["model.remat=True", "accumulate=8"]
    assert size({"model.remat": True, "accumulate": 8}) <= available


@pytest.mark.parametrize(
    ("available", "remedy"),
    [(9e9, r"set XLA_CLIENT_MEM_FRACTION=0\.9 "), (8e9, "try the model's remat=True")],
)
def test_fit_checks_its_memory_too(available, remedy, monkeypatch):
    monkeypatch.setattr(device_memory, "limit", lambda: available)
    monkeypatch.setattr(device_memory, "step_bytes", lambda run: 10**10)
    model = from_pretrained(tiny_llama.folder(), lora_rank=2)
    train, options = {"inputs": TOKENS, "labels": TOKENS}, dict(nodes=1, batch_size=2, steps=1)
    with pytest.raises(ConfigError, match=f"a step needs 10 GB on each device, .*{remedy}"):
        jaxdec.fit(model, jaxdec.make_loss(), train=train, optimizer=optax.sgd(1.0), **options)


def test_processes_on_one_gpu_are_not_advised_to_take_all_of_it(monkeypatch):
    monkeypatch.setattr(device_memory, "limit", lambda: 375)
    monkeypatch.setattr(device_memory, "step_bytes", lambda run: 400)
    with mock.patch.dict("os.environ", clear=True):
        gpus.rehearse_pod([gpus.View("a", ["0"])] * 2, 0)
        with pytest.raises(ConfigError, match=r"set XLA_CLIENT_MEM_FRACTION=0\.45 "):
            device_memory.check(None)


def test_the_deprecated_variable_is_not_set_beside_the_new_one(monkeypatch):
    monkeypatch.setenv("XLA_PYTHON_CLIENT_MEM_FRACTION", "0.5")
    monkeypatch.setattr(device_memory, "limit", lambda: 6)
    monkeypatch.setattr(device_memory, "step_bytes", lambda run: 10)
    with pytest.raises(ConfigError, match=r"50 % .* XLA_CLIENT_\S+ .* instead of XLA_PYTHON_"):
        device_memory.check(None)


@pytest.mark.parametrize(
    ("available", "advice"),
    [
        (1024, "with --config.nodes=2 --config.batch_size=4$"),
        (256, "nodes=1 --config.batch_size=2 --config.data.context=256, but .* 621 of the 1,203 "),
    ],
)
def test_fewer_nodes_come_before_shorter_rows(available, advice, fields, tmp_path, monkeypatch):
    """A prompt has 63 tokens, so a row of 256 holds 194 of the 401 tokens of its answer."""
    records = [tiny_llama.chat(x * 44, "a" * 400) for x in "123"]
    path = tiny_llama.write_records(tmp_path / "long.jsonl", records)
    fields = fields | {"data.files": path, "data.test_files": None, "data.context": 512}
    fields |= {"nodes": 4, "accumulate": 2, "model.dtype": "bfloat16"}
    monkeypatch.setattr(device_memory, "limit", lambda: available * 10**6)
    monkeypatch.setattr(
        device_memory,
        "step_bytes",
        lambda x: x.settings.nodes * x.settings.config.data.context * 10**6,
    )
    config = configured(fields)
    config.local_steps = 2
    with pytest.raises(ConfigError, match=advice):
        device_memory.check(build(config, abstract=True).program, lambda x: build(x, abstract=True))


@pytest.mark.weekly("simulate-True")
@pytest.mark.parametrize(("lift", "is_changed"), [("mesh", False), ("simulate", True)])
def test_a_device_holds_the_frozen_weights_once(lift, is_changed, tmp_path):
    """The loss counts the embeddings whenever it is traced, and the callback after a step."""
    weights = tiny_llama.weights()
    weights["model.embed_tokens.weight"] = np.resize(
        weights["model.embed_tokens.weight"], (311, 16)
    )
    folder = tiny_llama.write(tmp_path / "model", weights, vocab_size=311)
    counts = []

    def count(*_):
        arrays = (x for x in jax.live_arrays() if x.shape == (311, 16))
        shards = [each for x in arrays for each in x.addressable_shards]
        buffers = {(x.device.id, x.data.unsafe_buffer_pointer()) for x in shards}
        counts.append(np.bincount([device for device, _ in buffers]).max())

    def loss(model, batch):
        count()
        return (model.features(batch) ** 2).mean()

    for _ in ("trains", "opens the finished run"):
        model = from_pretrained(folder, lora_rank=1, quantize="int8")
        if is_changed:
            model.norm.scale[...] *= 2
        jaxdec.fit(
            model, loss, train=TOKENS, test=TOKENS, optimizer=optax.sgd(0.1), nodes=2, batch_size=2,
            steps=1, lift=lift, callbacks=[count], workdir=tmp_path / "run",
        )  # fmt: skip
        del model
        gc.collect()
    assert set(counts) == {1}


@pytest.mark.parametrize("options", [{"dtype": "bfloat16"}, {"scan_layers": False}])
def test_adapters_are_merged_onto_the_rounded_or_the_original_weights(options, capsys):
    model = from_pretrained(tiny_llama.folder(), lora_rank=1, quantize="nf4", **options)
    nnx.update(model, jax.tree.map(lambda x: 0 * x + 0.1, nnx.state(model, nnx.LoRAParam)))

    def error(merge_onto):
        found = dict(publish.files(model, "huggingface", "float32", merge_onto))
        return max(
            np.abs(found["model.safetensors"][name] - x - 0.01 * ("_proj" in name)).max()
            for name, x in tiny_llama.weights().items()
        )

    assert error("original") < 1e-6 < 0.01 < (rounded := error("rounded"))
    assert capsys.readouterr().out == ""
    assert error(None) == rounded
    assert re.search("rounded to nf4.* --merge_onto=original", capsys.readouterr().out)
    model.norm.scale[...] *= 2
    with pytest.raises(ConfigError, match="would drop the changes"):
        error("original")
    with pytest.raises(ConfigError, match="needs the format 'huggingface'"):
        publish.check_options("peft", None, "original")


@pytest.mark.parametrize(("used", "device"), [(0, None), (700, "cpu")])
def test_a_copy_that_does_not_fit_goes_to_the_cpu(used, device, monkeypatch):
    gpu = mock.Mock(memory_stats=lambda: {"bytes_limit": 1000, "bytes_in_use": used})
    devices = {None: [gpu], "cpu": jax.local_devices(backend="cpu")}
    monkeypatch.setattr(jax, "local_devices", lambda backend=None: devices[backend])
    with device_memory.room_for({"w": np.ones(100, "f")}):
        assert jax.config.jax_default_device == (device and devices[device][0])


def test_peers_may_differ_in_their_dtypes_and_lengths_but_not_in_their_loss(fields):
    def peer(**own):
        return build(
            configured(fields | {"model.dtype": "float32", "data.context": 32} | own), abstract=True
        )

    first, notes = compatibility._first_identity(peer()), []
    assert not compatibility._code_changes(peer(**{"data.context": 16}), first, notes.append)
    assert not notes
    assert not compatibility._code_changes(peer(**{"model.dtype": "bfloat16"}), first, notes.append)
    assert "cannot compare the loss or model" in notes[0]
    assert compatibility._code_changes(peer(label_smoothing=0.1), first, notes.append)


def test_the_dtype_auto_is_that_of_the_devices_to_compile_for(fields, monkeypatch):
    monkeypatch.setattr(blocks, "fast_dtype", lambda x: "bfloat16" if x.id else "float32")
    built = [build(configured(fields), abstract=True, devices=[x]) for x in jax.devices()[:2]]
    assert [x.program.origin.dtype for x in built] == ["float32", "bfloat16"]


def test_exports_read_only_the_weights_that_they_need(run, fields, tmp_path):
    flags = "--format=huggingface", "--merge_onto=original"
    assert runs.call("export", str(run), str(tmp_path / "merged"), *flags).returncode == 0
    result = jaxdec.load(run)
    weights = pathlib.Path(fields["model.pretrained"], "model.safetensors")
    weights.rename(tmp_path / "aside")
    try:
        done = runs.call("export", str(run), str(tmp_path / "adapter"), "--format=peft")
    finally:
        (tmp_path / "aside").rename(weights)
    assert done.returncode == 0, done.stderr
    merged, adapted = (logits(from_pretrained(tmp_path / x)) for x in ("merged", "adapter"))
    np.testing.assert_allclose(merged, adapted, atol=1e-5)
    assert np.abs(merged - logits(pickle.loads(pickle.dumps(result)).model)).max() > 0.01
    result.export(tmp_path / "arrays.safetensors")
