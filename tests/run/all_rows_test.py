"""A test score equals the loss on all rows at once, or is a marked mean over batches."""

import json

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from hypothesis import strategies as st
from jax.experimental import pallas

import jaxdec
from jaxdec.loop.reporting.metrics import summary_table
from jaxdec.run.evaluation import plans
from jaxdec.run.evaluation.all_rows import AllRows
from jaxdec.run.tasks import row_links, wide
from jaxdec.trainer import arguments
from jaxdec.workdir.estimates import is_estimate
from tests.support.seeds import first_seed

KEY = jax.random.fold_in(jax.random.key(0), 0)
W = np.float32([1, -2, 0.5])

HASH = 1103515245


def rbg_keys(count):
    return jax.random.split(jax.random.key(0, impl="rbg"), count)


def through_reference(x):
    reference = jax.new_ref(jnp.zeros(x.shape))
    jax.jit(lambda reference, x: reference.__setitem__(..., x[::-1]))(reference, x)
    return x * reference[...]


def numbers(y):
    """Casts get these exact numbers, so that the order of a sum cannot decide how they round."""
    return (y[:, None] * 37 + 19).astype("f")


def scale(y):
    return jnp.where(y.sum() % 2 == 0, 2.0, 4.0) * (1 + (y.max() > 1))


def rounded(x, dtype):
    return x.astype(dtype).astype("f")


def uniform(integers):
    return ((integers + 5) * integers.dtype.type(HASH)).astype("f")[:, None] / 2.0**31


