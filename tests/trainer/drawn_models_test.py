"""`fit` trains models and optimizers that Hypothesis draws as a plain loop does.

A test's name ends with its seed. JAXDEC_SEED sets the first seed, and JAXDEC_DRAWS their number.
"""

import contextlib
import functools
import inspect
import os
import re
from typing import NamedTuple

import flax.linen as nn
import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from hypothesis import strategies as st

import jaxdec
from jaxdec.errors import ConfigError
from tests.references import flax_loops
from tests.support import drawn_models
from tests.support.drawn_models import RANDOM, WIDTH, Layer, Spec
from tests.support.seeds import first_seed

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

IN_CI, DRAWS = 10, int(os.environ.get("JAXDEC_DRAWS", "100"))
STEPS, NODES, ROWS = 3, 2, 4
STREAMS = ("dropout", "noise")
PRIVATE = ("dpsgd", "differentially_private_aggregate")
RNG = np.random.default_rng(0)
TEST, *BATCHES = (
    {name: RNG.normal(size=(ROWS, 2, WIDTH)).astype(np.float32) for name in "xy"}
    for _ in range(1 + STEPS * NODES)
)
ARGUMENTS = {"learning_rate": 0.02, "key": 0, "l2_norm_clip": 1.0, "noise_multiplier": 0.0}
ARGUMENTS |= dict.fromkeys(("base_optimizer", "inner", "optimizer"), optax.sgd(0.02))
ARGUMENTS["adv_optimizer"] = optax.sgd(0.01)


def _is_optimizer(name, f):
    if not inspect.isfunction(f) or name.startswith(("scale_by", "_")):
        return False
    has_rate = ARGUMENTS.keys() & inspect.signature(f).parameters.keys()
    return f.__module__ == optax.adam.__module__ or bool("contrib" in f.__module__ and has_rate)


OPTIMIZERS = {k: f for k, f in (vars(optax) | vars(optax.contrib)).items() if _is_optimizer(k, f)}


class Case(NamedTuple):
    check: str  # The nodes get the "same" or "different" data, or draw "masks".
    form: str  # "nnx", or a Linen module that is "bound" or "unbound".
    spec: Spec
    optimizer: str = "sgd"
    state_dtype: str | None = None
    all_reduces: bool = False
    learned_state: str | None = None
    takes_train: bool = True
    is_iterator: bool = False
    lift: str = "simulate"
    restores: bool = False
    sets_mesh: bool = False


def _mostly(usual, *others):
    return st.sampled_from([usual] * 3 + [*others])


@st.composite
def cases(draw):
    check = draw(st.sampled_from(["same", "same", "masks", "different"]))
    form = draw(st.sampled_from(["bound", "unbound", "nnx"]))
    dtype = draw(_mostly("float32", "bfloat16", "complex64"))
    kinds = drawn_models.KINDS["nnx" if form == "nnx" else "linen"]
    allowed = {"float32": kinds, "bfloat16": {*kinds} - {"fp8"}, "complex64": ("dense", *RANDOM)}
    first = {
        "same": kinds,
        "masks": RANDOM,
        "different": ("codebook", "fp8", "batch_norm", "dense"),
    }
    layers = []
    for i in range(draw(st.integers(1, 3))):
        choices = [x for x in kinds if x in allowed[dtype] and (i or x in first[check])]
        kind = draw(st.sampled_from(choices))
        recurs = ["rnn"] if kind in ("dense", "layer_norm", *RANDOM) else []
        wrapper = draw(st.sampled_from([None, "scan", "vmap", "remat", *recurs]))
        layers.append(Layer(kind, wrapper, draw(st.sampled_from(STREAMS)), draw(st.booleans())))
    return Case(
        check,
        form,
        Spec(tuple(layers), dtype, rate=0.5 if check == "masks" else 0.0),
        optimizer=draw(st.sampled_from(sorted(OPTIMIZERS))),
        state_dtype=draw(st.sampled_from([None, "bfloat16"])) if dtype != "complex64" else None,
        all_reduces=check == "different" or draw(st.booleans()),
        learned_state=draw(_mostly("shared", None, "shared" if check == "different" else "local")),
        takes_train=draw(_mostly(True, True, False)),
        is_iterator=draw(st.booleans()),
        lift=draw(st.sampled_from(["simulate", "mesh"])),
        restores=draw(_mostly(False, True)),
        sets_mesh=draw(_mostly(False, True)),
    )


