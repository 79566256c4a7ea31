"""The private names that jaxdec uses exist, and the core also works in a JAX that lacks them."""

import functools
import inspect
import pkgutil
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from etils.epath import gpath
from jax import lax
from jax._src.cudnn import fused_attention_stablehlo
from jax._src.interpreters import mlir, pxla
from jax.interpreters import batching
from ml_collections import FieldReference

import jaxdec
from jaxdec.gossip import stack_inspection
from jaxdec.models import attention
from jaxdec.run import schedules
from jaxdec.xla import internals, passes
from jaxdec.xla.gpu import cudnn
from jaxdec.xla.simulation import node_vmap
from tests.support.bytecode import renamed

pytestmark = pytest.mark.oldest

DATA = np.arange(8, dtype=np.float32)
STEPS = 4


def fit(train=DATA, **options):
    """Returns the scalar that gradient descent moves towards the data's mean."""
    return jaxdec.fit(
        jnp.zeros(()),
        lambda w, batch: jnp.mean((w - batch) ** 2) / 2,
        train=train,
        optimizer=optax.sgd(0.5),
        **dict(nodes=2, batch_size=8, steps=STEPS, verbose=False) | options,
    ).model


def assert_trains(**options):
    np.testing.assert_allclose(fit(**options), DATA.mean() * (1 - 0.5**STEPS), rtol=1e-6)


def look_again(patch, module, *names):
    """Gives cached functions an empty cache for the rest of the test."""
    for name in names:
        patch.setattr(module, name, functools.cache(getattr(module, name).__wrapped__))


def without_cudnn(remove):
    def removed(patch):
        look_again(patch, cudnn, "register_rules")
        remove(patch)

    return removed


def without_variable(function, name):
    def removed(patch):
        look_again(patch, stack_inspection, "_verify_jax_detectors", "_verify_optax_detectors")
        plain = inspect.unwrap(function)
        patch.setattr(plain, "__code__", renamed(plain.__code__, name, "renamed"))

    return removed


def hide(patch, kind, name):
    """Hides an attribute of a class's instances from jaxdec. The library itself still needs it."""

    def get(self, wanted):
        if wanted == name and sys._getframe(1).f_globals["__name__"].startswith("jaxdec."):
            raise AttributeError(name, name=name)
        return object.__getattribute__(self, wanted)

    patch.setattr(kind, "__getattribute__", get)


@pytest.fixture
def rename(request):
    """Renames a class for the rest of the test, which `monkeypatch` cannot undo."""

    def renaming(kind):
        request.addfinalizer(functools.partial(setattr, kind, "__name__", kind.__name__))
        kind.__name__ = "Renamed"

    return renaming