# Functions of an array [rows, 3], integer labels [rows] and a key, which keep the array's shape.
CHANGES = {
    "tanh": lambda x, y, key: jnp.tanh(x),
    "constant": lambda x, y, key: 5020 * x / len(x),
    "mask": lambda x, y, key: jnp.where(y[:, None] > 0, x, 0),
    "first rows": lambda x, y, key: x * (jnp.arange(len(x)) < 3)[:, None],
    "table": lambda x, y, key: x + np.linspace(0, 1, len(x), dtype="f")[:, None],
    "noise": lambda x, y, key: x + jax.random.normal(key, x.shape),
    "dropout": lambda x, y, key: x * jax.random.bernoulli(key, 0.5, x.T.shape).T,
    "own keys": lambda x, y, key: (
        x * jax.vmap(lambda k: jax.random.uniform(k, (3,)))(jax.random.split(key, len(x)))
    ),
    "shuffle": lambda x, y, key: jax.random.permutation(key, x),
    "sort rows": lambda x, y, key: jnp.sort(x, 0),
    "sort each": lambda x, y, key: jnp.sort(x, 1),
    "cummax": lambda x, y, key: jax.lax.cummax(x, 0),
    "reverse": lambda x, y, key: x[::-1],
    "center": lambda x, y, key: x - x.mean(0, keepdims=True),
    "softmax": lambda x, y, key: jax.nn.softmax(x),
    "pick": lambda x, y, key: x - x[jnp.arange(len(x)), y][:, None],
    "take": lambda x, y, key: x * jnp.take_along_axis(x, y[:, None], 1),
    "set": lambda x, y, key: x.at[:, 1].set(y.astype("f")),
    "time major": lambda x, y, key: (x.T.ravel() * jnp.arange(x.size, dtype="f")).reshape(3, -1).T,
    "scramble": lambda x, y, key: x.reshape(3, -1).T,
    "recurrence": lambda x, y, key: (
        jax.lax.scan(lambda h, x: (jnp.tanh(h + x),) * 2, jnp.zeros(len(x)), x.T)[1].T
    ),
    "map": lambda x, y, key: jax.lax.map(jnp.cumsum, x),
    "branch": lambda x, y, key: jax.lax.cond(
        jax.random.bernoulli(key), jnp.sin, jnp.ones_like, jax.checkpoint(jax.nn.relu)(x)
    ),
    "polynomial": lambda x, y, key: jnp.polyval(W, jnp.sinc(x)),
    "beta": lambda x, y, key: x * jax.random.beta(key, 1.5, 1.0, (len(x), 1)),
    "rbg": lambda x, y, key: x + jax.vmap(jax.random.normal)(rbg_keys(len(x)))[:, None],
    "reference": lambda x, y, key: through_reference(x),
    "float8": lambda x, y, key: x + rounded(numbers(y), "float8_e4m3fn"),
    "scaled float8": lambda x, y, key: x + rounded(numbers(y) / scale(y), "float8_e4m3fn"),
    "scaled int8": lambda x, y, key: x + rounded(numbers(y) / scale(y), "int8"),
    "hash": lambda x, y, key: x + (jnp.roll(y, 1) * HASH % 7)[:, None],
    "unsigned hash": lambda x, y, key: x + uniform(jnp.roll(y, 1).astype("uint32")),
    "summed hash": lambda x, y, key: x + uniform(jnp.stack([y, y[::-1]], 1).sum(1)),
    "hashed position": lambda x, y, key: x + ((y.cumsum() + 1) * HASH // 2**16 % 7)[:, None],
    "ranks": lambda x, y, key: x * jnp.argsort(jnp.argsort(y))[:, None] ** 2 / len(x) ** 2,
}
# The changes after which a row depends on nothing but itself, and the reductions that only sum.
OF_ONE_ROW = {"tanh", "mask", "sort each", "softmax", "pick", "take", "set", "recurrence", "map"}
OF_ONE_ROW |= {"branch", "polynomial", "float8"}
OF_SUMS = {"mean", "root", "masked", "gram", "segments", "loop"}
REDUCTIONS = {
    "mean": lambda x, y: x.mean(),
    "root": lambda x, y: jnp.sqrt((x**2).mean()),
    "masked": lambda x, y: jnp.mean(x, where=y[:, None] != 1),
    "max": lambda x, y: x.max() - x.min(),
    "median": lambda x, y: jnp.median(x),
    "std": lambda x, y: x.std(),
    "gram": lambda x, y: jnp.trace(x.T @ x),
    "segments": lambda x, y: jnp.ones((3, 3)).at[y].add(x).max(),
    "count": lambda x, y: (y > 0).sum() * (y < 2).sum() // 2 + (y == 2).any(),
    "loop": lambda x, y: jax.lax.scan(lambda c, x: (c + x**2, 0), jnp.ones(3), x)[0].max(),
    "last": lambda x, y: x[-1, 0],
}


def data(rows, seed=0):
    rng = np.random.default_rng(seed)
    return {"x": rng.normal(size=(rows, 3)).astype("f"), "y": rng.integers(0, 3, rows, "i4")}


def build(loss, test, model=W, **fields):
    usual = dict(train=data(8), optimizer=optax.sgd(0.0), nodes=2, batch_size=8, lift="simulate")
    return arguments.parse(model, loss, test=test, **usual | fields).build()


def evaluate(*args, **fields):
    run = build(*args, **fields)
    return run.evaluator.create()(*run.program.initial_model())


def formulas(chains):
    def loss(w, batch, key, train):
        found = {}
        for i, (changes, reduction) in enumerate([] if train else chains):
            x = batch["x"] * w[None]
            for j, name in enumerate(changes):
                x = CHANGES[name](x, batch["y"], jax.random.fold_in(key, j))
            found[f"{i} {changes} {reduction}"] = REDUCTIONS[reduction](x, batch["y"])
        return (batch["x"] @ w).mean(), found

    return loss


def assert_exact(found, loss, test, form="eval/{}", node=...):
    assert not [name for name in found if name.endswith("_is_estimate")]
    for name, x in jax.jit(loss, static_argnums=3)(W, test, KEY, False)[1].items():
        np.testing.assert_allclose(found[form.format(name)][node], x, 1e-3, 1e-3, err_msg=name)


def joined(batches):
    return jax.tree.map(lambda *x: np.concatenate(x), *batches)


def assert_follows_batches(found, chains, batches, form="eval/{}", node=...):
    """Checks that only sums join the user's batches, and that any other score is a marked mean."""
    loss = jax.jit(formulas(chains), static_argnums=3)
    keys = [jax.random.fold_in(jax.random.key(0), i) for i in range(len(batches))]
    keys = [KEY] * len(batches) if node is ... and "eval/loss_worst_tenth" in found else keys
    each = [loss(W, batch, key, False)[1] for batch, key in zip(batches, keys, strict=True)]
    whole, sizes = loss(W, joined(batches), KEY, False)[1], [len(x["y"]) for x in batches]
    for i, (changes, reduction) in enumerate(chains):
        name = f"{i} {changes} {reduction}"
        is_marked = is_estimate(form.format(name), found)
        if OF_ONE_ROW.issuperset(changes):
            assert is_marked == (reduction not in OF_SUMS and len(batches) > 1), name
        # Unmarked, a score is right whether or not the batches are joined.
        mean = np.average([x[name] for x in each], weights=sizes)
        expected = mean if is_marked else whole[name]
        np.testing.assert_allclose(
            found[form.format(name)][node], expected, 1e-3, 1e-3, err_msg=name
        )


@pytest.mark.slow
@pytest.mark.weekly("*-1", "*-2", "*-3")
@pytest.mark.parametrize("draw", range(4))
@pytest.mark.parametrize("form", ["arrays", "iterator", "own"])
def test_random_formulas_equal_the_loss_on_all_rows_or_on_each_batch(form, draw):
    changes = st.lists(st.sampled_from(list(CHANGES)), max_size=3)

    @hypothesis.seed(first_seed() + draw)
    @hypothesis.settings(
        max_examples=4 if form == "arrays" else 2,
        deadline=None,
        database=None,
        phases=[hypothesis.Phase.generate],
    )
    @hypothesis.given(
        chains=st.lists(
            st.tuples(changes, st.sampled_from(list(REDUCTIONS))), min_size=4, max_size=6
        ),
        sizes=st.lists(st.integers(1, 25), min_size=2, max_size=2),
        eval_batch=st.integers(1, 30),
        lift=st.sampled_from(["simulate", "mesh"]),
    )
    def check(chains, sizes, **layout):
        loss, batches = formulas(chains), [data(n, i) for i, n in enumerate(sizes)]
        if form == "arrays":
            found = evaluate(loss, test := joined(batches), **layout)
            assert_exact(found, loss, test)
            assert_exact(found, loss, test, "eval/{}_nodes")
        elif form == "iterator":
            found = evaluate(loss, iter(batches), **layout)
            assert_follows_batches(found, chains, batches)
            assert_follows_batches(found, chains, batches, "eval/{}_nodes")
        else:
            found = evaluate(loss, jaxdec.each_node(batches.__getitem__), **layout)
            assert_follows_batches(found, chains, batches)
            for node, batch in enumerate(batches):
                assert_follows_batches(found, chains, [batch], "eval/{}_nodes", node)

    check()


@pytest.mark.slow
@pytest.mark.oldest
def test_each_operation_is_exact_and_those_that_separate_rows_keep_none():
    chains = [([name], list(REDUCTIONS)[i % len(REDUCTIONS)]) for i, name in enumerate(CHANGES)]
    assert_exact(evaluate(formulas(chains), data(23), eval_batch=5), formulas(chains), data(23))
    mixing = {"shuffle", "sort rows", "cummax", "reverse", "center", "scramble", "own keys", "beta"}
    mixing |= {"rbg", "reference", "ranks", *(x for x in CHANGES if "hash" in x or "scaled" in x)}
    for name in CHANGES:
        run = build(formulas([([name], "root")]), data(2000))
        [first, *_] = run.evaluator.create().test_sets
        assert (first.plan.bytes(1) > 2000) == (name in mixing), name


@pytest.mark.slow
def test_own_test_sets_of_different_sizes_are_exact_and_meet_only_in_sums():
    chains = [(["constant", "noise"], "mean"), (["cummax"], "median"), (["pick"], "root")]
    own = [data(7, 1), data(1, 2), data(12, 3)]
    test = jaxdec.each_node(own.__getitem__)
    found = evaluate(formulas(chains), test, nodes=3, batch_size=6, eval_batch=5)
    assert_follows_batches(found, chains, own)
    for node, batch in enumerate(own):
        assert_follows_batches(found, chains, [batch], "eval/{}_nodes", node)
    assert len([name for name in found if name.endswith("_is_estimate")]) == 2


@pytest.mark.slow
@pytest.mark.oldest
def test_only_sums_over_separately_treated_rows_join_the_batches_of_an_iterator():
    others = "constant", "first rows", "table", "noise", "center", "reference", "hash"
    chains = [([name], "root") for name in (*sorted(OF_ONE_ROW), *others)]
    chains += [([], name) for name in REDUCTIONS]
    batches = [data(7, 1), data(4, 2)]
    found = evaluate(formulas(chains), iter(batches))
    assert_follows_batches(found, chains, batches)
    for i, (changes, _) in enumerate(chains):
        if changes:
            is_marked = f"eval/{i} {changes} root_is_estimate" in found
            assert is_marked == (changes[0] not in OF_ONE_ROW), changes


@pytest.mark.slow
def test_the_batches_of_a_nodes_own_iterator_stay_apart():
    chains = [([], "max"), (["center"], "root"), ([], "root")]
    own = [[data(3, 1), data(5, 2)], [data(5, 3), data(2, 4), data(3, 5)]]
    found = evaluate(formulas(chains), jaxdec.each_node(lambda i: iter(own[i])), eval_batch=4)
    assert_follows_batches(found, chains, own[0] + own[1])
    for node, batches in enumerate(own):
        assert_follows_batches(found, chains, batches, "eval/{}_nodes", node)


def weighted(w, batch):
    x, count = batch["x"] @ w, (batch["y"] > 0).sum()
    mean = jnp.where(batch["y"] > 0, x**2, 0).sum() / count
    return mean, {"root": jnp.sqrt(mean), "largest": x.max(), "weight": count}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["iterator", "own"])
