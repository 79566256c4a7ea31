"""Tests which arrays each framework's adapter trains, carries between steps, and freezes."""

import functools
import pickle

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.models import Stateful, take_apart
from jaxdec.run.tasks.tracing import make_objective

X = np.float32([[4, 4], [6, 6]])


def fit(model, loss, **fields):
    """Takes two steps on two nodes, each of which sees X."""
    fields = {"optimizer": optax.sgd(0.0), "nodes": 2, "steps": 2, "log_every": 1} | fields
    return jaxdec.fit(model, loss, train=jaxdec.each_node(lambda _: X), batch_size=4, **fields)


def mean_output(model, x):
    return model(x).mean()


def norm(**fields):
    return nnx.BatchNorm(2, momentum=0.5, rngs=nnx.Rngs(0), **fields)


@pytest.mark.parametrize(
    ("given", "trainable", "expected"),
    [
        ((True, True), None, [False, False]),
        ((True, True), nnx.PathContains(1), [True, False]),
        ((True, False), None, [True, False]),
        ((False, False), nnx.PathContains(1), [False, False]),
    ],
    ids=["an earlier result", "frozen", "singled out", "frozen in training mode"],
)
def test_which_batch_norms_stay_in_evaluation_mode(given, trainable, expected):
    model = nnx.Sequential(*(norm(use_running_average=flag) for flag in given))
    pure = take_apart(model, trainable)
    modes, _ = pure.call(lambda m: [x.use_running_average for x in m.layers], *pure[:3], None, True)
    assert modes == expected
    assert len(jax.tree.leaves(pure.statistics)) == 4  # a filter by path does not train them


@pytest.mark.slow
def test_a_frozen_batch_norm_keeps_its_statistics():
    model = nnx.Sequential(norm(use_running_average=True), nnx.LoRA(2, 1, 1, rngs=nnx.Rngs(0)))
    decaying = optax.adamw(0.1, weight_decay=0.5)
    frozen = fit(model, mean_output, trainable=nnx.LoRAParam, optimizer=decaying).model.layers[0]
    np.testing.assert_array_equal([frozen.mean[...], frozen.scale[...]], [[0, 0], [1, 1]])


@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_container_keeps_state_modes_and_shared_layers(lift):
    shared, dropout = norm(), nnx.Dropout(0.5, rngs=nnx.Rngs(0))
    model = {"norm": shared, "more": [dropout, nnx.Sequential(shared)], "offset": jnp.zeros(())}

    def loss(model, x):
        kept = (model["more"][0](jnp.ones(20)) > 0) @ 2.0 ** jnp.arange(20)
        return model["norm"](x).mean() + model["offset"], {"kept": kept}

    result = fit(model, loss, test=X, optimizer=optax.sgd(1.0), lift=lift)
    assert result.model["norm"] is result.model["more"][1].layers[0]
    np.testing.assert_allclose(result.model["norm"].mean[...], 3.75)
    np.testing.assert_allclose(result.model["norm"].bias[...], -1)
    assert result.model["offset"] == -2
    assert len(np.unique(list(result.history["train/kept_nodes"].values()))) == 4
    assert result.summary["eval/kept"] == 2**20 - 1
    assert not shared.mean[...].any()


class NnxSowing(nnx.Module):
    def __init__(self):
        self.scale = nnx.Param(1.0)
        self.carry = nnx.Variable((jnp.zeros(()), jnp.zeros(())))

    def __call__(self, x):
        self.sow(nnx.Intermediate, "seen", x.mean())
        self.inputs = nnx.Intermediate(x)
        self.carry.set_value(tuple(each + 1 for each in self.carry.get_value()))
        return self.scale * x


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using 'Module.sow")
@pytest.mark.parametrize("called_before", [0, 1])
def test_nnx_sown_values_last_one_step(called_before):
    model = NnxSowing()
    if called_before:
        model(X)
    result = fit(model, lambda m, x: (m(x).mean(), {"sown": len(m.seen)}), test=X, accumulate=2)
    assert {*result.history["train/sown"].values(), result.summary["eval/sown"]} == {1}
    assert result.model.carry.get_value()[0] == 4 + called_before


class LinenSowing(nn.Module):
    collection: str = "losses"

    @nn.compact
    def __call__(self, x):
        self.sow(self.collection, "seen", x)
        return nn.Dense(1)(x)


@pytest.mark.slow
@pytest.mark.parametrize("collection", ["losses", "intermediates"])
def test_linen_sown_values_last_one_step(collection):
    def loss(model, x):
        return model(x).mean(), {"sown": len(model.variables[collection]["seen"])}

    result = fit(LinenSowing(collection), loss, test=X, accumulate=2)
    assert {*result.history["train/sown"].values(), result.summary["eval/sown"]} == {1}


@pytest.mark.parametrize("make", [norm, lambda: [norm()], lambda: eqx.nn.LayerNorm(2)])
def test_trainable_may_be_a_tree_of_booleans(make):
    model = make()
    flags = jax.tree.map_with_path(lambda path, _: "bias" in str(path), model)
    [(path, _)] = jax.tree.leaves_with_path(take_apart(model, flags).params)
    assert "bias" in str(path)
    with pytest.raises(ConfigError, match="trainable has no entry for"):
        take_apart(model, {"other": True})


def test_a_bound_linen_module_keeps_its_weights():
    model = nn.Dense(1, use_bias=False).bind({"params": {"kernel": np.full((2, 1), 7.0, "f")}})
    np.testing.assert_array_equal(make_objective(model, mean_output, X).pure.params["kernel"], 7)