def draw_case(seed):
    """Returns the last of many examples, because the first ones are simple and alike."""
    examples = []

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=30,
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(cases())
    def collect(case):
        examples.append(case)

    collect()
    # Some optimizers do not take complex numbers.
    usable = (
        x for x in examples[::-1] if flax_loops.keywords(make_optimizer(x), _toy(x)) is not None
    )
    return next(usable)


def _toy(case):
    return {"w": jnp.ones((2, 2), jnp.promote_types(case.spec.dtype, "float32"))}


def make_optimizer(case):
    make = OPTIMIZERS[case.optimizer]
    names = inspect.signature(make).parameters
    options = {name: ARGUMENTS[name] for name in names if name in ARGUMENTS}
    if case.state_dtype:
        options |= {name: jnp.dtype(case.state_dtype) for name in names if "dtype" in name}
    conjugate = optax.stateless(lambda grads, _: jax.tree.map(jnp.conj, grads))
    tx = make(**options)
    return optax.chain(conjugate, tx) if case.spec.dtype == "complex64" else tx


def make_model(case, batch):
    """Returns the model for `fit`, its loss, and both for the plain loop."""
    if case.form == "nnx":
        model, loss = nnx.jit(lambda: drawn_models.NnxModel(case.spec))(), drawn_models.nnx_loss
        return model, loss, flax_loops.Nnx(model, loss)
    module = drawn_models.LinenModel(case.spec)
    rngs = {name: jax.random.key(i) for i, name in enumerate(["params", *STREAMS])}
    bound = module.bind(jax.jit(module.init, static_argnums=2)(rngs, batch["x"], True))
    loss = drawn_models.linen_loss if case.takes_train else drawn_models.linen_loss_without_mode
    return bound if case.form == "bound" else module, loss, flax_loops.Linen(bound, loss, STREAMS)


def batches_of(case, node):
    first = STEPS * node if case.check == "different" else 0
    return BATCHES[first : first + STEPS] if case.is_iterator else [BATCHES[first]] * STEPS


def fit(case, model, loss, tx, **fields):
    of_nodes = [batches_of(case, node) for node in range(NODES)]
    if case.is_iterator:
        train = iter(jax.tree.map(lambda *parts: np.concatenate(parts), *of_nodes))
    else:
        train = jaxdec.each_node(lambda node: of_nodes[node][0])
    if any(layer.kind == "codebook" for layer in case.spec.layers):
        fields["learned_state"] = case.learned_state
    fields |= dict(algorithm="allreduce" if case.all_reduces else None, lift=case.lift, log_every=1)
    fields |= dict(nodes=NODES, batch_size=NODES * ROWS, verbose=False, check_workdir=False)
    return jaxdec.fit(model, loss, train=train, test=TEST, optimizer=tx, **fields)


def arrays(tree):
    if isinstance(tree, nnx.Module):
        tree = nnx.state(tree, nnx.Not(nnx.RngState))
    elif isinstance(tree, nn.Module):
        tree = tree.variables

    def numbers(x):
        is_key = jax.dtypes.issubdtype(getattr(x, "dtype", float), jax.dtypes.prng_key)
        return np.asarray(jax.random.key_data(x) if is_key else jnp.asarray(x))

    return [(jax.tree_util.keystr(k), numbers(x)) for k, x in jax.tree.leaves_with_path(tree)]