@pytest.mark.parametrize("pools", [True, False])
def test_the_log_names_what_is_pooled_and_a_setting_averages_it(form, pools, capsys):
    batches = [data(9, 1), data(4, 2)]
    test = iter(batches) if form == "iterator" else jaxdec.each_node(batches.__getitem__)
    run = build(weighted, test, eval_pooled=pools)
    found, _ = (run.evaluator.create()(*run.program.initial_model()) for _ in range(2))
    (loss, whole), each = weighted(W, joined(batches)), [weighted(W, x)[1] for x in batches]
    weights = [x["weight"] for x in each]
    means = {k: np.average([x[k] for x in each], weights=weights) for k in whole}
    expected = loss, (whole if pools else means)["root"], means["largest"]
    np.testing.assert_allclose(
        [found[f"eval/{k}"] for k in ("loss", "root", "largest")], expected, 1e-5
    )
    marks = {name for name in found if name.endswith("_is_estimate")}
    assert marks == {f"eval/{name}_is_estimate" for name in ["largest"] + ["root"] * (not pools)}
    printed = capsys.readouterr().err
    assert printed.count("metrics root are computed from the sums") == pools
    assert printed.count("for their values on all rows, pass arrays or a dataset") == 1


def test_a_single_batch_needs_no_mark(capsys):
    found = evaluate(with_median, iter([data(9)]))
    assert found["eval/median"] == pytest.approx(np.median(data(9)["x"] @ W))
    assert not [name for name in found if name.endswith("_is_estimate")]
    assert not capsys.readouterr().err


