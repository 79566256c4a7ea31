"""float16 trains with a loss scale on each node, which follows a plain loop in NumPy."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.experimental import io_callback
from safetensors.numpy import load_file

import jaxdec
from experiments.float16 import run as study
from jaxdec.errors import TrainingDivergedError
from jaxdec.models.attention import attend
from jaxdec.run import gradient
from jaxdec.run.build import build
from jaxdec.run.precision import needs_loss_scale, with_loss_scale
from jaxdec.run.tasks import chunked, loss_scale
from jaxdec.run.tasks.tracing import make_objective
from jaxdec.tools.export import export
from jaxdec.xla.tracing import flops

pytestmark = pytest.mark.slow

# Each node's gradient. Without a scale, float16 rounds the first to zero.
SLOPES = np.float32([2**-27, 1, 3, 12])
INTERVAL = 3


@pytest.fixture(autouse=True)
def frequent_overflows(monkeypatch):
    monkeypatch.setattr(loss_scale, "GROWTH_INTERVAL", INTERVAL)


def line(model, slopes):
    return model["w"].astype(jnp.float32) * slopes.mean()


def fit_line(loss=line, slopes=SLOPES, **fields):
    usual = dict(optimizer=optax.sgd(1.0), nodes=4, topology="isolated", allow_unstable=True)
    usual |= dict(batch_size=24, steps=8, log_every=1, lift="simulate", verbose=False)
    train = jaxdec.each_node(lambda node: slopes[[node] * 24])
    return jaxdec.fit({"w": np.zeros((), np.float16)}, loss, train=train, **usual | fields)


def plain_loop(slope, steps, accumulate=1):
    """Returns a node's scale, share of overflows and gradient in each step."""
    scale, good, rows = 2.0**15, 0, []
    for _ in range(steps):
        first, overflows = scale, 0
        for _ in range(accumulate):
            good += 1
            if scale * slope / accumulate > 65504:
                good, overflows = 0, overflows + 1
                while scale * slope / accumulate > 65504:
                    scale /= 2
            elif good == INTERVAL:
                scale, good = scale * 2, 0
        rows.append([first, overflows / accumulate, slope])
    return np.array(rows).T


def logged(result, name):
    return np.array(list(result.history[f"train/{name}_nodes"].values())).T


@pytest.mark.parametrize(("lift", "accumulate"), [("simulate", 1), ("mesh", 2)])
def test_each_node_has_its_own_scale(lift, accumulate):
    result = fit_line(lift=lift, accumulate=accumulate)
    expected = np.stack([plain_loop(x, 8, accumulate) for x in SLOPES], axis=1)
    assert 0 < expected[1].mean() < 0.5
    for name, values in zip(
        ("loss_scale", "overflow_share", "gradient_norm"), expected, strict=True
    ):
        np.testing.assert_array_equal(logged(result, name), values)
    weights = [result.node(i)["w"] for i in range(4)]
    np.testing.assert_array_equal(weights, np.float16(-expected[2].sum(axis=1)))


@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_loss_may_call_the_host_although_only_some_nodes_repeat(lift):
    calls = []

    def loss(model, slopes):
        io_callback(calls.append, None, slopes)
        return line(model, slopes)

    found, expected = (fit_line(each, steps=2, lift=lift) for each in (loss, line))
    assert len(calls) >= 2 * len(SLOPES)
    jax.tree.map(np.testing.assert_array_equal, found.model, expected.model)
    np.testing.assert_array_equal(logged(found, "loss_scale"), logged(expected, "loss_scale"))


def test_the_scale_stops_growing_at_its_limit():
    assert logged(fit_line(steps=40), "loss_scale").max() == 2**24


@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_nodes_whose_backward_pass_is_shared_use_the_lowest_scale(lift):
    def pooled(model, slopes):
        return jax.lax.pmean(model["w"].astype(jnp.float32), "node") * slopes.mean()

    norms = logged(fit_line(pooled, lift=lift), "gradient_norm")
    np.testing.assert_array_equal(np.unique(norms), [4])


def test_the_gradient_of_value_fn_is_scaled_too():
    def update(grads, state, params, *, value_fn, **_):
        return optax.tree.scale(-(2.0**27), jax.grad(value_fn)(params)), state

    optimizer = optax.GradientTransformationExtraArgs(lambda _: (), update)
    assert fit_line(optimizer=optimizer, steps=1).node(0)["w"] == -1


