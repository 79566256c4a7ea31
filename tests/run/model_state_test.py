"""What `fit` does with a model's state and random streams, and with an optimizer's state."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT

import jaxdec
from jaxdec import algorithms, topology
from jaxdec.errors import ConfigError
from jaxdec.run.tasks.tracing import make_objective
from tests.support.plain_loop_checks import (
    DECAYED,
    FP8,
    X,
    check_asynchronous_state,
    check_fp8_maxima,
    check_schedule_free,
    check_shared_state,
    close,
    fit,
    largest_input,
    remembering,
)

SGD = optax.sgd(0.01)
MEMORY = jaxdec.Stateful(np.ones(2, "f"), {"memory": np.zeros(2, "f")})
MEAN, SAME = np.full((4, 4), 0.25), np.eye(4)
PAIRS = [topology.one_peer_exponential(4).matrix(t) for t in range(4)]


@pytest.fixture(autouse=True)
def _broadcast_as_users_do():
    with jax.numpy_rank_promotion("allow"):
        yield


def rarely(gossip):
    """A method whose own phases do not tell the graph's rounds apart."""

    def update(grads, state, params, *, phase, **extra):
        return gossip(params, phase, every=8), state

    return optax.GradientTransformationExtraArgs(lambda _: (), update)


@pytest.mark.slow
@pytest.mark.weekly("method", "local", "hierarchy", "clock")
@pytest.mark.parametrize(
    ("matrices", "fields"),
    [
        (
            PAIRS,
            {
                "lift": "mesh",
                "optimizer": "decentlam",
                "topology": "one_peer_exponential",
                "wire_dtype": "int8",
                "allow_unstable": True,
            },
        ),
        ([MEAN] * 4, {"algorithm": "allreduce"}),
        ([PAIRS[-1], SAME, PAIRS[0], SAME], {"local_steps": 2, "delay": 1, "outer": "local_sgd"}),
        (PAIRS, {"optimizer": rarely}),
        ([SAME] * 4, {"learned_state": "local"}),
        (
            [MEAN] * 4,
            {
                "lift": "mesh",
                "topology": {"name": "hierarchical", "local": 2, "outer": "complete"},
                "mesh": {"local": 2},
            },
        ),
        (PAIRS, {"clock": {"seconds": 0.1}}),
    ],
    ids=["gossip", "all-reduce", "local steps", "method", "local", "hierarchy", "clock"],
)
def test_shared_state_travels_with_the_parameters(matrices, fields):
    check_shared_state(matrices, **fields)


def test_shared_state_is_averaged_under_push_sum_and_its_bytes_count():
    matrix = np.array([[2, 0, 3], [2, 3, 0], [2, 3, 3]]) / 6
    rows, graph = matrix / matrix.sum(1, keepdims=True), topology.column_stochastic(matrix)
    shared = check_shared_state([rows] * 4, topology=graph)
    local = check_shared_state([np.eye(3)] * 4, topology=graph, learned_state="local")
    sent = [each.summary["bytes_sent_per_node_per_step"] for each in (shared, local)]
    assert sent[0] == pytest.approx(2 * sent[1])


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"clock": {"seconds": 0.1}}], ids=["threads", "clock"])
def test_asynchronous_workers_average_shared_state_and_lose_no_change(fields):
    check_asynchronous_state(**fields)


