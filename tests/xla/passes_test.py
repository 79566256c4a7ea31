"""Each optimization leaves results unchanged, can be turned off, and avoids unknown code."""

import functools
import importlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.extend import core
from jax.interpreters import ad, batching, mlir

import jaxdec
from jaxdec import nodes
from jaxdec.errors import ConfigError
from jaxdec.trainer import arguments
from jaxdec.xla import compiler, passes
from jaxdec.xla.cpu import cpu_rewrites
from jaxdec.xla.scheduling import late_gather, overlap, sequential
from jaxdec.xla.tracing import jaxprs
from tests import ROOT

pytestmark = pytest.mark.oldest

RNG = np.random.default_rng(0)
WEIGHTS = list(RNG.normal(size=(4, 128, 128)).astype("f") / 12)
X = RNG.normal(size=(512, 128)).astype("f")
FSDP = dict(lift="mesh", mesh={"model": 2})
# For each pass, a run that it changes, and the function that applies it.
RUNS = {
    "cpu_rewrites": (dict(lift="simulate", vmapped=False), "cpu.cpu_rewrites._row_major_product"),
    "node_by_node": (dict(lift="simulate", vmapped=False), "simulation.per_node.split"),
    "late_gather": (FSDP, "scheduling.late_gather._with_barriers"),
    "sequential_products": (FSDP | dict(muon=True), "scheduling.sequential._chain"),
    "overlap": (dict(lift="mesh", topology="ring", nodes=4), "scheduling.overlap._starts"),
}


@pytest.fixture(autouse=True)
def optimized():
    """Turns on the optimizations of XLA that the other tests skip."""
    before = jax.config.read("jax_disable_most_optimizations")
    jax.config.update("jax_disable_most_optimizations", False)
    yield
    jax.config.update("jax_disable_most_optimizations", before)


def loss(weights, x):
    def layer(x, w):
        return x + jnp.tanh(x @ w)

    for w, apply in zip(weights, 2 * [layer, jax.checkpoint(layer)], strict=True):
        x = apply(x, w)
    return jnp.mean(x**2)


def train(muon=False, loss=loss, **fields):
    tx = optax.contrib.muon(0.02, ns_steps=2) if muon else optax.sgd(0.1, momentum=0.9)
    fields = dict(optimizer=tx, nodes=2, batch_size=512, steps=3, verbose=False) | fields
    return np.stack(jaxdec.fit(WEIGHTS, loss, train=X, **fields).model) - WEIGHTS


def count_calls(monkeypatch, path):
    module, name = path.rsplit(".", 1)
    module, calls = importlib.import_module(f"jaxdec.xla.{module}"), []
    original = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *a, **k: (calls.append(1), original(*a, **k))[1])
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_pass_changes_results_only_by_rounding(name, monkeypatch):
    fields, applies = RUNS[name]
    if name == "overlap":  # Gossips as on GPUs, in three parts.
        monkeypatch.setattr(compiler, "PARTS", {"cpu": 3})
        monkeypatch.setattr(compiler, "SMALLEST", 1)
        fields = fields | dict(optimizer="dsgd", algorithm={"learning_rate": 0.1, "order": "awc"})
    calls = count_calls(monkeypatch, applies)
    without = train(**fields, disable_passes=[name])
    assert not calls
    np.testing.assert_allclose(train(**fields), without, atol=1e-4 * np.abs(without).max())
    assert calls


@pytest.mark.slow
def test_fsdp_sees_into_the_new_implementation_of_checkpoint(monkeypatch):
    def scanned(weights, x):
        x, _ = lax.scan(lambda h, w: (jnp.tanh(h @ w), None), x, jnp.stack(weights))
        return loss(weights, x)

    expected = train(lift="simulate", loss=scanned)
    calls = count_calls(monkeypatch, "scheduling.late_gather.with_bodies")
    jax.config.update("jax_remat3", True)
    try:
        np.testing.assert_allclose(train(**FSDP, loss=scanned), expected, atol=1e-6)
    finally:
        jax.config.update("jax_remat3", False)
    assert calls