def test_value_fn_repeats_an_overflow_and_has_second_derivatives():
    def parabola(model, slopes):
        return model["w"].astype(jnp.float32) ** 2 / 2

    def update(grads, state, params, *, value_fn, **_):
        slope, curvature = jax.value_and_grad(lambda w: jax.grad(value_fn)({"w": w})["w"])(64.0)
        return {"w": slope + curvature}, state

    optimizer = optax.GradientTransformationExtraArgs(lambda _: (), update)
    assert fit_line(parabola, optimizer=optimizer, steps=1).node(0)["w"] == 64 + 1


def test_the_scale_can_be_turned_off():
    result = fit_line(scale_float16_loss=False, steps=1)
    assert "train/loss_scale" not in result.history
    np.testing.assert_array_equal(logged(result, "gradient_norm")[:, 0], np.float16(SLOPES))


@pytest.mark.parametrize(
    ("predict", "is_needed"),
    [
        (lambda w, x: x @ w, False),
        (lambda w, x: (x @ x.T) @ w, False),
        (lambda w, x: jax.lax.stop_gradient(x @ w.astype(x.dtype)) * w, False),
        (lambda w, x: x @ w.astype(x.dtype), True),
        (jax.checkpoint(lambda w, x: x @ w.astype(x.dtype)), True),
    ],
    ids=["data", "frozen layer", "teacher", "cast", "remat"],
)
def test_only_a_backward_pass_in_float16_gets_a_scale(predict, is_needed):
    x = np.ones((2, 2), np.float16)
    made = make_objective(np.ones(2, "f"), lambda w, x: jnp.float32(predict(w, x)).sum(), x)
    assert needs_loss_scale(made, x) == is_needed


@pytest.mark.parametrize(
    ("repeats", "slope", "expected", "exponent"),
    [(False, 12, 0, 14), (True, 12, 12, 12), (True, 1e7, np.inf, 15)],
    ids=["zeros", "repeated", "no scale helps"],
)
def test_the_gradient_and_the_scale_after_an_overflow(repeats, slope, expected, exponent):
    batch = np.float32([slope])
    made = with_loss_scale(
        make_objective({"w": np.ones((), np.float16)}, line, batch), repeats=repeats
    )
    given = made.pure.params, made.initial_statistics, {}, batch, jax.random.key(0)
    (_, grads), statistics, _ = jax.jit(gradient.make_gradient(made))(*given)
    assert (grads["w"], statistics.scale.exponent) == (expected, exponent)


@pytest.mark.parametrize(("name", "repeats"), [("decentlam", False), ("gradient_tracking", True)])
def test_a_built_in_model_takes_zeros_only_if_its_algorithm_tolerates_them(name, repeats):
    config = jaxdec.default_config()
    config.model.name, config.model.dtype, config.algorithm.name = "cnn", "float16", name
    config.topology.name = "complete"
    made = build(config, abstract=True).program.objective
    assert (made.scales_loss, made.repeats_overflows) == (True, repeats)


@pytest.mark.gpu(cards=2)
def test_the_devices_of_a_node_agree_although_their_copies_differ():
    mesh = jax.sharding.Mesh(jax.devices()[:2], ("model",))
    copies = list(map(jax.device_put, np.array([False, True]), mesh.devices))
    flag = jax.make_array_from_single_device_arrays((), jax.NamedSharding(mesh, jax.P()), copies)
    with jax.set_mesh(mesh):
        agreed = jax.jit(loss_scale._on_any_device)(flag)
    assert [np.asarray(shard.data) for shard in agreed.addressable_shards] == [True, True]


def sharpness_aware(gossip):
    def update(grads, state, w, *, value_fn, phase, key=None):
        uphill = w + 0.01 * grads / optax.tree.norm(grads)
        return gossip(w, phase, key) - 0.1 * jax.grad(value_fn)(uphill), state

    return optax.GradientTransformationExtraArgs(lambda _: (), update)


SENSITIVE = {"lbfgs": optax.lbfgs(), "prodigy": optax.contrib.prodigy(), "sam": sharpness_aware}
LAYOUTS = {
    "simulated": dict(lift="simulate"),
    "mesh": dict(lift="mesh"),
    "fsdp": dict(lift="mesh", mesh=dict(model=2), model_parallel="fsdp"),
}