def test_absent_clients_get_the_shared_state_of_the_server():
    fields = dict(local_steps=2, outer="fedavg", topology="complete", participation=0.5, nodes=4)
    train = jaxdec.each_node(lambda node: iter([X + node] * 4))  # No batch has to be read again.
    result = fit(MEMORY, remembering, SGD, train=train, learned_state="shared", **fields)
    first, *others = (result.node(i).state["memory"] for i in range(4))
    assert first.all()
    close(others, [first] * 3)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({}, "reads state.memory, .* set learned_state='shared' .* or 'local'"),
        ({"learned_state": "all"}, "must be 'shared', 'local' or None"),
        (
            {"learned_state": "shared", "engine": "async", "wire_dtype": "int8"},
            "would round the state",
        ),
    ],
)
def test_several_nodes_must_be_told_what_to_do_with_learned_state(fields, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        fit(MEMORY, remembering, SGD, workdir=tmp_path / "run", **fields)
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_run_of_one_node_needs_no_decision_until_it_grows(tmp_path):
    fit(MEMORY, remembering, SGD, nodes=1, steps=2, workdir=tmp_path)
    with pytest.raises(ConfigError, match="learned_state='shared'"):
        fit(MEMORY, remembering, SGD, restore=str(tmp_path))


def test_learned_state_is_what_links_a_batch_to_a_later_loss():
    def loss(pair, x):
        w, old = pair
        new = {
            "sums": old["sums"] + x.sum(),
            "book": old["sums"] / old["count"],
            "count": old["count"] + 1,
            "teacher": (old["teacher"] + w) / 2,
            "logged": x.mean(),
            "fixed": old["fixed"],
        }
        return w * old["book"] * old["teacher"] * old["fixed"], {"seen": old["logged"]}, new

    names = "sums", "book", "count", "teacher", "logged", "fixed"
    model = jaxdec.Stateful(jnp.ones(()), dict.fromkeys(names, 1.0))
    assert make_objective(model, loss, X).learned == {"state.book", "state.sums"}


def _nnx_twice(model, x):
    return (model(x) + model(x, use_running_average=True)).sum()


def _linen_twice(model, x):
    return (model(x, False) + model(x, True)).sum()


def _equinox_once(pair, x):
    y, state = jax.vmap(pair[0], (0, None), (0, None), axis_name="batch")(x, pair[1])
    return y.sum(), {}, state


@pytest.mark.parametrize(
    ("make", "loss"),
    [
        (lambda: nnx.BatchNorm(2, rngs=nnx.Rngs(0)), _nnx_twice),
        (nn.BatchNorm, _linen_twice),
        (lambda: eqx.nn.make_with_state(eqx.nn.BatchNorm)(2, "batch", mode="ema"), _equinox_once),
    ],
    ids=["nnx", "linen", "equinox"],
)
def test_batch_norm_is_not_learned_state_even_if_the_loss_reads_it(make, loss):
    assert not make_objective(make(), loss, X).learned


@pytest.mark.slow
def test_keys_that_advance_differ_by_node_also_after_a_restore(tmp_path):
    def loss(pair, x):
        key, used = jax.random.split(pair.state["moving"])
        drawn = {"moving": used, "fixed": pair.state["fixed"]}
        return pair.model, jax.tree.map(jax.random.normal, drawn), drawn | {"moving": key}

    model = jaxdec.Stateful(jnp.ones(()), dict.fromkeys(["moving", "fixed"], jax.random.key(0)))
    fit(model, loss, SGD, nodes=1, steps=2, workdir=tmp_path)
    history = fit(model, loss, SGD, nodes=3, restore=str(tmp_path), log_every=1).history
    assert [len(set(history[f"train/{x}_nodes"][3])) for x in ("moving", "fixed")] == [3, 1]


def draws_from_state(pair, x, key):
    """Each metric is drawn from the state of its name."""
    state = pair.state
    raw, used = jax.random.split(state["raw"])

    def sample(carry, _):
        return carry + np.uint32([0, 1]), jax.random.normal(carry)

    pair_of_keras, scanned = jax.lax.scan(sample, state["keras"], length=2)
    drawn = {
        "raw": jax.random.normal(used),
        "keras": scanned.sum(),
        "seed": jax.jit(lambda seed: jax.random.gamma(jax.random.key(seed), 2.0))(state["seed"]),
        "fixed": jax.random.normal(state["fixed"]),
        "schedule": jax.random.normal(jax.random.key(state["schedule"])) / (1 + state["schedule"]),
        "folded": jax.random.normal(jax.random.fold_in(key, state["folded"])),
    }
    new = {name: state[name] + 1 for name in ("seed", "schedule", "folded", "table")}
    return pair.model, drawn, state | new | {"raw": raw, "keras": pair_of_keras}


def with_seeds():
    state = dict.fromkeys(["raw", "keras", "fixed", "table"], jax.random.PRNGKey(7))
    return jaxdec.Stateful(jnp.ones(()), state | dict.fromkeys(["seed", "schedule", "folded"], 0))


@pytest.mark.oldest
def test_seeds_are_found_by_their_use():
    found = make_objective(with_seeds(), draws_from_state, X).advanced_keys
    assert found == {"state.raw", "state.keras", "state.seed"}


@pytest.mark.slow
def test_raw_keys_and_seeds_differ_by_node_and_by_the_seed_of_the_run():
    fields = {"nodes": 2, "steps": 2, "log_every": 1}
    results = [fit(with_seeds(), draws_from_state, SGD, seed=seed, **fields) for seed in (0, 1)]
    _, _, state = draws_from_state(with_seeds(), X, jax.random.key(0))
    _, plain, _ = draws_from_state(jaxdec.Stateful(0, state), X, jax.random.key(0))
    for name, count in {"raw": 4, "keras": 4, "seed": 4, "fixed": 1, "schedule": 1}.items():
        drawn = np.ravel([each.history[f"train/{name}_nodes"][2] for each in results])
        assert len(set(drawn)) == count
        assert drawn[0] == pytest.approx(float(plain[name]), rel=1e-5)
    assert results[1].node(1).state["keras"].tolist() == [0, 11]


class Sampler(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        noise = jax.random.normal(self.make_rng("latent"))
        return x, (noise, jnp.float32(self.has_rng("latent")))


class Vae(nn.Module):
    @nn.compact
    def __call__(self, x):
        sampler = nn.scan(nn.jit(Sampler), split_rngs={"latent": True}, length=2)()
        return nn.Dense(1)(x), *sampler(x, None)[1]


@pytest.mark.slow
def test_a_vae_draws_in_evaluation_but_has_no_stream():
    def loss(model, x, train):
        y, noise, has_rng = model(x)
        return y.mean(), {"same": noise[0] == noise[1], "has_rng": has_rng[0]}

    for _ in range(2):  # The second time, `nn.jit` has seen the layer before.
        history = fit(Vae(), loss, SGD, test=X).history
        assert history["train/same"][4] == history["eval/same"][4] == 0
        assert (history["train/has_rng"][4], history["eval/has_rng"][4]) == (1, 0)


class Shifted(nn.Module):
    @nn.compact
    def __call__(self, x):
        return x + self.param("shift", lambda _: -x.mean(0))


def test_all_nodes_start_from_the_first_batch_of_node_0_which_is_not_consumed():
    iterators = [iter([X + node + 10 * step for step in range(4)]) for node in range(2)]
    train = jaxdec.each_node(iterators.__getitem__)
    result = fit(Shifted(), lambda m, x: m(x).mean(), optax.sgd(0.0), train=train, log_every=1)
    close(result.history["train/loss_nodes"][1], [0, 1], atol=1e-6)


@pytest.mark.slow
def test_fp8_maxima_of_several_uses_and_nodes_combine_by_maximum(tmp_path):
    expected = check_fp8_maxima(workdir=tmp_path)
    close(largest_input(jaxdec.load_arrays(tmp_path).statistics), expected)
    check_fp8_maxima(algorithm="allreduce", accumulate=2)


def test_fp8_scales_among_plain_variables_are_not_trained():
    dense = nn.Dense(1, dot_general_cls=FP8)
    result = fit(dense.init(jax.random.key(0), X), lambda v, x: dense.apply(v, x).mean(), DECAYED)
    [layer] = result.model[OVERWRITE_WITH_GRADIENT].values()
    close(layer["input_amax_history"], [abs(X).max()] * 2)


def test_sophia_is_refused_for_fp8_layers():
    with pytest.raises(ConfigError, match="second derivatives, which Flax's FP8 layers lack"):
        fit(nn.Dense(1, dot_general_cls=FP8), lambda m, x: m(x).mean(), optax.contrib.sophia(0.1))


def test_fp8_scales_that_a_vmap_shares_are_refused():
    shared = nn.vmap(nn.Dense, variable_axes={True: None}, split_rngs={"params": False})
    with pytest.raises(ConfigError, match="give each item of a vmap its own scales"):
        make_objective(shared(1, dot_general_cls=FP8), lambda m, x: m(x).mean(), X)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [{"mesh": {"model": 2}}, {"algorithm": "allreduce"}, {"local_steps": 2, "outer": "local_sgd"}],
    ids=["sharded", "all-reduce", "local steps"],
)
@pytest.mark.weekly("sharded", "local steps")
def test_a_schedule_free_model_is_the_same_everywhere(fields, tmp_path):
    seen = []
    callbacks = [jaxdec.KeepBest(), lambda progress: seen.append(progress.node(1)["w"])]
    result, expected = check_schedule_free(workdir=tmp_path, callbacks=callbacks, **fields)
    loaded = jaxdec.load(tmp_path, result.model).model, jaxdec.load_arrays(tmp_path).params
    close([*seen, *(x["w"] for x in (result.best.model, *loaded))], [expected] * 4)


def test_a_schedule_free_optimizer_whose_model_is_unknown_is_refused():
    tx = optax.flatten(optax.contrib.schedule_free_sgd(0.1))
    with pytest.raises(ConfigError, match=r"remove optax\.flatten"):
        fit([X, X], lambda m, x: (m[0] * m[1]).sum(), tx)


@pytest.mark.slow
def test_inner_and_outer_states_begin_with_the_dtypes_that_they_get():
    def update(grads, total, params=None):
        return jax.tree.map(lambda g: -0.1 * g, grads), total + 0.25

    tx = optax.GradientTransformation(lambda _: jnp.int32(0), update)
    fields = dict(local_steps=2, outer=tx, fragments=2)
    state = fit([X, X], lambda m, x: (m[0] * m[1]).sum(), tx, **fields).optimizer_state(0)
    close(jax.tree.leaves([state.inner, [x.outer for x in state.fragments]]), [1, 0.5, 0.5])


def _to_target(params, x):
    return (abs(params["w"] - (1 + 2j)) ** 2).sum()


@pytest.mark.slow
@pytest.mark.weekly("[!a]*", "a[!c]*")
@pytest.mark.parametrize("name", sorted(algorithms.table.BUILTIN))
def test_built_in_algorithms_descend_on_complex_parameters(name):
    fields = {"algorithm": {"learning_rate": 0.02}, "topology": "complete"}
    if algorithms.table.TABLE[name].needs_tree:
        fields["topology"] = "chain"
    if algorithms.table.TABLE[name].compresses:
        fields["algorithm"]["consensus_rate"] = 0.5
    w = fit({"w": np.zeros((2, 2), np.complex64)}, _to_target, name, **fields).model["w"]
    assert (w.real > 0).all()
    close(w.imag, 2 * w.real, rtol=1e-3)


def test_complex_parameters_are_not_rounded():
    with pytest.raises(ConfigError, match="wire_dtype='int8' cannot send the complex parameter w"):
        fit({"w": np.zeros(2, np.complex64)}, _to_target, SGD, wire_dtype="int8")


@pytest.mark.slow
def test_a_model_that_is_sharded_on_the_callers_mesh_is_trained_and_exported(tmp_path):
    def train():
        init = nnx.with_partitioning(nnx.initializers.ones, (None, "columns"))
        linear = nnx.Linear(2, 2, kernel_init=init, rngs=nnx.Rngs(0))
        model = nnx.Sequential(linear, nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
        return fit(model, lambda m, x: m(x).mean(), SGD, test=X)

    with nnx.use_eager_sharding(False):
        expected = train().model.layers[0].kernel[...]
    with jax.set_mesh(jax.make_mesh((2,), ("columns",))):
        result = train()
        result.export(tmp_path / "model")
        close(result.model.layers[0].kernel[...], expected)