FORWARD = fused_attention_stablehlo._dot_product_attention_fwd_p_wrapper
CUDNN = {
    "cuDNN's primitive": without_cudnn(
        lambda x: x.delattr(fused_attention_stablehlo, "_dot_product_attention_bwd_p_wrapper")
    ),
    "cuDNN's lowering": without_cudnn(lambda x: x.delitem(mlir._lowerings, FORWARD)),
    "cuDNN's vmap rule": without_cudnn(
        lambda x: x.delitem(batching.fancy_primitive_batchers, FORWARD)
    ),
}
CONSTANTS = {
    "_lowering": lambda x: hide(x, jax.stages.Lowered, "_lowering"),
    "const_args": lambda x: hide(x, pxla.MeshComputation, "const_args"),
}
REMOVALS = CUDNN | CONSTANTS
REMOVALS |= {
    "_cache_size": lambda x: x.delattr(type(jax.jit(abs)), "_cache_size"),
    "MultiSteps' state": without_variable(optax.MultiSteps.update, "state"),
    "cond's pred": without_variable(lax.cond, "pred"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REMOVALS)
def test_a_plain_fit_trains_without_a_warning(name, monkeypatch):
    REMOVALS[name](monkeypatch)
    assert_trains()


@pytest.mark.parametrize("name", CUDNN)
def test_a_gpu_warns_and_takes_xlas_attention(name, monkeypatch):
    monkeypatch.setattr(attention, "_cuda_capability", lambda: 8.0)
    assert attention.cudnn_obstacle(True, jnp.bfloat16, 64) is None
    CUDNN[name](monkeypatch)
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    with pytest.warns(RuntimeWarning, match="lacks the known rules of cuDNN"):
        assert "cannot use cuDNN" in attention.cudnn_obstacle(True, jnp.bfloat16, 64)


@pytest.mark.parametrize("name", CONSTANTS)
def test_programs_whose_constants_are_hidden_are_never_equal(name, monkeypatch):
    lowered = jax.jit(jnp.sin).lower(1.0)
    assert internals.program_key(lowered) == internals.program_key(lowered)
    CONSTANTS[name](monkeypatch)
    with pytest.warns(RuntimeWarning, match="equal programs are compiled separately"):
        assert internals.program_key(lowered) != internals.program_key(lowered)


def test_steps_that_cannot_be_compared_share_no_program(monkeypatch):
    CONSTANTS["const_args"](monkeypatch)
    step = jaxdec.nodes.simulate(lambda x, phase: 2 * x)
    with pytest.warns(RuntimeWarning, match="equal programs are compiled separately"):
        results = [step(jnp.zeros(2), phase=phase).tolist() for phase in range(3)]
    assert results == [[0, 0]] * 3
    assert step._cache_size() == 3


@pytest.mark.parametrize("name", ["_prim", "RematTraced"])
def test_the_passes_skip_a_checkpoint_that_they_cannot_open(name, rename):
    jax.config.update("jax_remat3", True)
    try:
        jaxpr = jax.make_jaxpr(jax.checkpoint(lambda x: x * x))(1.0).jaxpr
    finally:
        jax.config.update("jax_remat3", False)
    assert passes.understands("overlap", jaxpr)
    [equation] = jaxpr.eqns
    if name == "_prim":
        equation.params["renamed"] = equation.params.pop("_prim")
    else:
        rename(type(equation.params["_prim"]))
    with pytest.warns(RuntimeWarning, match="'overlap' is skipped"):
        assert not passes.understands("overlap", jaxpr)


@pytest.mark.parametrize("lacks", ["vmap rules", "jaxprs"])
def test_nodes_warn_and_train(lacks, monkeypatch):
    if lacks == "jaxprs":
        hide(monkeypatch, jax.stages.Traced, "jaxpr")
    else:
        look_again(monkeypatch, node_vmap, "_extend")
        monkeypatch.delitem(batching.fancy_primitive_batchers, lax.conv_general_dilated_p)
    nodes = jaxdec.Nodes(jaxdec.nodes.make_mesh(2), jaxdec.topology.complete(2))
    step = nodes.jit(lambda w, x: w + x.sum(), params=lambda w: w)
    with pytest.warns(RuntimeWarning, match=f"lacks the known {lacks}"):
        w = step(step(nodes.stack(0.0), DATA, phase=0), 0 * DATA, phase=1)
    assert w.tolist() == [14, 14]


def test_local_steps_need_no_variable_of_optax(monkeypatch):
    expected = fit(local_steps=2)
    REMOVALS["MultiSteps' state"](monkeypatch)
    assert fit(local_steps=2) == expected


def test_schedules_follow_the_run_whatever_their_states_are_called(monkeypatch, rename):
    look_again(monkeypatch, schedules, "_schedule_states")
    rate = optax.linear_schedule(1.0, 0.0, 10)
    injected = optax.inject_hyperparams(optax.scale)(rate)
    tx = optax.chain(optax.add_decayed_weights(rate), optax.scale_by_schedule(rate), injected)
    state = tx.init(1.0)
    for each in state[0], state[1], state[2].hyperparams_states["step_size"]:
        rename(type(each))
    update, _ = tx.update(1.0, schedules.at_step(state, jnp.int32(5), jnp.int32(0)), 1.0)
    assert update == (1 + 0.5) * 0.5 * 0.5


def test_a_field_reference_keeps_its_value_and_its_operations_apart():
    """`config/warmup.py` depends on all of this."""
    plus = types.SimpleNamespace(fn=lambda x, y: x + y, args=[FieldReference(2)])
    field = FieldReference(1, op=plus)
    assert (field.get(), field._value, field._ops) == (3, 1, [plus])
    assert (field * 2)._value is field
    field.set(5)
    assert (field.get(), field._ops) == (5, [])


def test_etils_reads_its_variable_again_once_its_cache_is_cleared(monkeypatch, request):
    request.addfinalizer(gpath._is_tf_installed.cache_clear)
    monkeypatch.setattr(gpath.importlib.util, "find_spec", lambda name: name)
    for value in "10":
        monkeypatch.setenv("EPATH_USE_TF", value)
        gpath._is_tf_installed.cache_clear()
        assert gpath._is_tf_installed() == (value == "1")


@pytest.mark.parametrize(
    "name",
    [
        "orbax.checkpoint:CheckpointManager._wait_for_checkpointers",
        "orbax.checkpoint:type_handlers.NumpyHandler._open_and_write",
        "nats.aio.client:Client._connect_to_server",
        "jax._src.compiler:compile_or_get_cached",  # The watchdog looks for this file.
    ],
)
def test_a_name_exists_whose_loss_would_raise_no_error(name):
    assert callable(pkgutil.resolve_name(name))
