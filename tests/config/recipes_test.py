"""Every file in configs/ builds and lowers its step, with no data set and no model allocated."""

import importlib
import inspect
import itertools
import re

import jax
import numpy as np
import pytest

from configs import default, quickstart
from jaxdec import algorithms, data, models, topology
from jaxdec.config import factories, settings, validate
from jaxdec.config.completion import complete_config
from jaxdec.data import placeholders
from jaxdec.data.parallel_text.translation import END, PairsDataset, SentencePairs, Texts
from jaxdec.errors import ConfigError
from jaxdec.loop import lifecycle
from jaxdec.run.build import build
from jaxdec.tools import sweep as sweeps
from tests import ROOT
from tests.support import papers, runs, tiny_llama

FILES = sorted(path.stem for path in (ROOT / "configs").glob("[!_]*.py"))
SWEPT = sorted(set(FILES) - {"default", "quickstart"})
# The arguments that each recipe accepts after a colon. The first is the default.
ARGUMENTS = {
    "cifar10": ("resnet20", "vgg16"),
    "imagenet_decentlam": ("2k", "8k", "16k", "32k"),
    "llama": ("1b", "7b"),
    "llama_20m": ("8", "4", "1"),
    "slow_links": ("short", "streaming", "sparse", "gossip"),
    "transformer_wmt14": ("base", "big"),
}
ONLY_SWEPT = {"adpsgd_fashion_mnist": ("clock",), "stdlib_gpt": ("small",)}
RATE = {"algorithm.learning_rate": None}
CASES = [
    (name, *arguments)
    for name in FILES
    for arguments in ([(a,) for a in ARGUMENTS[name]] if name in ARGUMENTS else [()])
] + [
    ("adpsgd_fashion_mnist", "clock"),
    ("stdlib_gpt", "small"),
    ("stdlib_gpt", "large"),
    ("gpt2_small", "fast"),
    ("pretrain", "124m"),
    ("pretrain", "1b"),
    ("transformer_wmt14", "fast"),
    ("adpsgd_imagenet", "fast"),
]
# The recipes for clusters. recipe_runs_test.py trains all recipes, but with small sizes.
LARGE = [
    ("gpt2_small",),
    ("imagenet_accumulated_adam",),
    ("imagenet_decentlam", "2k"),
    ("llama", "1b"),
    ("llama", "7b"),
    ("transformer_wmt14", "base"),
]
# The arguments of `Gpt` that only the config of a published model sets.
FROM_PRETRAINED = (
    *("biases", "head_size", "layer_kinds", "norm_epsilon"),
    *("qk_norm", "rope_scaling", "score_divisor"),
)
PARAMETERS = {
    ("adpsgd_imagenet",): 25_557_032,
    ("cifar10", "resnet20"): 269_722,
    ("cifar10", "vgg16"): 14_728_266,
    ("gpt2_small",): 124_475_904,
    ("imagenet_accumulated_adam",): 25_557_032,
    ("imagenet_decentlam", "2k"): 25_557_032,
    ("llama", "1b"): 1_100_048_384,
    ("llama", "7b"): 7_241_732_096,
    ("llama_20m", "8"): 20_403_520,
    ("pretrain", "124m"): 123_587_328,
    ("pretrain", "1b"): 1_071_998_976,
    ("stdlib_gpt",): 1_057_152,
    ("transformer_wmt14", "base"): 63_045_632,
    ("transformer_wmt14", "big"): 214_171_648,
    ("wide_resnet",): 10_961_370,
}


def _config(name, *arguments, **fields):
    config = importlib.import_module(f"configs.{name}").get_config(*arguments)
    config.mesh.model = min(config.mesh.model, 2)  # the tests have only eight devices
    config.mesh.data = min(config.mesh.data, 2)
    if config.model.pretrained:
        config.model.pretrained, config.data.context = tiny_llama.folder(), 64
    config.update_from_flattened_dict(fields)
    return config


def _fields(config, prefix=""):
    """The names of all fields, dotted."""
    for name in config:
        if hasattr(config[name], "items"):
            yield from _fields(config[name], f"{prefix}{name}.")
        else:
            yield prefix + name


def _types(tree):
    return jax.tree.map(lambda x: (x.shape, str(x.dtype)), tree)