@pytest.mark.slow
def test_own_test_sets_of_many_sizes_share_their_programs(monkeypatch):
    def loss(w, batch):
        logits, y = batch["x"] * w[None], batch["y"]
        matrix = jnp.zeros((3, 3), int).at[y, logits.argmax(1)].add(1)
        agreement = jnp.trace(matrix) / len(y) - (matrix.sum(0) @ matrix.sum(1)) / len(y) ** 2
        return -jax.nn.log_softmax(logits)[jnp.arange(len(y)), y].mean(), {"agreement": agreement}

    heads, tails, of_batch, of_sums = [], [], AllRows._of_batch, wide._evaluate
    monkeypatch.setattr(AllRows, "_of_batch", lambda *x: heads.append(1) or of_batch(*x))
    monkeypatch.setattr(wide, "_evaluate", lambda *x: tails.append(1) or of_sums(*x))

    def traces(sizes):
        heads.clear(), tails.clear()
        own = [data(n, n) for n in sizes]
        found = evaluate(loss, jaxdec.each_node(own.__getitem__), nodes=8)
        expected = [jax.jit(loss)(W, x)[1]["agreement"] for x in own[:2]]
        np.testing.assert_allclose(found["eval/agreement_nodes"][:2], expected, atol=1e-6)
        return len(heads), len(tails)

    assert traces(range(10, 18)) == traces([17] * 8)


