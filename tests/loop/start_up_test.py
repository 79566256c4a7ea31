"""On a GPU, a run initializes its model and compiles its other programs beside its step."""

import threading

import jax
import numpy as np
import pytest
from flax import nnx
from jax._src import compiler

import jaxdec
from jaxdec import engines
from jaxdec.errors import ConfigError
from jaxdec.loop import lockstep
from jaxdec.run import program
from jaxdec.run.build import build
from jaxdec.run.program import Program
from jaxdec.xla.calls import background
from tests import ON_GPUS
from tests.support import runs
from tests.support.card import Card

pytestmark = pytest.mark.slow


def config_of(**fields):
    config = jaxdec.default_config()
    config.update(nodes=2, batch_size=8, steps=2, lift="simulate", eval_examples=10, eval_batch=4)
    config.update(data={"name": "digits"}, model={"name": "mlp"}, topology={"name": "ring"})
    config.update(fields)
    return config


def trained(config, folder=None):
    return engines.train(build(config), folder)


@pytest.fixture
def card(monkeypatch):
    if ON_GPUS:
        return None
    card = Card(monkeypatch)
    card.memory = 2**32
    return card


@pytest.mark.gpu
def test_the_model_is_initialized_while_the_step_compiles(card, monkeypatch, tmp_path):
    compiles, overlapped = threading.Event(), []
    compile_, initialize = background._compile, program.params_on_host
    monkeypatch.setattr(background, "_compile", lambda x: (compiles.set(), compile_(x)))

    def waiting(model):
        overlapped.append(compiles.wait(runs.HANGS))
        return initialize(model)

    monkeypatch.setattr(program, "params_on_host", waiting)
    trained(config_of(), tmp_path)
    assert overlapped == [True]
    trained(config_of(steps=3, restore=str(tmp_path)), tmp_path / "longer")
    assert overlapped == [True]  # A checkpoint has its own weights.


@pytest.mark.gpu
@pytest.mark.parametrize("is_partitionable", [True, False])
def test_the_initial_weights_are_those_of_the_built_model(card, monkeypatch, is_partitionable):
    states, initial_state = [], Program.initial_state

    def noting(self):
        states.append(jax.device_get(initial_state(self).params))
        return initial_state(self)

    monkeypatch.setattr(Program, "initial_state", noting)
    with jax.threefry_partitionable(is_partitionable):
        trained(config_of(seed=3))
        model = jaxdec.models.Mlp((8, 8, 1), 10, rngs=nnx.Rngs(3))
    expected = jax.tree.leaves(jaxdec.models.functional(model).params)
    for found, right in zip(jax.tree.leaves(states[0]), expected, strict=True):
        np.testing.assert_allclose(found, np.stack([right] * 2), rtol=1e-6)


@pytest.mark.gpu("small", "single steps")
@pytest.mark.gpu("recalibration", long=True)
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"disable_passes": "step_loop", "scored_nodes": (0,)},
        {"model": {"name": "resnet20"}, "recalibrate_batches": 1, "disable_passes": "step_loop"},
    ],
    ids=["small", "single steps", "recalibration"],
)
@pytest.mark.weekly("recalibration")
def test_evaluations_and_checks_are_compiled_before_the_first_step(card, monkeypatch, fields):
    names, obtain, train = [], compiler.compile_or_get_cached, lockstep.train

    def noting(backend, module, *args, **kwargs):
        names.append(module.operation.attributes["sym_name"].value)
        return obtain(backend, module, *args, **kwargs)

    monkeypatch.setattr(compiler, "compile_or_get_cached", noting)
    monkeypatch.setattr(lockstep, "train", lambda *x: (names.append("start"), train(*x)))
    result = trained(config_of(**fields))
    assert np.isfinite(result.summary["eval/loss"])
    assert names.count("jit__largest_on_device") <= 1  # An earlier test may have compiled it.
    late = set(names[names.index("start") + 1 :])
    assert not late & {f"jit_{x}" for x in ("scores", "evaluate_batch", "lifted", "distance")}


def test_compiler_options_take_effect_on_one_gpu(card):
    text = (
        "xla_gpu_graph_min_graph_size=7,xla_tpu_scoped_vmem_limit_kib=9,xla_dump_max_hlo_modules=3"
    )
    trained(config_of(compiler_options=text))
    expected = {"xla_gpu_graph_min_graph_size": 7, "xla_dump_max_hlo_modules": 3}
    assert card.options["jit_train_steps"].items() >= expected.items()


def test_one_device_refuses_a_wrong_option_of_its_platform_and_warns_of_an_unknown_one(card):
    with pytest.raises(ConfigError, match="No such compile option: 'xla_gpu_typo'; use options"):
        build(config_of(compiler_options="xla_gpu_typo=1"))
    with pytest.warns(UserWarning, match="this gpu ignores xla_jf_spmd_threshold"):
        run = build(config_of(compiler_options="xla_jf_spmd_threshold=1"))
    assert "xla_jf_spmd_threshold" not in run.program.placement.compiler_options
