"""Each way in which the built-in models call cuDNN gives the values and gradients of attention."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from scipy import special

import jaxdec
from jaxdec.models import Gpt, Transformer, attention
from jaxdec.models.gpt import LayerKind
from jaxdec.trainer import arguments
from jaxdec.xla import internals
from jaxdec.xla.calls import determinism
from jaxdec.xla.gpu import deterministic_attention
from jaxdec.xla.tracing import flops
from tests import ON_GPUS
from tests.support import cudnn

pytestmark = pytest.mark.oldest

NEEDS_MASKS = pytest.mark.skipif(jax.__version_info__ < (0, 11, 1), reason="masks use XLA")
# Of the error's norm, relative to the array's. The dtypes have 8 and 11 significant bits.
TOLERANCES = {"bfloat16": 0.015, "float16": 0.002}


@pytest.fixture(autouse=True)
def stand_in(monkeypatch):
    if not ON_GPUS:
        cudnn.install(monkeypatch, capability=9.0)
    elif attention._cuda_capability() < 8:
        pytest.skip("cuDNN's attention needs compute capability 8.0")


def dense(q, k, v, d_out, seen):
    """Returns attention and its gradients for arrays [nodes, batch, length, heads, size]."""
    q, k, v, d_out = (np.float64(x).swapaxes(2, 3) for x in (q, k, v, d_out))
    group, scale, seen = q.shape[2] // k.shape[2], q.shape[-1] ** -0.5, seen[:, :, np.newaxis]
    k, v = (np.repeat(x, group, axis=2) for x in (k, v))
    weights = special.softmax(np.where(seen, scale * q @ k.mT, -1e30), axis=-1)
    out = weights @ v
    d_scores = scale * seen * weights * (d_out @ v.mT - (d_out * out).sum(-1, keepdims=True))
    shared = d_scores.mT @ q, weights.mT @ d_out
    d_k, d_v = (x.reshape(*x.shape[:2], -1, group, *x.shape[3:]).sum(3) for x in shared)
    return [x.swapaxes(2, 3) for x in (out, d_scores @ k, d_k, d_v)]


def assert_close(found, expected, tolerance):
    """Compares two dicts of arrays, and lists the errors of all of them if one is too large."""
    errors = {}
    for name, y in expected.items():
        x = np.float64(found[name])
        error = np.linalg.norm(x - y) / max(np.linalg.norm(y), 1e-3 * y.size**0.5)
        worst = tuple(map(int, np.unravel_index(np.abs(x - y).argmax(), y.shape)))
        errors[name] = error, f"most at {worst} of {y.shape}; {np.isnan(x).sum()} NaNs"
    listed = "\n".join(f"{name}: {error:.2g}, {where}" for name, (error, where) in errors.items())
    assert all(error < tolerance for error, _ in errors.values()), listed


def check(attend, seen, extra, heads=(2, 2), size=16, dtype="bfloat16", options=None):
    """Compares `attend(q, k, v, extra)` on simulated nodes with NumPy for the mask `seen`."""
    if size > 128 and int(attention._cuda_capability()) != 9:
        pytest.skip("large heads need compute capability 9")
    *rows, queries, keys = seen.shape
    shapes = [(queries, heads[0]), (keys, heads[1]), (keys, heads[1]), (queries, heads[0])]
    rng = np.random.default_rng(0)
    arrays = [rng.normal(size=(*rows, *x, size)).astype(jnp.dtype(dtype)) for x in shapes]

    def of_node(q, k, v, d_out, extra):
        out, backward = jax.vjp(lambda *x: attend(*x, extra), q, k, v)
        return out, *backward(d_out)

    simulated = jaxdec.nodes.simulate(of_node, vmapped=True, donate_argnums=())
    traced = jax.jit(simulated, compiler_options=options).trace(*arrays, extra)
    assert "dot_product_attention_bwd" in str(traced.jaxpr)
    results = traced.lower().compile()(*arrays, extra), dense(*arrays, seen)
    found, expected = (dict(zip(("out", "dq", "dk", "dv"), x, strict=True)) for x in results)
    assert_close(found, expected, TOLERANCES[dtype])


def masked(name, **fields):
    return pytest.param(fields, id=name, marks=NEEDS_MASKS)


def unmasked(name, **fields):
    return pytest.param(fields, id=name)


# cuDNN works on tiles of up to 128 tokens. The long cases hide whole tiles from some queries.
CAUSAL = [
    unmasked("float16", dtype="float16", length=129, heads=(6, 2), size=24),
    unmasked("one token", length=1),
    unmasked("size 256", length=130, heads=(2, 1), size=256),
    unmasked("size 136", length=30, size=136, dtype="float16"),
    unmasked("window", length=301, window=40, heads=(2, 1)),
    unmasked("window of 2", length=7, window=2, dtype="float16"),
    unmasked("window, size 256", length=140, window=64, heads=(2, 1), size=256),
    unmasked("deterministic", length=260, window=40, size=64, deterministic=True),
    unmasked("66000 rows", length=2, rows=(3, 22_000), heads=(1, 1), size=8),
    masked("packed", length=301, examples=[1, 140, 270], heads=(2, 1)),
    masked("packed, float16", length=264, examples=[130], dtype="float16", size=64),
    masked("packed, window", length=30, examples=[3, 20], window=5),
    masked("packed, size 256", length=140, examples=[130], heads=(2, 1), size=256),
    masked("packed, deterministic", length=140, examples=[130], size=64, deterministic=True),
]


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.weekly("*size*", "*deterministic", "packed, float16", "window of 2")
@pytest.mark.parametrize("case", CAUSAL)
def test_causal_attention_equals_numpy(case):
    fields = dict(case)
    length, rows = fields.pop("length"), fields.pop("rows", (2, 2))
    starts, size = fields.pop("examples", None), fields.pop("window", None)
    if fields.pop("deterministic", False) and ON_GPUS:
        fields["options"] = {"xla_gpu_deterministic_ops": True}
    positions = np.tile(np.arange(length, dtype=np.int32), (*rows, 1))
    for start in starts or ():  # Rows differ within a node, and between nodes.
        positions[0, 1, start:] = positions[1, 0, start:] = np.arange(length - start)
    back = np.arange(length)[:, np.newaxis] - np.arange(length)
    seen = (back >= 0) & (back <= positions[..., np.newaxis]) & (back < (size or length))
    layer = attention.CausalAttention(0.0, flash=True)

    def attend(q, k, v, positions):
        window = size and attention.Window(jnp.array(size), (size,))
        return layer(q, k, v, None, positions if starts else None, window)

    check(attend, seen, positions, **fields)


@NEEDS_MASKS
@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize(
    ("queries", "keys", "dtype"),
    [(13, 7, "bfloat16"), (40, 150, "float16"), (140, 140, "bfloat16")],
)
def test_attention_with_any_mask_equals_numpy(queries, keys, dtype):
    seen = np.random.default_rng(1).random((2, 2, queries, keys)) < 0.5
    seen[0, 0, :, :-3] = seen[0, 1, -2:] = seen[1, 0] = False  # Some queries see no key at all.
    check(attention.attend_with_cudnn, seen, seen, size=64, dtype=dtype)


TOKENS = np.random.default_rng(0).integers(1, 32, (2, 4, 12), np.int32)
SEGMENTS = (np.arange(12) >= np.arange(2, 10).reshape(2, 4, 1)) + np.int32(1)
SEGMENTS[..., -1] = 0
PAIRS = {"source": (TOKENS * (SEGMENTS > 0))[..., 1:], "target": TOKENS}
PACKED_PAIRS = PAIRS | {"source_segments": SEGMENTS[..., 1:], "target_segments": SEGMENTS}
SIZES = dict(heads=2, width=16, mlp=16)
KINDS = [LayerKind(3, 100.0), LayerKind(None, 100.0)]
GEMMA = functools.partial(Gpt, (12,), 32, 2, style="gemma3", layer_kinds=KINDS, **SIZES)
WMT = functools.partial(Transformer, (11, 12), 32, 1, dropout=0.0, **SIZES)
MODELS = {
    "windows": (functools.partial(GEMMA, remat=True), {}),
    "scanned windows": (functools.partial(GEMMA, scan_layers=True, remat=True), {}),
    "scanned, packed": (functools.partial(GEMMA, scan_layers=True), {"segments": SEGMENTS}),
    "equal layers": (functools.partial(Gpt, (12,), 32, 2, remat=True, **SIZES), {}),
    "transformer": (WMT, PAIRS),
    "packed transformer": (functools.partial(WMT, remat=True), PACKED_PAIRS),
}


def build(name, **fields):
    """Returns a model with large random weights, and a batch for each of two nodes."""
    make, columns = MODELS[name]
    rng = np.random.default_rng(0)
    shapes = nnx.eval_shape(lambda: make(**fields, rngs=nnx.Rngs(0)))
    model = jax.tree.map(lambda x: jnp.asarray(rng.normal(0, 0.3, x.shape), x.dtype), shapes)
    for layer in (*model.encoder, *model.decoder) if isinstance(model, Transformer) else ():
        layer.mlp.up.bias[...] += 3  # At ReLU's kink, rounding would change a gradient by much.
    return model, {"tokens": TOKENS} | columns


def loss(model, batch):
    if isinstance(model, Gpt):
        logits = model(batch["tokens"], segments=batch.get("segments"))
    else:
        logits = model(batch)
    return -(jax.nn.log_softmax(logits) * jax.nn.one_hot(batch["tokens"], 32)).sum(-1).mean()


def named(model):
    leaves = jax.tree.leaves_with_path(nnx.state(model))
    return {
        jax.tree_util.keystr(path, simple=True, separator="."): np.array(x) for path, x in leaves
    }


def skip_without_masks(name):
    if MODELS[name][1] and jax.__version_info__ < (0, 11, 1):
        pytest.skip("masks use XLA")


@pytest.mark.slow
@pytest.mark.gpu("scanned windows")
@pytest.mark.gpu("windows", "*packed", "*transformer", long=True)
@pytest.mark.weekly("transformer", "scanned, packed", "equal layers")
@pytest.mark.parametrize("name", MODELS)
def test_simulated_nodes_get_the_gradients_of_xla(name):
    skip_without_masks(name)
    model, batches = build(name, dtype="float16")
    assert model.describe_attention() == "attention: cuDNN flash attention"

    def gradients(model):
        stacked = jax.tree.map(lambda x: np.stack([x, -np.array(x)]), model)
        step = jaxdec.nodes.simulate(jax.grad(loss), vmapped=True, donate_argnums=())
        traced = jax.jit(step).trace(stacked, batches)
        assert ("dot_product_attention_bwd" in str(traced.jaxpr)) == model.flash_attention
        return named(traced.lower().compile()(stacked, batches))

    found = gradients(model)
    with jax.default_device("cpu"):
        expected = gradients(build(name, flash_attention=False)[0])
    assert_close(found, expected, 0.03)


@functools.cache
def changes(name, flash_attention, **placement):
    model, batches = build(name, dtype="float16", flash_attention=flash_attention)
    before, mesh = named(model), {x: placement.pop(x) for x in ("data", "model") if x in placement}
    result = jaxdec.fit(
        model,
        loss,
        train=jaxdec.each_node(lambda i: jax.tree.map(lambda x: x[i], batches)),
        optimizer=optax.sgd(1.0),
        nodes=2,
        batch_size=8,
        steps=1,
        verbose=False,
        **placement | ({"mesh": mesh} if mesh else {}),
    )
    return {name: x - before[name] for name, x in named(result.model).items()}


@pytest.mark.slow
@pytest.mark.gpu("scanned, packed-*", cards=8, long=True)
@pytest.mark.weekly("scanned windows-*", "*transformer-*")
@pytest.mark.parametrize(
    ("name", "placement"),
    [
        ("scanned, packed", dict(data=2, model=2, model_parallel="tensor")),
        ("scanned windows", dict(data=2, model=2)),
        ("packed transformer", dict(data=2, model=2)),
    ],
)
def test_sharded_nodes_train_as_with_xla(name, placement):
    skip_without_masks(name)
    assert_close(changes(name, True, lift="mesh", **placement), changes(name, False), 0.03)


@pytest.mark.slow
@pytest.mark.weekly("packed transformer-*")
@pytest.mark.parametrize(
    ("name", "rows", "placement"),
    [
        ("scanned, packed", 8, dict(mesh=dict(data=2, model=2), model_parallel="tensor")),
        ("scanned windows", 8, dict(mesh=dict(data=2))),
        ("packed transformer", 7, dict(mesh=dict(data=2, model=2))),
    ],
)
def test_sharded_nodes_score_an_own_loss_exactly(name, rows, placement):
    skip_without_masks(name)
    model, batches = build(name, dtype="float16")
    test = jax.tree.map(lambda x: np.concatenate(x)[:rows], batches)
    train = jax.tree.map(np.concatenate, batches)
    fields = dict(optimizer=optax.sgd(0.0), nodes=2, batch_size=8, eval_batch=3, lift="mesh")
    run = arguments.parse(model, loss, train=train, test=test, **fields, **placement).build()
    evaluation = run.evaluator.create()
    found = evaluation(*run.program.initial_model())
    expected = nnx.jit(loss)(build(name, flash_attention=False)[0], test)
    assert "eval/loss_is_estimate" not in found
    np.testing.assert_allclose([found["eval/loss"], *found["eval/loss_nodes"]], expected, 2e-3)
    assert [each.plan.bytes(1) < 100 for each in evaluation.test_sets] == [True]


@pytest.mark.slow
@pytest.mark.gpu("vmap")
@pytest.mark.gpu("node by node", "mesh", cards=4, long=True)
@pytest.mark.parametrize(
    "placement",
    [
        pytest.param(dict(lift="simulate"), id="vmap"),
        pytest.param(dict(lift="simulate", vmapped=False), id="node by node"),
        pytest.param(dict(lift="mesh", data=2), id="mesh"),
    ],
)
def test_a_deterministic_run_can_have_equal_layers(placement):
    if not ON_GPUS:
        pytest.skip("only the compiler for GPUs has deterministic kernels")
    found = changes("equal layers", True, deterministic=True, **placement)
    assert_close(found, changes("equal layers", True, **placement), 0.03)


@NEEDS_MASKS
@pytest.mark.slow
def test_a_mask_is_split_like_the_queries_outside_shard_map():
    """The host engine compiles a node's step in this way."""
    mesh = jaxdec.nodes.make_mesh(1, data=2)
    q = jnp.asarray(np.random.default_rng(0).normal(size=(4, 8, 2, 8)), "float16")
    positions = np.arange(8)[np.newaxis] % np.arange(2, 6)[:, np.newaxis]

    def attend(flash, q, positions):
        return attention.CausalAttention(0.0, flash)(q, q, q, None, positions)

    sharded = jax.device_put(q, jax.NamedSharding(mesh, jax.P("data")))
    with jax.set_mesh(mesh):
        found = jax.jit(functools.partial(attend, True))(sharded, positions)
    np.testing.assert_allclose(found, attend(False, q, positions), atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["scanned windows", "scanned, packed", "transformer"])