@pytest.mark.parametrize(
    "mixed",
    [
        lambda x: (x @ x.T * np.eye(len(x), dtype="f")).sum() / len(x),
        lambda x: sum(x[i] @ x[i] for i in range(len(x))) / len(x),
    ],
    ids=["mask", "loop"],
)
def test_a_loss_is_not_traced_on_all_rows_if_that_would_exceed_the_limits(mixed, monkeypatch):
    monkeypatch.setattr(plans, "MOST_BYTES", 2**22)
    sizes, test = set(), data(2000)
    found = evaluate(
        lambda w, b: sizes.add(len(b["x"])) or mixed(b["x"]) + 0 * w.sum(), test, eval_batch=20
    )
    assert found["eval/loss"] == pytest.approx((test["x"] ** 2).sum(1).mean(), 1e-4)
    assert found["eval/loss_is_estimate"] == 1
    assert max(sizes) <= 1000


@pytest.mark.slow
@pytest.mark.oldest
def test_rank_correlations_do_not_overflow_on_200_000_rows():
    def from_numpy(x):
        return jnp.zeros(len(x), int).at[jnp.argsort(x)].set(np.arange(len(x)))

    def by_search(x):
        return jnp.searchsorted(jnp.sort(x), x)

    def loss(w, batch):
        a, b, found = batch["x"][:, 0], batch["x"].sum(1), {}
        for i, rank in enumerate([lambda x: x.argsort().argsort(), from_numpy, by_search]):
            found[str(i)] = 1 - 6 * ((rank(a) - rank(b)) ** 2).sum() / float(len(a) ** 3 - len(a))
        return w.sum(), found

    found, x = evaluate(loss, test := data(200_000), eval_batch=10**5), test["x"]
    expected = np.corrcoef(x[:, 0].argsort().argsort(), x.sum(1).argsort().argsort())[0, 1]
    np.testing.assert_allclose([found[f"eval/{i}"] for i in range(3)], expected, atol=1e-4)


def test_a_maximum_in_float8_ignores_the_padding():
    def loss(w, batch):
        return w.sum(), {"largest": batch["x"].astype("float8_e4m3fn").max().astype("f")}

    expected = data(7)["x"].astype(jnp.float8_e4m3fn).astype("f").max()
    assert evaluate(loss, data(7), eval_batch=4)["eval/largest"] == expected