def test_every_pass_is_tested_and_documented():
    elsewhere = {"hierarchical_gossip", "second_stream", "shared_executables", "step_loop"}
    elsewhere |= {"packed_state", "data_on_device", "kernel_gradients", "fused_loss"}
    assert {*RUNS, *elsewhere} == set(passes.NAMES)
    assert all(f"| `{name}` |" in (ROOT / "docs/passes.md").read_text() for name in passes.NAMES)


def test_an_unknown_pass_is_named():
    with pytest.raises(ConfigError, match="the pass 'overlp' is unknown; did you mean overlap"):
        train(disable_passes="overlp")


@pytest.mark.parametrize(("disabled", "executables"), [((), 1), ("shared_executables", 3)])
def test_steps_share_an_executable_unless_that_is_turned_off(disabled, executables):
    ring = jaxdec.topology.ring(4)
    gossip, x = jaxdec.Gossip(ring), jnp.arange(4.0)
    step = nodes.simulate(lambda x, *, phase: x + gossip(x, phase), disable_passes=disabled)
    for t in range(3):
        x = step(x, phase=t)
    np.testing.assert_allclose(x, np.linalg.matrix_power(ring.matrix(0), 3) @ np.arange(4), 1e-6)
    assert step._cache_size() == executables


@pytest.mark.slow
@pytest.mark.parametrize("vmapped", [True, False])
@pytest.mark.parametrize("values", [(0, 1, 2, 3), (0, 0, 0, 3)])
@pytest.mark.parametrize("kind", [list, np.stack, jnp.stack])
def test_each_step_reads_its_own_row_of_a_table(kind, values, vmapped):
    """The rows are large enough for JAX to pass them as hidden arguments."""
    table = kind([np.full((32, 32), value, np.float32) for value in values])
    gossip = jaxdec.Gossip(jaxdec.topology.ring(4))

    def step(x, *, phase):
        return gossip(x, phase) + jax.jit(lambda x: x @ table[phase])(x)

    step = nodes.simulate(step, donate_argnums=(), vmapped=vmapped)
    assert [step(jnp.ones((4, 32)), phase=t)[0, 0] / 32 for t in range(4)] == list(values)


def test_a_table_that_only_some_rounds_read_is_noticed():
    gossip, table = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(4)), [0, 1, 0, 3, 0, 5]

    def step(x, *, phase):
        return gossip(x, phase) + (table[phase] if phase % 2 else 0)

    step = nodes.simulate(step, donate_argnums=())
    assert [step(jnp.ones(4), phase=t)[0] for t in range(6)] == table


# Stands for a primitive of a later JAX, which holds a linear function as its body.
future_p = core.Primitive("future_call")
future_p.def_abstract_eval(lambda x, body: x)
future_p.def_impl(lambda x, body: core.jaxpr_as_fun(body)(x)[0])
mlir.register_lowering(future_p, mlir.lower_fun(future_p.impl, multiple_results=False))
ad.deflinear2(future_p, lambda cotangent, _, body: [future_p.bind(cotangent, body=body)])
batching.defvectorized(future_p)


def with_future_call(x, w):
    return future_p.bind(x @ w, body=jax.make_jaxpr(jnp.negative)(x)) @ w


def _rewritten(rewrite, *args):
    return core.jaxpr_as_fun(rewrite(jax.make_jaxpr(with_future_call)(*args)))(*args)[0]


def _gathered(closed):
    jaxpr = late_gather.insert(closed.jaxpr, closed.jaxpr.invars[1:], lax.optimization_barrier)
    return core.ClosedJaxpr(jaxpr, closed.consts)


