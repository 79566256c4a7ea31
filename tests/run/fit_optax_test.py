"""`fit` takes optax transforms as they are written for a single-device loop."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.algorithms import decentralize
from jaxdec.errors import ConfigError
from jaxdec.gossip import stack_inspection

pytestmark = pytest.mark.slow

X = np.float32([[1, 2], [3, -1]])
PARAMS = [{"kernel": np.ones((2, 2), "f"), "bias": np.ones(2, "f")}]


def fit(model, loss, optimizer, nodes=2, steps=4, **fields):
    """Every node sees the same batch, so gossip changes nothing."""
    fields |= {"train": jaxdec.each_node(lambda _: X), "batch_size": 2 * nodes}
    return jaxdec.fit(model, loss, optimizer=optimizer, nodes=nodes, steps=steps, **fields)


def squared(params, x=X):
    return ((x @ params[0]["kernel"] + params[0]["bias"][None]) ** 2).mean()


def reporting_another_loss(params, x):
    return squared(params, x), {"loss": 0.0}


def plain_loop(tx):
    @jax.jit
    def step(params, state):
        value, grads = jax.value_and_grad(squared)(params)
        updates, state = tx.update(grads, state, params, value=value, grad=grads, value_fn=squared)
        return optax.apply_updates(params, updates), state

    params, state = PARAMS, tx.init(PARAMS)
    for _ in range(4):
        params, state = step(params, state)
    return params


def assert_matches_loop(result, tx):
    for name, expected in plain_loop(tx)[0].items():
        np.testing.assert_allclose(result.model[0][name], expected, atol=1e-5)


def not_bias(params):
    return jax.tree.map_with_path(lambda path, _: path[-1].key != "bias", params)


LABELLED = optax.partition(
    {"adam": optax.adam(0.1), "frozen": optax.set_to_zero()}, [{"kernel": "adam", "bias": "frozen"}]
)
TRANSFORMS = {
    "multi steps": optax.MultiSteps(optax.adam(0.1), 2),
    "multi steps with value": optax.MultiSteps(optax.polyak_sgd(), 2).gradient_transformation(),
    "plateau": optax.chain(optax.adam(0.1), optax.contrib.reduce_on_plateau(0.5, 1, rtol=0.5)),
    "line search": optax.chain(optax.sgd(1.0), optax.scale_by_backtracking_linesearch(20)),
    "mask by path": optax.adamw(0.1, weight_decay=1.0, mask=not_bias),
    "labels": LABELLED,
}


@pytest.mark.parametrize("name", TRANSFORMS)
def test_a_transform_does_what_it_does_in_a_plain_loop(name):
    assert_matches_loop(fit(PARAMS, reporting_another_loss, TRANSFORMS[name]), TRANSFORMS[name])


@pytest.mark.slow
def test_a_line_search_reaches_the_optimum_on_nodes_with_different_data():
    rng = np.random.default_rng(0)
    x = (rng.normal(size=(256, 4)) * [1, 2, 5, 10]).astype("f")
    y = x.sum(1) + rng.normal(size=256).astype("f")
    w = jaxdec.fit(
        np.zeros(4, "f"),
        lambda w, batch: ((batch["x"] @ w - batch["y"]) ** 2).mean(),
        **dict(train={"x": x, "y": y}, optimizer=optax.lbfgs(), nodes=4, batch_size=256, steps=40),
    ).model
    best, found = (np.mean((x @ w - y) ** 2) for w in (np.linalg.lstsq(x, y)[0], w))
    assert found < 1.03 * best


def test_the_value_is_the_mean_over_microbatches():
    tx = optax.polyak_sgd()
    assert_matches_loop(fit(PARAMS, reporting_another_loss, tx, accumulate=2), tx)


def test_labels_work_in_a_function_of_the_gossip_with_sharded_parameters():
    fields = {"mesh": {"local": 2, "model": 2}, "nodes": 4}
    fields["topology"] = {"name": "hierarchical", "local": 2, "outer": "one_peer_exponential"}
    result = fit(PARAMS, squared, lambda gossip: decentralize(LABELLED, gossip), **fields)
    assert_matches_loop(result, LABELLED)
    assert result.summary["bytes_sent_per_node_per_step"] == 3 * 6 * 4  # Three neighbours.


def test_asynchronous_workers_pass_the_value():
    def update(grads, state, params, *, value):
        return [value], state

    tx = optax.GradientTransformationExtraArgs(lambda params: (), update)
    fields = {"engine": "async", "topology": "complete"}
    result = fit([jnp.zeros(())], lambda params, x: x.sum(), tx, **fields)
    assert result.model[0] == pytest.approx(4 * X.sum())
    with pytest.raises(ConfigError, match=r"needs value_fn.*engine='spmd'"):
        fit(PARAMS, squared, TRANSFORMS["line search"], **fields)


def test_lookahead_trains_fast_and_slow_parameters():
    tx = optax.lookahead(optax.sgd(1.0), sync_period=3, slow_step_size=0.5)
    wrapped = optax.GradientTransformation(tx.init, lambda g, *rest: tx.update(g.fast, *rest))
    model = optax.LookaheadParams.init_synced(jnp.zeros(()))
    for each in (tx, optax.chain(optax.clip(1.0), tx), wrapped):
        assert fit(model, lambda p, x: p.fast, each).model == (-2.5, -1.5)
    with pytest.raises(ConfigError, match=r"^optimizer=optax.lookahead needs.*LookaheadParams"):
        fit(PARAMS, squared, tx)


def linear():
    return nnx.Linear(2, 2, bias_init=nnx.initializers.ones, rngs=nnx.Rngs(0))


def linen():
    return nn.Dense(2).bind({"params": PARAMS[0]})


def mlp():
    return eqx.nn.MLP(2, 2, 2, 0, key=jax.random.key(0))


@pytest.mark.parametrize(
    ("make", "shaped"),
    [
        (linear, nnx.state),
        (linear, lambda model: nnx.to_pure_dict(nnx.state(model))),
        (linear, lambda model: model),
        (lambda: [linear()], lambda model: model),
        (lambda: [linear()], nnx.state),
        (linen, lambda model: model.variables),
        (mlp, lambda model: model),
        (mlp, lambda model: eqx.filter(model, eqx.is_array)),
        (lambda: PARAMS, lambda model: {f"0.{name}": x for name, x in model[0].items()}),
    ],
)
def test_a_mask_may_have_any_usual_structure(make, shaped):
    model = make()
    mask = jax.tree.map(lambda x: np.ndim(x) == 2, shaped(model))
    erasing = optax.adamw(1.0, weight_decay=1.0, mask=mask)
    result = fit(model, lambda model, x: x.mean(), erasing, nodes=1, steps=1)
    leaves = [x for x in jax.tree.leaves(result.params) if eqx.is_array(x)]
    assert {x.ndim: bool(x.any()) for x in leaves} == {1: True, 2: False}


@jax.tree_util.register_pytree_node_class
class Converting:
    def __init__(self, w):
        self.w = jnp.asarray(w)

    def tree_flatten(self):
        return [self.w], None

    @classmethod
    def tree_unflatten(cls, _, leaves):
        return cls(*leaves)


def test_a_pytree_that_only_holds_arrays_trains():
    assert fit(Converting(0.0), lambda model, x: model.w, optax.sgd(1.0)).model.w == -4


def test_a_mask_of_another_model_is_an_error():
    with pytest.raises(ConfigError, match=r"^optimizer cannot update this model: .*masks and"):
        fit(PARAMS, squared, optax.adamw(0.1, mask={"other": True}))


def outer_multi_steps(gossip):
    """Only the first update moves the nodes, so two different rounds bring them to consensus."""
    return optax.MultiSteps(decentralize(optax.sgd(lambda t: 1.0 * (t == 0)), gossip), 2)


def distance_after_six_steps(optimizer):
    train = jaxdec.each_node(lambda node: node * X)
    fields = {"nodes": 4, "batch_size": 8, "steps": 6, "lift": "simulate"}
    result = jaxdec.fit(PARAMS, squared, train=train, optimizer=optimizer, **fields)
    return result.summary["consensus_distance"]


@pytest.mark.parametrize(
    "optimizer", [None, "allreduce", TRANSFORMS["multi steps"], outer_multi_steps]
)
def test_fit_does_not_inspect_the_stack(optimizer, monkeypatch):
    monkeypatch.setattr(stack_inspection, "_frames", lambda _: pytest.fail("read the stack"))
    agrees = distance_after_six_steps(optimizer) < 1e-5
    assert agrees == (optimizer in ("allreduce", outer_multi_steps))


def test_a_users_other_wrappers_around_gossip_are_still_detected():
    def chained(gossip):
        return optax.chain(optax.zero_nans(), outer_multi_steps(gossip))

    assert distance_after_six_steps(chained) < 1e-5
    with pytest.raises(ConfigError, match="apply_if_finite around gossip"):
        distance_after_six_steps(lambda g: optax.apply_if_finite(decentralize(optax.sgd(1), g), 3))