def test_flops_count_as_with_xla(name):
    skip_without_masks(name)

    def counted(flash_attention):
        model, batches = build(name, dtype="float16", flash_attention=flash_attention)
        batch = jax.tree.map(lambda x: x[0, :, :8], batches)
        jaxpr = jax.make_jaxpr(loss)(model, batch).jaxpr
        assert ("dot_product_attention_fwd" in str(jaxpr)) == flash_attention
        return flops.gradient_flops(jaxpr, [True] * len(jaxpr.invars)).total()

    assert counted(True) == counted(False)


@pytest.mark.parametrize(
    ("capability", "version", "length", "falls_back"),
    [(9.0, 91600, 4096, 0), (9.0, 91800, 4098, 1), (10.3, 91700, 8, 1), (10.0, 91800, 8, 0)],
)
def test_deterministic_attention_avoids_what_cudnn_refuses_or_stores(
    capability, version, length, falls_back, monkeypatch
):
    monkeypatch.setattr(attention, "_cuda_capability", lambda: capability)
    monkeypatch.setattr(internals, "cudnn_version", lambda: version)
    monkeypatch.setattr(attention, "_unpacked_with_cudnn", lambda q, *_: calls.append(q) or q)
    monkeypatch.setattr(determinism, "options", lambda _: {"xla_gpu_deterministic_ops": True})
    calls, layer = [], attention.CausalAttention(0.0, flash=True)

    def uses_cudnn(wrap=lambda f: f):
        calls.clear()
        x = jax.ShapeDtypeStruct((1, length, 1, 8), jnp.bfloat16)
        jax.eval_shape(wrap(lambda x: layer(x, x, x)), x)
        return bool(calls)

    assert uses_cudnn()
    assert uses_cudnn(deterministic_attention.with_marked_kernels) != falls_back
    with determinism.required(True):
        assert uses_cudnn() != falls_back