# The primitives of `jax.lax` that have no rule in `row_links`, because `Flow` follows them itself,
# or because they count as mixing their entries.
WITHOUT_RULE = """after_all all_gather all_to_all approx_top_k axis_index cond create_token
    custom_linear_solve dce_sink device_put optimization_barrier pmax pmin ppermute psum
    ragged_all_to_all reduce_xor reshape rng_bit_generator rng_uniform scan select_and_scatter
    while"""


@pytest.mark.oldest
def test_each_primitive_of_jax_is_classified():
    primitives = [x for x in vars(jax.lax).values() if isinstance(x, jax.extend.core.Primitive)]
    unknown = {x.name for x in primitives if row_links.rule_of(x) is None}
    assert unknown <= set(WITHOUT_RULE.split())


def test_integers_and_float16_do_not_overflow_on_a_million_rows():
    def loss(w, batch):
        y, half = batch["y"], abs(batch["x"][:, 0]).astype("float16")
        metrics = {"pairs": (y > 0).sum() * (y == 0).sum(), "large": (y * 10**8).sum()}
        return w.sum(), metrics | {"total": half.sum(), "ratio": half.sum() / (half**2).sum()}

    test = data(10**6)
    found = evaluate(loss, test, eval_batch=10**5)
    y, x = test["y"].astype(int), abs(test["x"][:, 0]).astype(float)
    assert found["eval/pairs"] == np.float32((y > 0).sum() * (y == 0).sum())
    assert found["eval/large"] == np.float32(y.sum() * 10**8)
    assert found["eval/total"] == pytest.approx(x.sum(), 1e-3)
    assert found["eval/ratio"] == pytest.approx(x.sum() / (x**2).sum(), 1e-3)


def test_a_divisor_that_overflows_float16_gives_a_marked_estimate():
    def loss(w, batch):
        return w.sum(), {"mean": batch["y"].astype("float16").sum() / len(batch["y"])}

    found = evaluate(loss, data(10**5), eval_batch=10**4)
    assert found["eval/mean"] == pytest.approx(data(10**5)["y"].mean(), 1e-2)
    assert found["eval/mean_is_estimate"] == 1


@pytest.mark.slow
@pytest.mark.oldest
@pytest.mark.parametrize("fields", [{}, dict(scan_layers=True, remat=True)], ids=["plain", "scan"])
def test_a_language_model_has_an_exact_perplexity_in_constant_memory(fields):
    def loss(model, batch):
        logits = model(batch["inputs"])
        mean = optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()
        return mean, {"perplexity": jnp.exp(mean)}

    def tokens(rows):
        inputs, labels = np.random.default_rng(0).integers(0, 11, (2, rows, 4))
        return {"inputs": inputs, "labels": labels}

    model = jaxdec.models.Gpt((4,), 11, layers=2, heads=2, width=8, rngs=nnx.Rngs(0), **fields)
    expected = float(nnx.jit(loss)(model, tokens(13))[1]["perplexity"])
    for each in loss, jaxdec.make_loss():
        found = evaluate(each, tokens(13), model, train=tokens(8), eval_batch=5)
        assert found["eval/perplexity"] == pytest.approx(expected, 1e-3)

    def memory(rows):
        evaluator = build(loss, tokens(rows), model, train=tokens(8), eval_batch=50).evaluator
        [each], compiled = evaluator.create().test_sets, evaluator.lower()["node scores"].compile()
        return each.plan.bytes(1), compiled.memory_analysis().temp_size_in_bytes

    on_host, on_device = memory(1000)
    assert on_host < 100
    assert memory(10_000) == (on_host, on_device)


def test_real_rows_reveal_a_wrong_rule(monkeypatch, capsys):
    monkeypatch.setitem(row_links._RULES, "rev", row_links.rule_of(jax.lax.neg_p))
    found = evaluate(lambda w, b: (b["x"][::-1] @ w * b["y"]).mean(), data(20), eval_batch=10)
    assert found["eval/loss_is_estimate"] == 1
    assert "a row's results depend on its batch" in capsys.readouterr().err


