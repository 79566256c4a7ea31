"""Models with cuDNN attention train and evaluate as they do with XLA's attention."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.xla.gpu import cudnn as rules
from tests import ON_GPUS
from tests.support import cudnn
from tests.support.combinations import covering

pytestmark = pytest.mark.oldest

DATA = {"x": np.random.default_rng(0).normal(size=(20, 4, 16)).astype(np.float32)}
PLACEMENTS = {
    "simulated": dict(lift="simulate"),
    "node by node": dict(lift="simulate", vmapped=False),
    "mesh": dict(lift="mesh"),
    "data": dict(lift="mesh", mesh={"data": 2}),
    "fsdp": dict(lift="mesh", mesh={"data": 2, "model": 2}),
    "tensor": dict(lift="mesh", mesh={"model": 2}, model_parallel="tensor"),
}


@pytest.fixture(autouse=True)
def stand_in(monkeypatch):
    if not ON_GPUS:
        cudnn.install(monkeypatch)
    elif float(jax.devices()[0].compute_capability) < 8:
        pytest.skip("cuDNN's attention needs compute capability 8.0")


class Attention(nnx.Module):
    def __init__(self):
        init = nnx.with_partitioning(nnx.initializers.normal(0.3), (None, "model"))
        with nnx.use_eager_sharding(False):
            linear = functools.partial(nnx.Linear, 16, 16, kernel_init=init, rngs=nnx.Rngs(0))
            self.q, self.k, self.v = linear(), linear(), linear()
        self.bias = nnx.Param(jnp.zeros((1, 2, 4, 4)))


def loss(implementation, model, batch):
    projected = (layer(batch["x"]) for layer in (model.q, model.k, model.v))
    q, k, v = (x.reshape(-1, 4, 2, 8).astype(jnp.bfloat16) for x in projected)
    bias = model.bias[...].astype(jnp.bfloat16)
    y = jax.nn.dot_product_attention(q, k, v, bias, is_causal=True, implementation=implementation)
    return ((y.astype(jnp.float32).reshape(batch["x"].shape) - batch["x"]) ** 2).mean()


@functools.cache
def trained(implementation, placement, frozen):
    """Returns the change of each parameter, and the test loss."""
    result = jaxdec.fit(
        Attention(),
        functools.partial(loss, implementation),
        train=DATA,
        test=DATA,
        trainable=nnx.PathContains("q") if frozen else None,
        optimizer=optax.sgd(0.5),
        nodes=2,
        batch_size=16,
        steps=2,
        verbose=False,
        **PLACEMENTS[placement],
    )
    before, after = (jax.tree.leaves(nnx.state(each)) for each in (Attention(), result.model))
    changes = [np.asarray(y) - x for x, y in zip(before, after, strict=True)]
    return changes, result.summary["eval/loss"]


@pytest.mark.weekly("mesh-True", "data-False", "tensor-False", "node by node-False")
@pytest.mark.slow
@pytest.mark.parametrize(("placement", "frozen"), covering(PLACEMENTS, [True, False]))
@pytest.mark.gpu("simulated-False")
@pytest.mark.gpu("tensor-False", cards=4)
@pytest.mark.gpu("fsdp-False", cards=8)
def test_own_cudnn_attention_trains_like_xla(placement, frozen):
    changes, test_loss = trained("cudnn", placement, frozen)
    expected, expected_loss = trained("xla", "simulated", frozen)
    np.testing.assert_allclose(test_loss, expected_loss, rtol=2e-3)
    for ours, theirs in zip(changes, expected, strict=True):  # bfloat16 has 8 significant bits.
        np.testing.assert_allclose(ours, theirs, atol=0.03 * np.abs(theirs).max() + 1e-3)


@pytest.mark.slow
def test_a_bias_works_with_sharded_heads_outside_shard_map():
    """The host engine compiles a node's step in this way."""
    rules.register_rules()
    mesh = jaxdec.nodes.make_mesh(1, model=2)
    q = jnp.asarray(DATA["x"].reshape(-1, 4, 2, 8), jnp.bfloat16)
    bias = q[:1, :, :, :4].swapaxes(1, 2)

    def attend(implementation, q, bias):
        return jax.nn.dot_product_attention(q, q, q, bias, implementation=implementation)

    sharded = jax.device_put(q, jax.NamedSharding(mesh, jax.P(None, None, "model")))
    with jax.set_mesh(mesh):
        ours = jax.jit(functools.partial(attend, "cudnn"))(sharded, bias)
    np.testing.assert_allclose(np.float32(ours), np.float32(attend("xla", q, bias)), atol=0.05)