def _node_by_node(x, w):
    def f(x):
        return future_p.bind(x @ w, body=jax.make_jaxpr(jnp.negative)(x[None])) @ w

    return nodes.simulate(f, vmapped=False)(x[None])[0]


@pytest.mark.parametrize(
    ("name", "apply"),
    [
        ("cpu_rewrites", functools.partial(_rewritten, cpu_rewrites.rewrite)),
        ("late_gather", functools.partial(_rewritten, _gathered)),
        ("node_by_node", _node_by_node),
        ("overlap", overlap.interleave_collectives(with_future_call)),
        ("sequential_products", sequential.with_sequential_products(with_future_call)),
    ],
)
def test_a_pass_steps_aside_for_an_unknown_primitive(name, apply):
    x, w = X[:8], WEIGHTS[0]
    with pytest.warns(RuntimeWarning, match=f"'{name}' is skipped.*primitive future_call"):
        np.testing.assert_allclose(apply(jnp.asarray(x), w), -x @ w @ w, atol=1e-5)


COLLECTIVES = {
    "pbroadcast": lambda x: lax.pbroadcast(x, ("node",), 0),
    "pmax": lambda x: lax.pmax(x, "node"),
    "all_gather_invariant": lambda x: lax.all_gather(x, "node", to="invarying")[0],
    "psend": lambda x: lax.precv(
        lax.psend(x, "node", [(0, 1), (1, 0)]), jax.typeof(x), "node", [(0, 1), (1, 0)]
    ),
}


@pytest.mark.filterwarnings("ignore:jax.lax.p(send|recv) is deprecated")
@pytest.mark.parametrize("name", COLLECTIVES)
def test_every_collective_is_counted_and_checked_for_deadlocks(name):
    collective, x = COLLECTIVES[name], jnp.ones((2, 4))
    lifted = functools.partial(nodes.on_mesh, mesh=nodes.make_mesh(2))
    assert any(map(jaxprs.is_collective, jaxprs.walk(lifted(collective).trace(x).jaxpr.eqns)))
    with pytest.raises(ValueError, match="would deadlock"):
        lifted(lambda x: lax.cond(x[0] > 0, collective, lambda x: x, x)).trace(x)


def test_jax_still_has_the_names_that_estimates_rely_on():
    def work(f, *args):
        return sum(map(jaxprs.work_of, jax.make_jaxpr(f)(*args).eqns))

    x, image = jnp.ones((4, 4)), jnp.ones((1, 1, 4))
    assert work(lambda x: lax.scan(lambda h, _: (h @ x, None), x, length=3), x) == 3 * 2 * 4**3
    assert work(lambda x: lax.conv(x, x, (1,), "VALID"), image) == 2 * 4
    for copy in (jnp.copy, lambda x: x.astype(jnp.bfloat16)):
        tx = optax.GradientTransformation(copy, lambda g, state, _: (g, state + 1))
        assert jaxdec.algorithms.copies.find(tx, x, copy(x), x) == {0: 0}


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        dict(lift="mesh"),
        dict(lift="simulate"),
        dict(engine="async", topology="complete_bipartite"),
    ],
    ids=str,
)
def test_deterministic_reaches_the_compiler(fields, monkeypatch):
    """An invalid option shows that the step is compiled with the options for its platform."""
    request = arguments.parse(WEIGHTS, loss, train=X, nodes=2, deterministic=True, **fields)
    monkeypatch.setattr(compiler, "IF_DETERMINISTIC", {"cpu": compiler.IF_DETERMINISTIC["gpu"]})
    options = request.build().program.placement.compiler_options
    assert options["xla_gpu_deterministic_ops"]
    assert np.isfinite(train(**fields, deterministic=True)).all()
    monkeypatch.setattr(compiler, "IF_DETERMINISTIC", {"cpu": {"xla_invalid": True}})
    with pytest.raises(jax.errors.JaxRuntimeError, match="xla_invalid"):
        train(**fields, deterministic=True)