@pytest.mark.parametrize("form", [iter, list])
def test_rows_of_different_shapes_give_marked_estimates(form):
    def loss(w, x):
        return w.sum() * 0 + x.mean(), {"perplexity": jnp.exp(x.mean()), "count": (x > 0).sum()}

    rows = [np.full(n, n, "f") for n in (1, 2, 3)]
    test = iter([x[None] for x in rows]) if form is iter else [{"x": x} for x in rows]
    train = np.ones((8, 2), "f") if form is iter else {"x": np.ones((8, 2), "f")}
    found = evaluate(lambda w, b: loss(w, *jax.tree.leaves(b)), test, train=train, eval_batch=1)
    assert (found["eval/loss"], found["eval/count"], found["eval/count_is_estimate"]) == (2, 6, 1)
    assert found["eval/perplexity"] == pytest.approx(np.exp(2))


def test_a_custom_kernel_runs_on_batches_and_gives_a_marked_estimate():
    def double(x, out):
        out[...] = 2 * x[...]

    def loss(w, batch):
        x = jnp.asarray(batch["x"])
        call = pallas.pallas_call(double, jax.ShapeDtypeStruct(x.shape, x.dtype), interpret=True)
        return (call(x) @ w).mean(), {"without": x.max()}

    found = evaluate(loss, test := data(20), eval_batch=10)
    assert found["eval/loss"] == pytest.approx(2 * (test["x"] @ W).mean(), rel=1e-5)
    assert found["eval/without"] == test["x"].max()
    assert [name for name in found if "estimate" in name] == ["eval/loss_is_estimate"]


# What each of two devices computes from its rows, and whether it treats them separately.
ON_DEVICES = {
    "product": (lambda x: x @ jnp.eye(3) * 2, True),
    "position": (lambda x: x * jnp.arange(len(x), dtype="f")[:, None], True),
    "noise": (lambda x: x + jax.random.normal(KEY, x.shape), True),
    "device": (lambda x: x * jax.lax.axis_index("rows"), False),
    "centered": (lambda x: x - x.mean(0, keepdims=True), False),
    "exchanged": (lambda x: jax.lax.ppermute(x, "rows", [(0, 1), (1, 0)]), False),
}


@pytest.mark.oldest
@pytest.mark.parametrize("name", ON_DEVICES)
def test_a_shard_map_is_exact_if_each_device_computes_its_own_rows(name):
    (f, is_exact), mesh = ON_DEVICES[name], jax.sharding.Mesh(jax.devices()[:2], "rows")

    def loss(w, batch, key=None, train=False):
        rows, scale = jax.P("rows"), np.linspace(1, 2, len(batch["x"]), dtype="f")[:, None]
        call = jax.shard_map(lambda x, y: f(x) * y, mesh=mesh, in_specs=rows, out_specs=rows)
        scores = call(batch["x"], scale) @ w * batch["y"]
        return scores.mean(), {"mean": scores.mean(), "largest": scores.max()}

    found = evaluate(loss, data(16), eval_batch=3 if is_exact else 4)
    if is_exact:
        assert_exact(found, loss, data(16))
    assert ("eval/mean_is_estimate" in found) != is_exact


# Layers on arrays [rows, 4, 4, 2], [rows, 4, 4] and [rows, 4], with the rank of their input.
LAYERS = {
    "convolution": (lambda x: nnx.ConvTranspose(2, 2, (3, 3), 2, rngs=nnx.Rngs(0))(x), 4),
    "pooling": (lambda x: nnx.avg_pool(nnx.max_pool(x, (2, 2)), (2, 2)), 4),
    "saliency": (jax.grad(lambda x: (nnx.max_pool(x, (2, 2)) ** 2).sum()), 4),
    "resize": (lambda x: jax.image.resize(x, (len(x), 6, 6, 2), "linear"), 4),
    "group norm": (lambda x: nnx.GroupNorm(2, 1, rngs=nnx.Rngs(0))(x), 4),
    "attention": (lambda x: jax.nn.dot_product_attention(x, x, x, is_causal=True), 4),
    "lstm": (lambda x: nnx.RNN(nnx.LSTMCell(4, 2, rngs=nnx.Rngs(0)))(x), 3),
    "buckets": (
        lambda x: jnp.interp(jax.device_put(x), jnp.arange(3.0), jnp.float32([2, 0, 1])),
        2,
    ),
    "embedding": (lambda x: nnx.Embed(2, 3, rngs=nnx.Rngs(0))((x > 0).astype(int)), 2),
}