def _swept(name):
    """Returns a sweep's runs as (arguments of get_config, fields). Each must have a label."""
    added = []
    sweep = importlib.import_module(f"configs.{name}").sweep
    sweep(lambda *arguments, label, tune_on=None, **fields: added.append((arguments, fields)))
    return added


@pytest.fixture
def no_data(monkeypatch):
    """Data sets fail to open."""

    def refuse(name, *args, **fields):
        raise AssertionError(f"{name} was opened")

    monkeypatch.setattr(factories, "_load", refuse)


@pytest.mark.parametrize("case", CASES, ids=":".join)
def test_overriding_an_interval_does_not_change_the_field_that_it_follows(case):
    config = _config(*case, eval_every=7, checkpoint_every=11, log_every=13)
    assert (config.steps, config.eval_every, config.checkpoint_every) == (
        _config(*case).steps,
        7,
        11,
    )


@pytest.mark.parametrize(
    ("variant", "fields", "rate"),
    [
        ("scaled", {}, 0.018),
        ("scaled", {"model.width": 176}, 0.009),
        ("scaled", {"algorithm.learning_rate": 0.5, "model.width": 176}, 0.5),
        ("int2", {"model.width": 176}, 0.009),
        ("fast", {"model.width": 176}, 0.01),
    ],
)
def test_a_scaled_learning_rate_follows_the_width_unless_it_is_given(variant, fields, rate):
    assert _config("pretrain", variant, **fields).algorithm.learning_rate == pytest.approx(rate)


@pytest.mark.parametrize("size", ["124m", "1b"])
@pytest.mark.parametrize("nodes", [1, 3, 8, 20])
def test_pretraining_keeps_the_tokens_per_peer_and_per_parameter(size, nodes):
    config = _config("pretrain", size, nodes=nodes)
    tokens = config.batch_size * config.data.context
    assert tokens / nodes == pytest.approx(50_000, rel=0.02)
    assert config.steps * tokens / PARAMETERS["pretrain", size] == pytest.approx(20, rel=0.05)
    assert config.accumulate == _config("pretrain", size).accumulate


def test_a_recipes_limit_on_the_hub_lapses_with_fixed_local_steps_but_a_users_does_not():
    fixed = _config("pretrain", "1b", local_steps=30)
    assert settings.resolve(fixed).config.outer.hub_gb_per_hour is None
    assert settings.resolve(_config("pretrain", "1b")).open_config.outer.hub_gb_per_hour == 120
    fixed.outer.hub_gb_per_hour = 120.0
    with pytest.raises(ConfigError, match=r"hub_gb_per_hour=120.0 .* needs"):
        settings.resolve(fixed)


def test_only_a_run_that_reads_no_tokens_assumes_a_vocabulary(tmp_path):
    config = _config("pretrain", "124m", **{"data.data_dir": str(tmp_path)})
    assert factories.make_dataset(config, abstract=True).classes == 50_257
    with pytest.raises(ConfigError, match="jaxdec data prepare tokens"):
        factories.make_dataset(config)
    (tmp_path / "corpus").mkdir()
    with pytest.raises(ConfigError, match=r"data.vocabulary is not set"):
        factories.make_dataset(config, abstract=True)


@pytest.mark.slow
@pytest.mark.weekly("imagenet_decentlam:16k", "imagenet_decentlam:32k")
@pytest.mark.usefixtures("no_data")
@pytest.mark.parametrize("case", CASES, ids=":".join)
def test_a_config_builds_without_its_data_and_model(case):
    config = _config(*case)
    assert set(_fields(config)) - {"batch_per_node"} == set(_fields(default.get_config()))
    run = build(config, abstract=True)
    params = jax.tree.leaves(run.program.model.params)
    assert all(isinstance(leaf, jax.ShapeDtypeStruct) for leaf in params)
    assert case not in PARAMETERS or sum(leaf.size for leaf in params) == PARAMETERS[case]


@pytest.mark.slow
@pytest.mark.weekly(
    "gpt2_small",
    "imagenet_accumulated_adam",
    "transformer_wmt14:*",
    "imagenet_decentlam:2k",
    "llama:7b",
)
@pytest.mark.usefixtures("no_data")
@pytest.mark.parametrize("case", LARGE, ids=":".join)
def test_its_step_lowers_without_its_data_and_model(case):
    config = _config(*case)
    run = build(config, abstract=True)
    state, metrics = run.program.lower(run.program.phases[0]).out_info
    assert _types(state) == _types(run.program.abstract_state())
    assert metrics["train/loss_nodes"].shape == (config.nodes,)