@pytest.mark.gpu("sam-fsdp", cards=4)
@pytest.mark.gpu("lbfgs-fsdp", "prodigy-fsdp", cards=4, long=True)
@pytest.mark.weekly(
    "lbfgs-mesh", "lbfgs-fsdp", "prodigy-simulated", "prodigy-fsdp", "sam-simulated", "sam-mesh"
)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("name", SENSITIVE)
def test_overflows_throughout_a_run_harm_no_optimizer(name, layout):
    """The nodes' noise differs, so that they overflow in different steps."""
    x, noise = np.tile(X, (2, 1)), np.concatenate([DATA["noise"], -DATA["noise"]])
    y = np.tile(DATA["y"], (2, 1))
    train = jaxdec.each_node(lambda node: {"x": x, "y": y + (8, 50)[node] * noise})

    def fit(dtype):
        def loss(w, batch):
            predicted = batch["x"].astype(dtype) @ w.astype(dtype)
            errors = predicted.astype("float32") - batch["y"]
            if name != "lbfgs":  # In any dtype, a permute would deadlock its line search.
                errors = jnp.roll(errors, 1, axis=0)
            return (errors**2).sum(axis=1).mean()

        def measure(progress):
            found.append(np.linalg.norm(x @ progress.model - y) / np.linalg.norm(y))

        found = []
        options = dict(nodes=2, batch_size=256, steps=100, log_every=50, verbose=False)
        options |= dict(optimizer=SENSITIVE[name], **LAYOUTS[layout])
        options |= dict(test={"x": x, "y": y}, eval_every=5, callbacks=[measure])
        result = jaxdec.fit(np.full((8, 16), 0.1, "f"), loss, train=train, **options)
        # The noise keeps the error moving, and Prodigy's most of all.
        return result, np.median(found[-5:])

    (result, error), (_, exact) = fit("float16"), fit("float32")
    print(f"relative error {error:.4f}, and {exact:.4f} in float32")
    assert logged(result, "overflow_share").min() > 0.05
    assert error < exact + 0.01 < 0.05


def test_a_run_that_keeps_overflowing_names_float16():
    with pytest.raises(TrainingDivergedError, match=r"not finite at step 1\b.* instead of float16"):
        fit_line(slopes=np.float32([1, 1, 1, 1e7]), optimizer=optax.sgd(0.0), steps=30)


def test_a_loss_that_is_not_finite_leaves_the_scale_and_is_reported():
    made = with_loss_scale(make_objective({"w": np.ones((), np.float16)}, line, SLOPES))
    given = made.pure.params, made.initial_statistics, {}, np.inf * SLOPES, jax.random.key(0)
    (_, grads), statistics, _ = jax.jit(gradient.make_gradient(made))(*given)
    assert not np.isfinite(grads["w"])
    assert statistics.scale.exponent == 15


def test_the_scale_survives_a_resize_and_is_not_exported(tmp_path):
    slopes, folder = np.float32([12] * 4), tmp_path / "run"
    fit = functools.partial(fit_line, slopes=slopes, workdir=folder, elastic=True, eval_every=4)
    with contextlib.suppress(ZeroDivisionError):
        fit(checkpoint_every=4, callbacks=[lambda progress: 1 / 0])
    scales = fit(checkpoint_every=4, nodes=3).history["train/loss_scale"]
    np.testing.assert_array_equal(list(scales.values()), plain_loop(12, 8)[0])
    assert jaxdec.load_arrays(folder).statistics == {}
    export(folder, tmp_path / "model.safetensors")
    assert load_file(tmp_path / "model.safetensors").keys() == {"w"}


def test_nodes_may_start_from_their_own_weights():
    model = jaxdec.each_node(lambda node: {"w": np.float16(node)[...]})
    options = dict(optimizer=optax.sgd(1.0), nodes=2, batch_size=2, steps=1, lift="simulate")
    result = jaxdec.fit(model, line, train=np.ones(2, "f"), verbose=False, **options)
    assert result.model["w"] == -0.5
    assert result.history["train/loss_scale"] == {1: 2**15}