@pytest.mark.slow
@pytest.mark.oldest
def test_ordinary_layers_run_on_batches():
    def loss(w, batch, key=None, train=False):
        inputs = {rank: batch["x"][(..., *[0] * (4 - rank))] for rank in (2, 3, 4)}
        layers = {} if train else LAYERS
        return w.sum(), {name: abs(f(inputs[rank])).mean() for name, (f, rank) in layers.items()}

    test = {"x": np.random.default_rng(0).normal(size=(50, 4, 4, 2)).astype("f")}
    with jax.numpy_rank_promotion("allow"):
        run = build(loss, test, train=test, eval_batch=16)
        evaluation = run.evaluator.create()
        assert_exact(evaluation(*run.program.initial_model()), loss, test)
    assert [each.plan.bytes(1) < 200 for each in evaluation.test_sets] == [True]
    with jax.numpy_rank_promotion("allow"):
        run = build(loss, iter([test, {"x": test["x"][:4]}]), train=test)
        assert [each.is_estimate for each in run.evaluator.create().test_sets] == [False]


def with_median(w, batch):
    return (batch["x"] @ w).mean(), {"median": jnp.median(batch["x"] @ w)}


@pytest.mark.slow
def test_an_estimate_is_marked_in_the_summary_and_in_tables(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(plans, "MOST_BYTES", 100)
    fields = dict(train=data(8), test=data(50), nodes=2, batch_size=4, steps=2, eval_batch=10)
    fields |= dict(variants={"Ours": dict(optimizer=optax.sgd(0.1))}, seeds=1, eval_every=1)
    fields |= dict(validation=data(10), callbacks=[jaxdec.KeepBest()])
    study = jaxdec.compare(W, with_median, workdir=tmp_path, **fields)
    assert capsys.readouterr().err.count("except loss, are estimates from batches, because") == 1
    summary = json.loads(next(tmp_path.rglob("summary.json")).read_text())
    assert [name for name in summary if "estimate" in name] == ["eval/median_is_estimate"]
    printed = dict(zip(*(column.cells for column in summary_table(summary).columns), strict=True))
    assert printed["eval/median"].endswith("(estimate)")
    assert not printed["eval/loss"].endswith("(estimate)")
    assert [x for x in study.cells(has_all_metrics=True).header if "estimate" in x] == [
        "test median (estimate)",
        "test median of nodes (estimate)",
    ]
    assert study.table[0]["eval/median_is_estimate"] == 1
    for name in ("table.md", "table.tex", "table.csv"):
        study.save(tmp_path / name, y="last/eval/median")
        assert "estimate" in (tmp_path / name).read_text(), name


def test_only_stored_scores_that_are_not_plain_means_count_as_outdated():
    def loss(w, batch):
        x, mask = batch["x"] @ w, batch["y"] > 0
        mean = (x * mask).sum() / jnp.maximum(mask.sum(), 1)
        metrics = {"percent": 100 * mean, "of rows": x.mean(), "scaled": 5020 * mean}
        return mean + (w**2).sum(), metrics | {"root": mean**0.5, "weight": mask.sum()}

    assert build(loss, data(20)).evaluator.other_than_means() == (["root"], [])
    assert build(with_median, data(20)).evaluator.other_than_means() == ([], ["median"])