@pytest.mark.weekly("simulate-model1")
@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [{}, {"model.name": "resnet20", "model.width": 4, "model.count": 1}]
)
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_what_is_lowered_is_the_step_of_the_run(lift, model):
    config = quickstart.get_config()
    config.update_from_flattened_dict(
        {"lift": lift, "accumulate": 2, "model.hidden": None if model else (32,), **model}
    )
    run, abstract = build(config), build(config, abstract=True)
    state, batch = (
        run.program.initial_state(),
        run.program.placement.put_batch(next(run.data.batches())),
    )
    ours = abstract.program.abstract_state(), abstract.program.abstract_batch()
    assert _types(ours) == _types((state, batch))
    if lift == "mesh":
        placed = jax.tree.map(lambda x: x.sharding, (state, batch))
        assert jax.tree.map(lambda x: x.sharding, ours) == placed
    lowered = run.program.train_step().lower(state, batch, phase=2)
    assert abstract.program.lower(2).as_text() == lowered.as_text()


@pytest.mark.slow
def test_each_shape_of_sentence_pairs_is_lowered_as_the_run_has_it(monkeypatch):
    lengths = np.random.default_rng(0).integers(2, 30, (2, 400))
    texts = [Texts.of([[5] * (length - 1) + [END] for length in side]) for side in lengths]
    pairs = SentencePairs(*texts, shape=(29, 29))
    found = PairsDataset(pairs, pairs, input_shape=(29, 29), classes=50)
    small = {"batch_size": 480, "model.layers": 1, "model.width": 8, "model.mlp": 8}
    config = _config("trans_de_en", **small)
    monkeypatch.setattr(factories, "_load", lambda *args: found)
    run = build(config)
    assert run.program.batch_shapes == 4
    assert run.program.executables == 4 * len(set(run.program.phases))
    seen = {batch["labels"].shape[2]: batch for batch in itertools.islice(run.data.batches(), 60)}
    assert len(seen) == 4
    for shape, length in enumerate(sorted(seen)):
        batch = run.program.placement.put_batch(seen[length])
        assert _types(run.program.abstract_batch(shape)) == _types(batch)
    lowered = run.program.train_step().lower(run.program.initial_state(), batch, phase=1)
    assert run.program.lower(1, shape).as_text() == lowered.as_text()


@pytest.mark.slow
@pytest.mark.weekly("transformer_wmt14", "decentlam_fashion_mnist")
@pytest.mark.usefixtures("no_data")
@pytest.mark.parametrize("name", SWEPT)
def test_a_sweep_holds_distinct_runs_that_are_valid(name):
    added = _swept(name)
    known = {*_fields(default.get_config()), "batch_per_node"}
    found, checked = set(), []
    for arguments, fields in added:
        assert fields.keys() <= known
        config = _config(name, *arguments, **fields)
        found.add(config.to_json())
        if (
            config.seed == 0 and (arguments, fields | RATE) not in checked
        ):  # Neither affects a check.
            checked.append((arguments, fields | RATE))
            validate.validate(config, abstract=True)
    assert len(found) == len(added)
    assert len({fields["seed"] for _, fields in added}) >= 3
    assert {a for a, _ in added if a} == {(a,) for a in (ARGUMENTS | ONLY_SWEPT).get(name, ())}


@pytest.mark.parametrize("name", sorted(set(FILES) - {"default"}))
def test_a_header_has_the_command_and_what_to_expect(name):
    header = importlib.import_module(f"configs.{name}").__doc__
    assert re.search(f"Run: jaxdec (train|launch \\S+) --config={name}", header)
    assert "Expect: " in header
    assert name not in SWEPT or ("Claim: " in header and "Hardware: " in header)
    assert all(argument in header for argument in ARGUMENTS.get(name, ()))


@pytest.mark.parametrize("name", ARGUMENTS)
def test_without_an_argument_a_config_is_the_first(name):
    assert _config(name) == _config(name, ARGUMENTS[name][0])


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("16k", "data.name='imagenet2012' is not prepared in"),
        ("4k", "batch '4k' is unknown; append one of :2k, :8k, :16k, :32k"),
    ],
)
def test_an_argument_follows_the_file(argument, message, tmp_path):
    done = runs.call(
        "train",
        f"--config=configs/imagenet_decentlam.py:{argument}",
        f"--workdir={tmp_path / 'run'}",
        f"--config.data.data_dir={tmp_path}",
    )
    assert done.returncode == 2
    assert message in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize("case", [case for case in CASES if case[-1] in ("8k", "vgg16", "32k")])