@pytest.mark.slow
@pytest.mark.gpu(cards=2, only=True)
def test_nodes_keep_the_shardings_of_an_explicit_mesh():
    mesh = jax.make_mesh((2,), ("node",), (jax.sharding.AxisType.Explicit,))
    nodes = jaxdec.Nodes(mesh, jaxdec.topology.complete(2))
    batch = jax.device_put(DATA["x"].reshape(-1, 4, 2, 8), jax.NamedSharding(mesh, jax.P("node")))

    def gradients(implementation):
        def loss(w, x):
            q = (x @ w).astype(jnp.bfloat16)
            y = jax.nn.dot_product_attention(q, q, q, implementation=implementation)
            return (y.astype(jnp.float32) ** 2).mean()

        step = nodes.jit(lambda w, x: (w, jax.grad(loss)(w, x)), params=lambda w: w)
        state = nodes.stack(jnp.eye(8))
        with jax.set_mesh(mesh):
            return np.asarray(step(state, batch, phase=0)[1])

    np.testing.assert_allclose(gradients("cudnn"), gradients("xla"), atol=5e-3)


@pytest.mark.parametrize("implementation", ["cudnn", "xla"])
@pytest.mark.parametrize("lift", ["vmap", "node by node", "mesh", "shared devices", "Nodes"])
def test_a_step_registers_the_rules_only_if_it_calls_cudnn(lift, implementation, monkeypatch):
    rules.register_rules()
    calls = []
    monkeypatch.setattr(rules, "register_rules", lambda: calls.append(1))

    def step(q):
        return jax.nn.dot_product_attention(q, q, q, implementation=implementation)

    mesh, q = jaxdec.nodes.make_mesh(1), jnp.ones((1, 2, 4, 2, 8), jnp.bfloat16)
    if lift == "Nodes":
        nodes = jaxdec.Nodes(mesh, jaxdec.topology.complete(1))
        nodes.jit(step).lower(nodes.stack(q[0]), phase=None)
    elif lift == "node by node":
        jaxdec.nodes.simulate(step, vmapped=False).is_one_program(q)
    elif lift == "vmap":
        jaxdec.nodes.simulate(step, vmapped=True).trace(q)
    else:
        lifted = jaxdec.nodes.on_mesh if lift == "mesh" else jaxdec.nodes.on_shared_devices
        lifted(step, mesh).trace(q)
    assert bool(calls) == (implementation == "cudnn")


@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Explicit, jax.sharding.AxisType.Auto])
def test_only_an_explicit_mesh_registers_the_rules_before_any_trace(kind, monkeypatch):
    calls = []
    monkeypatch.setattr(rules, "register_rules", lambda: calls.append(1))
    jaxdec.Nodes(jax.make_mesh((1,), ("node",), (kind,)), jaxdec.topology.complete(1))
    assert bool(calls) == (kind is jax.sharding.AxisType.Explicit)


@pytest.mark.slow
def test_lora_in_bfloat16_keeps_flash_attention():
    rngs = nnx.Rngs(0)
    gpt = jaxdec.models.Gpt((8,), 32, layers=1, heads=2, width=16, dtype="bfloat16", rngs=rngs)
    gpt.blocks[0].qkv = nnx.LoRA(16, 2, 48, base_module=gpt.blocks[0].qkv, rngs=rngs)
    traced = jax.make_jaxpr(lambda model, x: model(x))(gpt, np.zeros((1, 8), np.int32))
    assert "dot_product_attention_fwd" in str(traced)
    assert gpt.describe_attention() == "attention: cuDNN flash attention"