def assert_same(ours, theirs, case):
    is_coarse = "bfloat16" in (case.spec.dtype, case.state_dtype)
    tolerance = 4e-2 if is_coarse else 3e-4
    for (_, x), (name, y) in zip(arrays(ours), arrays(theirs), strict=True):
        assert (x.dtype, x.shape) == (y.dtype, y.shape), name
        x, y = x.astype(complex), y.astype(complex)
        scale = max(abs(y[np.isfinite(y)]).max(initial=0), 1e-2)
        np.testing.assert_allclose(x, y, rtol=0, atol=tolerance * scale, err_msg=name)


def pattern(masks):
    """Returns which of the masks are equal."""
    masks = np.ravel(masks)
    return (masks[:, None] == masks).tolist()


def refusals(case):
    """Returns the messages with which `fit` may refuse this case."""
    kinds = {layer.kind for layer in case.spec.layers}
    has_mode = case.spec.rate > 0 or kinds & {"batch_norm", "codebook"}
    lacks_mode = has_mode and case.form != "nnx" and not case.takes_train
    reasons = {
        "need one gradient per example": case.optimizer in PRIVATE,
        "which Flax's FP8 layers lack": "fp8" in kinds and case.optimizer == "sophia",
        "would undo every average": not case.all_reduces,
        "set learned_state='shared'": "codebook" in kinds and case.learned_state is None,
        "give the loss the argument train": lacks_mode,
    }
    return [message for message, applies in reasons.items() if applies]


def check(case, folder):
    tx, batches = make_optimizer(case), batches_of(case, 0)
    if any(x.dtype == np.uint32 for _, x in arrays(tx.init(_toy(case)))):
        case = case._replace(all_reduces=True)  # With gossip, each node draws its own noise.
    model, loss, net = make_model(case, batches[0])
    run, loaded = functools.partial(fit, case, model, loss, tx), None
    mesh = jax.make_mesh((2,), ("data",))
    try:
        with jax.set_mesh(mesh) if case.sets_mesh else contextlib.nullcontext():
            if case.restores:
                run(steps=STEPS - 1, workdir=f"{folder}/a")
                result = run(steps=STEPS, workdir=f"{folder}/b", restore=f"{folder}/a")
                loaded = jaxdec.load(f"{folder}/b", model).model
            else:
                result = run(steps=STEPS)
    except ConfigError as error:
        is_expected = any(re.fullmatch(f".*{each}.*", str(error)) for each in refusals(case))
        if not is_expected or os.listdir(folder):
            raise
        print("refused:", error)
        return
    assert "set learned_state='shared'" not in refusals(case)

    scores = net.scores(result.model, TEST)
    assert_same({name: np.float32(result.summary[f"eval/{name}"]) for name in scores}, scores, case)
    if loaded is not None:
        assert_same(net.scores(loaded, TEST), scores, case)
    if case.check == "different":
        forward = jax.jit(net.forward)
        first, second = (forward(*net.split(result.node(i)), TEST, 0)[0] for i in range(NODES))
        assert first == second
        return
    plain, opt_state, history = flax_loops.train(net, tx, batches)
    if case.check == "same":
        assert_same(result.node(0), plain, case)
        assert_same(result.optimizer_state(0), opt_state, case)
        assert_same(scores, net.scores(plain, TEST), case)
        return
    masks = sorted(scores.keys() - {"loss"})
    ours = np.array([list(result.history[f"train/{name}_nodes"].values()) for name in masks])
    for node in range(NODES):
        assert pattern(ours[..., node]) == pattern([[x[name] for x in history] for name in masks])
    assert not np.isin(ours[..., 0], ours[..., 1]).any()
    expected = net.scores(plain, TEST)
    assert [scores[name] for name in masks] == [expected[name] for name in masks]


@pytest.mark.release
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(first_seed() + i, marks=pytest.mark.weekly if i >= IN_CI else ())
        for i in range(DRAWS)
    ],
)
def test_a_drawn_model_and_optimizer_train_as_in_a_plain_loop(seed, tmp_path):
    print(case := draw_case(seed))
    with jax.numpy_rank_promotion("allow"):
        check(case, tmp_path)