def test_steps_and_learning_rate_follow_the_batch(case):
    one, two = _config(*case), _config(*case)
    two.batch_size *= 2
    assert two.algorithm.learning_rate == 2 * one.algorithm.learning_rate
    for before, after in (
        (one.steps, two.steps),
        (one.schedule.warmup_steps, two.schedule.warmup_steps),
        (one.eval_every, two.eval_every),
    ):
        assert after == pytest.approx(before / 2, abs=1)


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({}, "hierarchical gossip: groups of 4 nodes on a host average first"),
        ({"wire_dtype": "int8"}, "each node sends its own model, because of wire_dtype='int8'"),
    ],
)
def test_a_run_says_whether_its_gossip_is_hierarchical(fields, line):
    config = _config("gpt2_small", nodes=8, **{"model.layers": 1}, **fields)
    assert line in "\n".join(lifecycle._introduction(build(config, abstract=True), None))


@pytest.mark.parametrize("name", ["adpsgd_imagenet", "imagenet_decentlam"])
@pytest.mark.parametrize(
    "fields", [{}, {"nodes": 16}, {"batch_size": 1024}, {"steps": 50}], ids=str
)
def test_the_warm_up_and_the_drops_follow_the_length_of_the_run(name, fields):
    config = _config(name, **fields)
    steps = config.schedule.warmup_steps, *config.schedule.boundaries
    np.testing.assert_allclose(steps, np.array([5, 30, 60, 80]) / 90 * config.steps, atol=1)
    assert min(config.eval_every, config.checkpoint_every) >= 1
    assert _config(name, **{"schedule.boundaries": (7,)}).schedule.boundaries == (7,)


@pytest.mark.parametrize(
    ("name", "nodes", "per_host", "zero_scale"),
    [("transformer_wmt14", 16, 4, None), ("imagenet_accumulated_adam", 32, 8, False)],
)
def test_a_sweep_has_the_rows_of_its_published_table(name, nodes, per_host, zero_scale):
    """These are tables 2 and 3 of arXiv 2410.11998."""
    configs = [_config(name, *arguments, **fields) for arguments, fields in _swept(name)]
    ring, complete = ("alternating_exponential_ring", per_host), ("complete", None)
    gossiping = itertools.product(["accumulated_adamw", "decentralized_adamw"], [ring, complete])
    found = {(x.algorithm.name, (x.topology.name, x.topology.local)) for x in configs}
    sgp = [("decentralized_adamw", ("one_peer_exponential", None))] * (name == "transformer_wmt14")
    assert found == {*gossiping, ("allreduce", ring), *sgp}
    assert {(x.nodes, x.model.zero_scale) for x in configs} == {(nodes, zero_scale)}


def test_the_wide_resnet_reshuffles_recalibrates_and_pairs_its_nodes_as_its_source_does():
    for _, fields in _swept("wide_resnet"):
        config = _config("wide_resnet", **fields)
        assert (config.data.partition, config.recalibrate_batches) == ("reshuffled", 20)
        if config.topology.name == "one_peer_exponential":
            graph = topology.by_name(n=8, **factories.topology_fields(config))
            for step in range(3):
                pairs = np.eye(8) + np.eye(8)[np.arange(8) ^ 2**step]
                np.testing.assert_array_equal(graph.matrix(step), pairs / 2)


@pytest.mark.parametrize("size", ["base", "big", "fast"])
@pytest.mark.parametrize(("median", "spread"), [(22, 0.8), (24, 0.7), (28, 0.5)])
def test_translation_has_the_epochs_and_the_real_tokens_of_the_paper(size, median, spread):
    """The lengths are log-normal, with WMT14's mean of about 31 tokens."""
    sample = 200_000
    config = _config("transformer_wmt14", size)
    dataset = placeholders.PairsOutline(sample, 10, 37_000, median, spread).dataset()
    dataset = dataset.packed(config.data.pack) if size == "fast" else dataset
    parts = np.array_split(np.arange(sample), config.nodes)
    batches = settings.resolve(config).batches(dataset, parts)
    epochs = config.steps / batches.steps_per_epoch * sample / 4_500_000
    assert epochs == pytest.approx(20, rel=0.06)
    tokens = (dataset.train.sources.lengths.sum() + dataset.train.targets.lengths.sum()) / 2
    real = config.nodes * batches.real_tokens
    assert real == pytest.approx(tokens / batches.steps_per_epoch, rel=0.02)
    assert 24_000 <= real <= 26_500