X = np.random.default_rng(0).standard_normal((64, 8), np.float32)
DATA = {"x": X, "y": X @ np.linspace(-1, 1, 8 * 16, dtype=np.float32).reshape(8, 16)}
DATA["noise"] = 0.2 * np.random.default_rng(1).standard_normal((64, 16), np.float32)
SGD = optax.sgd(0.5, momentum=0.5)
METHODS = {
    "int2": dict(optimizer=SGD, topology="ring", wire_dtype="int2"),
    "decentlam": dict(
        optimizer="decentlam", algorithm=dict(learning_rate=0.5, momentum=0.5), topology="ring"
    ),
    "delayed": dict(optimizer=SGD, algorithm=dict(name="allreduce", delayed=True)),
    "ad_psgd": dict(optimizer=SGD, topology="ring", clock=dict(method="ad_psgd", seconds=0.1)),
}


def squared_error(model, batch):
    """The noise keeps the gradients from shrinking, so that a growing scale overflows."""
    return jnp.mean((model(batch["x"]).astype(jnp.float32) - batch["y"] - batch["noise"]) ** 2)


def fit_regression(method, **fields):
    model = nnx.Linear(8, 16, dtype=jnp.float16, rngs=nnx.Rngs(0))
    options = dict(nodes=4, batch_size=32, steps=60, log_every=20, lift="simulate", verbose=False)
    return jaxdec.fit(model, squared_error, train=DATA, **options | METHODS[method] | fields)


@pytest.mark.gpu("int2")
@pytest.mark.weekly("decentlam")
@pytest.mark.parametrize("method", METHODS)
def test_training_continues_through_overflows(method):
    result = fit_regression(method)
    assert result.history["train/overflow_share"][60] > 0.1
    assert squared_error(result.model, DATA) < 1.1 * np.mean(DATA["noise"] ** 2)


def test_a_killed_run_resumes_to_the_bit_with_equal_references(tmp_path):
    class KilledError(BaseException):
        pass

    def kill(progress):
        if progress.step == 40:
            raise KilledError

    fit = functools.partial(fit_regression, "int2", eval_every=20, checkpoint_every=20)
    whole = fit()
    with pytest.raises(KilledError):
        fit(workdir=tmp_path, callbacks=[kill])
    resumed = fit(workdir=tmp_path)
    np.testing.assert_array_equal(logged(resumed, "loss_scale"), logged(whole, "loss_scale"))
    for i in range(4):
        states = ((nnx.state(x.node(i)), x.optimizer_state(i)) for x in (resumed, whole))
        jax.tree.map(np.testing.assert_array_equal, *states)
    # A node of a ring has one reference for each neighbour.
    held = [
        {np.asarray(x["kernel"][...]).tobytes() for x in resumed.optimizer_state(i).link_references}
        for i in range(4)
    ]
    assert [len(held[i] & held[i - 1]) for i in range(4)] == [1] * 4
    assert len(set().union(*held)) == 4


def test_the_chunked_loss_keeps_the_gradients_of_unlikely_tokens():
    """Their probability is 2e-9, which float16 rounds to zero."""
    head = jnp.float16([[20], [0]])
    features, labels = jnp.ones((1, 2, 1), jnp.float16), jnp.zeros((1, 2), int)

    def score(logits, labels):
        return {"loss": optax.softmax_cross_entropy_with_integer_labels(logits, labels).sum()}

    def scaled(head):
        return 2.0**20 * chunked.sums(score, (2, 2), head, features, labels)["loss"]

    np.testing.assert_allclose(jax.grad(scaled)(head)[1], 2**21 * np.exp(-20), rtol=0.01)


def test_attention_has_the_gradient_of_float32_but_multiplies_in_float16():
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 4, 2, 8)).astype(np.float16)

    def total(q, k):
        return attend(q, k, v.astype(q.dtype), np.ones((1, 4, 4), bool)).astype(jnp.float32).sum()

    gradient = jax.jit(jax.grad(total, (0, 1)))
    assert flops.product_dtypes(gradient.trace(q, k).jaxpr.jaxpr) == {"float16"}
    np.testing.assert_allclose(gradient(q, k), gradient(*np.float32([q, k])), atol=0.01)


def test_the_study_found_the_loss_of_float32_only_with_the_scale():
    exact, scaled, unscaled = (study.values(row).mean() for row in study.ROWS)
    assert abs(scaled - exact) < 0.001 < 0.01 < unscaled - exact