def test_an_unknown_axis_is_an_error_that_names_the_right_one():
    with pytest.raises(ConfigError, match=r"axis_name='batch'.*use axis_name='node'"):
        make_objective(nn.BatchNorm(False, axis_name="batch"), mean_output, X)


@pytest.mark.slow
def test_the_node_axis_needs_all_nodes_in_one_program():
    model = nn.BatchNorm(False, axis_name="node")
    with pytest.raises(ConfigError, match="engine='async'; use axis_name=None"):
        fit(model, mean_output, engine="async", topology="complete")


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"engine": "async", "topology": "complete"}], ids=str)
def test_explicit_state_goes_through_the_loss(fields):
    def loss(pair, x):
        key = jax.random.fold_in(pair.state["key"], 0)
        return (pair.model * x).mean(), {}, {"calls": pair.state["calls"] + 1, "key": key}

    model = Stateful(jnp.ones(()), {"calls": 0, "key": jax.random.key(0)})
    result = fit(model, loss, test=X, **fields)
    assert result.node(0).state["calls"] + result.node(1).state["calls"] == 4
    state = result.node(0).state
    assert state["key"] == functools.reduce(
        jax.random.fold_in, [0] * int(state["calls"]), jax.random.key(0)
    )


@pytest.mark.parametrize(
    ("model", "returned", "message"),
    [
        (Stateful(X, X), ({},), "never be updated; end the loss with: return loss, metrics, new_"),
        (Stateful(X, X), ({}, X[0]), r"state is \(2,\), but it was \(2, 2\)"),
        (Stateful(X, X), ({"layer": {"mean": X}},), "return any model state as a third value"),
        (X, ({}, X), "no explicit state.*Stateful"),
        (X, ({}, X, X), "returned 4 values"),
    ],
)
def test_state_that_does_not_fit_is_an_error(model, returned, message):
    with pytest.raises(ConfigError, match=message):
        make_objective(model, lambda model, x: (x.mean(), *returned), X)


def test_an_equinox_state_is_never_dropped_silently():
    pair = eqx.nn.make_with_state(eqx.nn.BatchNorm)(2, "batch", mode="ema")
    for trainable in (None, lambda path, x: path[0] == "0"):
        with pytest.raises(ConfigError, match="never be updated"):
            fit(pair, lambda pair, x: pair[0].weight.sum(), trainable=trainable)


@pytest.mark.parametrize(
    ("given", "trainable", "expected"),
    [
        ((False, True), None, [False, True]),
        ((True, True), None, [False, False]),
        ((True, True), lambda path, _: path[0] == "1", [True, False]),
    ],
    ids=["singled out", "an earlier result", "frozen"],
)
def test_which_equinox_layers_stay_in_inference_mode(given, trainable, expected):
    pure = take_apart([(eqx.nn.Dropout(inference=flag), X) for flag in given], trainable)
    assert pure.call(lambda m: [x.inference for x, _ in m], *pure[:3], None, True)[0] == expected
    assert all(x.inference for x, _ in pure.bind(*pure[:3]))


@pytest.mark.parametrize(
    ("part", "message"),
    [
        (0.5, r"part=0.5.*jnp.asarray"),
        (nn.Dense(2).bind({"params": {"kernel": X}}), "bound Linen module at part"),
    ],
    ids=["float", "linen"],
)
def test_weights_that_would_stay_constant_must_be_left_out(part, message):
    run = functools.partial(fit, {"w": X, "part": part}, lambda model, x: x.mean())
    with pytest.raises(ConfigError, match=message):
        run()
    assert run(trainable={"w": True, "part": False}).model["part"] is part


@pytest.mark.slow
def test_a_frozen_key_reaches_a_mesh():
    model = {"w": jnp.ones(()), "key": jax.random.key(3)}
    result = fit(
        model, lambda m, x: m["w"] * jax.random.uniform(m["key"]), trainable=nnx.PathContains("w")
    )
    assert result.history["train/loss"][2] == jax.random.uniform(model["key"])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_updates_below_the_precision_of_a_parameter_add_up(dtype):
    def loss(model, x):
        assert model["scale"].dtype == dtype
        return -model["scale"]

    scale = fit({"scale": jnp.ones((), dtype)}, loss, optimizer=optax.sgd(2**-12), steps=32).model
    assert (scale["scale"], scale["scale"].dtype) == (1 + 2**-7, dtype)


class Scale(nn.Module):
    @nn.compact
    def __call__(self, x):
        return x * self.param("scale", nn.initializers.ones, (), jnp.bfloat16)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "call"),
    [
        (Scale, lambda model, x: model(x)),
        (norm, lambda model, x: model(x)),
        (lambda: [norm()], lambda model, x: model[0](x)),
        (lambda: eqx.nn.LayerNorm(2), lambda model, x: jax.vmap(model)(x)),
    ],
    ids=["linen", "nnx", "container", "equinox"],
)
def test_a_result_can_be_pickled(make, call):
    result = fit(make(), lambda model, x: call(model, x).mean(), optimizer=optax.sgd(0.1))
    expected = call(result.model, X)
    copy = pickle.loads(pickle.dumps(result))
    np.testing.assert_array_equal(call(copy.model, X), expected)
    np.testing.assert_array_equal(call(copy.node(1), X), expected)
    assert copy.history == result.history