@pytest.mark.parametrize("nodes", [8, 16, 32, 64])
@pytest.mark.parametrize("size", ["base", "big", "fast", "tiny"])
def test_translation_starts_on_the_gpus_of_the_paper(size, nodes, monkeypatch):
    outline = placeholders.PairsOutline(20_000, 10, 37_000, median=24, spread=0.7)
    monkeypatch.setitem(placeholders.OUTLINES, "wmt14_en_de", outline)
    config = _config("transformer_wmt14", size, nodes=nodes, lift="mesh")
    devices = jax.devices()[:1] * nodes
    resolved, builtin = validate.validate(config, abstract=size != "tiny", devices=devices)
    if size == "fast":
        batches = resolved.batches(builtin.dataset, builtin.parts)
        assert (builtin.batch_shapes, nodes * batches.padded_tokens) == (1, 24_576)


def test_an_elastic_translation_keeps_its_rows_on_any_number_of_nodes():
    assert _config("transformer_wmt14", "fast", nodes=64, elastic=True).data.pack == 256


@pytest.mark.parametrize(
    ("case", "highest", "lowest"),
    [
        (("adpsgd_imagenet",), 1.6, 1.6e-3),
        (("gpt2_small",), 6e-4, 6e-5),
        (("imagenet_accumulated_adam",), 1.5e-3, 1e-5),
        (("imagenet_decentlam", "2k"), 0.8, 0.8e-3),
        (("imagenet_decentlam", "32k"), 12.8, 0.0),
        (("transformer_wmt14", "base"), 7e-4, 7e-4 * (4000 / 113_000) ** 0.5),
    ],
)
def test_the_learning_rate_goes_where_the_recipe_says(case, highest, lowest):
    config = _config(*case)
    schedule = factories.make_schedule(config)
    assert schedule(0) == 0
    assert schedule(config.schedule.warmup_steps) == pytest.approx(highest)
    assert schedule(config.steps) == pytest.approx(lowest, rel=1e-4)


@pytest.mark.parametrize(
    ("section", "table", "given"),
    [
        ("algorithm", algorithms.NAMES, {"gossip", "learning_rate", "gossip_momentum"}),
        ("data", data.NAMES, {"data_dir", "pretrained", "revision", "base"}),
        ("model", models.NAMES, {"self", "input_shape", "classes", "rngs", *FROM_PRETRAINED}),
        ("topology", topology.NAMES, {"n"}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_every_field_of_every_name_is_in_the_default_config(section, table, given):
    fields = set(default.get_config()[section].keys())
    for name, factory in table.items():
        if isinstance(factory, type):
            factory = vars(factory)["__init__"]
        missing = set(inspect.signature(factory).parameters) - given - fields
        assert not missing, (name, missing)


@pytest.mark.parametrize("case", CASES, ids=":".join)
def test_a_recipe_takes_any_number_of_steps(case):
    config = _config(*case)
    config = complete_config(config)
    for config.steps in (*range(1, 200), 2000, 2001, 4000):
        validate._check_fields(config)


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", SWEPT)
def test_no_sweep_of_a_recipe_warns(name):
    assert len(sweeps._listed(name, [])) == len(_swept(name))


@pytest.mark.slow
@pytest.mark.parametrize("recipe", papers.METHODS)
def test_a_tiny_sweep_has_the_methods_of_the_real_one_which_takes_fewer_nodes(recipe):
    def method(config):
        algorithm = config.algorithm.to_dict() | {"learning_rate": None}
        return config.engine, config.topology.name, algorithm

    tiny = [config for _, config in sweeps.read(papers.tiny(recipe))]
    real = [x.config for x in sweeps._listed(recipe, [("nodes", "4")]) if x.config.seed == 0]
    assert list(map(method, tiny)) == list(map(method, real))
    assert [settings.resolve(x).topology.n for x in real] == [4] * papers.METHODS[recipe]
