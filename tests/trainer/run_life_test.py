"""Random runs are interrupted, resumed, resized, restored, exported and loaded, and match NumPy.

For a longer search: JAXDEC_SEQUENCES=300 pytest tests/trainer/run_life_test.py
"""

import contextlib
import dataclasses
import itertools
import os
import pathlib
import signal
import tempfile
import types
import warnings
from typing import NamedTuple
from unittest import mock

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.traverse_util import unflatten_dict
from hypothesis import strategies as st
from safetensors.numpy import load_file

import jaxdec
from jaxdec.errors import TrainingInterruptedError
from jaxdec.tools.export import export
from jaxdec.training.reporting.reporter import Reporter
from tests import run_life_reference as reference
from tests.run_life_reference import Setting

KERNEL, FROZEN, TIED = ("dense", "kernel"), ("frozen", "value"), ("kernel_again",)
SHAPES = {
    KERNEL: (3,),
    ("attn", "value"): (2, 2),
    ("attn", "key"): (2,),
    ("value",): (),
    ("a.b",): (5,),
    ("größe / 2",): (2, 3),
    ("inner", "hyperparams"): (7,),
    ("adapter",): (2, 0),
    ("mask",): (8,),  # Its first entry is infinite.
}
DECAYED, BATCH = ("dense", "attn"), 12
ANY_GRAPH = ("ring", "complete", "one_peer_exponential", "chain", "changing")
GRAPHS = {
    "exact_diffusion": ("ring", "chain"),
    "choco": ("ring", "chain"),
    "relay_sgd": ("chain", "star"),
    "sgp": ("directed", "ring"),
}
CHOICES = {
    "nodes": (3, 4, 6),
    "rate": (0.1, 0.03),
    "rate_decays": (False, True),
    "local_steps": (2, 3, None),
    "outer": ("masked", "gasloc", "noloco", "masked", "nesterov", "local_sgd", "sparseloco"),
    "delay": (0, 1, 2),
    "fragments": (2, 1),
    "restore_rule": ("nearest", "mean"),
    "lift": ("simulate", "simulate", "mesh"),
    "eval_every": (1, 2, 3),
    "checkpoint_every": (2, 3, 5),
    "participation": (0.7, 1.0),
}


class Model(NamedTuple):
    paths: tuple[tuple[str, ...], ...]
    is_nnx: bool
    has_frozen: bool
    is_tied: bool  # The kernel of an NNX model has a second name.
    counts: bool  # The loss assigns to the variable "calls" of an NNX model, which counts steps.


class Call(NamedTuple):
    """One call of `fit`."""

    restores: bool  # Into a new workdir. Otherwise, the call resumes, perhaps with other nodes.
    setting: Setting
    steps: int  # The steps to add, in a new workdir.
    interruption: str | None
    after: int  # The steps before the interruption.
    shift: float  # An iterator's data may differ after a restart.
    options: dict  # Fields that do not change the result.


class Life(NamedTuple):
    model: Model
    algorithm: str
    is_wrapped: bool  # In a function of the gossip if built in, and otherwise in a chain.
    has_iterator: bool
    keeps_best: bool
    stops_early: bool
    calls: list[Call]


@st.composite
def lives(draw):
    others = st.lists(st.sampled_from(list(SHAPES)[1:]), min_size=1, max_size=4, unique=True)
    is_nnx, has_frozen, is_tied, counts = draw(st.tuples(*[st.booleans()] * 4))
    model = Model(
        (KERNEL, *draw(others)), is_nnx, has_frozen, is_nnx and is_tied, is_nnx and counts
    )
    is_optax = draw(st.booleans())
    names = list(reference.ALGORITHMS)
    algorithm = draw(st.sampled_from(names[:2] if is_optax else names[2:]))
    choices = CHOICES | {"graph": GRAPHS.get(algorithm, ANY_GRAPH)}
    if not is_optax:
        choices |= {"local_steps": (None,), "rate_decays": (False,)}
    if not is_optax or model.counts:  # The reference has no rule for their absent nodes.
        choices |= {"participation": (1.0,)}
    setting = Setting(**{name: draw(st.sampled_from(x)) for name, x in choices.items()})
    calls = []
    for index in range(draw(st.integers(2, 4))):
        restores = index > 0 and (calls[-1].interruption is None or draw(st.booleans()))
        if restores:
            fields = ["nodes", "graph", "rate", "lift"]
            fields += ["rate_decays", "local_steps"] if is_optax else []
            fields += ["participation"] if len(choices["participation"]) > 1 else []
            fields += ["outer", "outer", "delay", "fragments"] if setting.local_steps else []
        else:  # A mesh takes its size from the devices, and a matrix has a fixed one.
            is_elastic = setting.lift == "simulate" and setting.graph != "directed"
            fields = ["nodes"] if index and is_elastic and draw(st.booleans()) else []
        if fields:
            name = draw(st.sampled_from(fields))
            value = draw(st.sampled_from([x for x in choices[name] if x != getattr(setting, name)]))
            setting = dataclasses.replace(setting, **{name: value})
        if setting.local_steps and setting.outer == "sparseloco":
            setting = dataclasses.replace(setting, graph="complete", participation=1.0)
        interruption = draw(st.sampled_from([None, None, "kill", "kill", "sigterm", "error"]))
        options = draw(
            st.fixed_dictionaries(
                {}, optional={"disable_passes": st.just("all"), "deterministic": st.just(True)}
            )
        )
        steps, after = draw(st.integers(5, 12)), draw(st.integers(1, 10))
        shift = draw(st.sampled_from([0.0, -1.0, 1.0]))
        calls.append(Call(restores, setting, steps, interruption, after, shift, options))
    is_wrapped, has_iterator, stops_early = draw(st.tuples(*[st.booleans()] * 3))
    keeps_best = draw(st.sampled_from([True, True, False]))
    return Life(model, algorithm, is_wrapped, has_iterator, keeps_best, stops_early, calls)


def _initial(path):
    shape = SHAPES[path]
    values = np.linspace(-0.2, 0.3, int(np.prod(shape)), dtype=np.float32)
    values[: int(path == ("mask",))] = -np.inf
    return values.reshape(shape)


def _frozen(model):
    return {FROZEN: np.float32([2, 3])} if model.has_frozen else {}


def _build(model):
    arrays = {path: _initial(path) for path in model.paths} | _frozen(model)
    tree = unflatten_dict(jax.tree.map(jnp.asarray, arrays))
    if not model.is_nnx:
        return tree

    def module(x):
        return nnx.Dict({k: module(x[k]) for k in x}) if isinstance(x, dict) else nnx.Param(x)

    built = module(tree)
    if model.is_tied:
        built[TIED[0]] = built["dense"]["kernel"]
    if model.counts:
        built["calls"] = nnx.Param(jnp.zeros(()))
    return built


def _array(tree, path):
    for key in path:
        tree = tree[key]
    return tree[...]


def _columns(model, tree):
    return np.concatenate([np.ravel(_array(tree, path)) for path in model.paths])


def _problem(life):
    model = life.model

    def by_column(f):
        return np.concatenate([np.full(_initial(path).size, f(path)) for path in model.paths])

    initial = _columns(model, _build(model)).astype(float)
    return reference.Problem(
        life.algorithm,
        np.nan_to_num(initial, neginf=0),
        uses=by_column(lambda path: 1 + (model.is_tied and path == KERNEL)) * np.isfinite(initial),
        arrays=by_column(lambda path: _initial(path).size),
        decayed=by_column(lambda path: path[0] in DECAYED),
    )


def _matrices(setting):
    """Returns a function from the number of a round to its mixing matrix."""

    def shuffled_ring(step):
        order = np.random.default_rng(max(step, 0) % 4).permutation(setting.nodes)
        return jaxdec.topology.ring(setting.nodes).matrix(0)[np.ix_(order, order)]

    if setting.graph == "changing":
        return shuffled_ring
    if setting.graph == "directed":
        return _topology(setting).matrix
    return jaxdec.topology.by_name(setting.graph, setting.nodes).matrix


def _topology(setting):
    if setting.graph != "directed":
        return _matrices(setting) if setting.graph == "changing" else setting.graph
    edges = np.eye(setting.nodes) + np.roll(np.eye(setting.nodes), 1, axis=0)
    edges[:, 0] = 1
    edges[0, 0] = 2
    return jaxdec.topology.column_stochastic(edges / edges.sum(axis=0))


def _optimizer(life, setting):
    rate, options = setting.rate, reference.ALGORITHMS[life.algorithm][2]
    if life.algorithm in ("optax", "injected"):
        sgd = optax.sgd if life.algorithm == "optax" else optax.inject_hyperparams(optax.sgd)
        schedule = (lambda t: rate / (1 + 0.1 * t)) if setting.rate_decays else rate
        noise = optax.add_noise(0.0, 0.0, key=0)  # Its key must survive every operation.
        return {"optimizer": optax.chain(*[noise] * life.is_wrapped, sgd(schedule, **options))}
    options = options | {"learning_rate": rate, "weight_decay": 0.0}
    if life.algorithm == "choco":
        options |= {"compressor": "top_k", "keep": 1.0}
    if life.is_wrapped:
        factory = getattr(jaxdec.algorithms, life.algorithm)
        return {"optimizer": lambda gossip: factory(gossip, **options)}
    return {"optimizer": life.algorithm, "algorithm": options, "schedule": "constant"}


def _local_steps(setting):
    if setting.local_steps is None:
        return {}
    outer = {"name": setting.outer, "learning_rate": reference.OUTER_RATE}
    if setting.outer == "masked":

        def mask(params):
            return jax.tree.map_with_path(lambda path, _: path[0].key in DECAYED, params)

        outer = optax.chain(optax.add_decayed_weights(reference.DECAY, mask), optax.sgd(1.0))
    elif setting.outer != "local_sgd":
        outer["momentum"] = reference.OUTER_MOMENTUM
    if setting.outer == "sparseloco":
        outer["keep"] = reference.KEEP
    names = ("local_steps", "delay", "fragments")
    # The arrays are too small to be rounded, but the state has their rounding errors.
    wire = {"wire_dtype": "int8"} if setting.outer == "diloco" and setting.nodes > 1 else {}
    return {name: getattr(setting, name) for name in names} | {"outer": outer} | wire


class KilledError(BaseException):
    """Ends a run without letting it save."""


def _fit(life, call, at, **fields):
    """Calls `fit`, and returns its result, or None if it was interrupted at step `at`."""
    model, setting, advance = life.model, call.setting, Reporter.advance
    paths = [*model.paths, *[TIED] * model.is_tied]

    def loss(tree, batch):
        scale = _array(tree, FROZEN).sum() / 5 if model.has_frozen else 1
        if model.counts:
            tree["calls"][...] += 1
        errors = (_array(tree, path) - batch.mean() for path in paths)
        return scale * sum((jnp.where(jnp.isinf(x), 0, x) ** 2).sum() for x in errors) / 2

    def interrupt(reporter):
        advance(reporter)
        if reporter.step == at and call.interruption == "kill":
            raise KilledError
        if reporter.step == at and call.interruption == "sigterm":
            signal.raise_signal(signal.SIGTERM)

    def fail(progress):
        if progress.step >= at and call.interruption == "error":
            raise ZeroDivisionError

    values = np.float32(reference.targets(setting.nodes, call.shift * life.has_iterator))
    train = jaxdec.each_node(lambda node: np.full(BATCH, values[node]))
    if life.has_iterator:
        train = itertools.repeat(np.repeat(values, BATCH // setting.nodes))
    stopping = jaxdec.EarlyStopping(patience=reference.PATIENCE, min_delta=reference.MIN_DELTA)
    names = ("nodes", "lift", "restore_rule", "eval_every", "checkpoint_every", "participation")
    with (
        mock.patch.object(Reporter, "advance", interrupt),
        contextlib.suppress(KilledError, TrainingInterruptedError, ZeroDivisionError),
    ):
        return jaxdec.fit(
            _build(model),
            loss,
            train=train,
            test=np.full(4, reference.TEST_TARGET, np.float32),
            trainable=lambda path, _: path[0] != FROZEN[0],
            topology=_topology(setting),
            batch_size=BATCH,
            elastic=setting.lift == "simulate",
            callbacks=[
                fail,
                *[jaxdec.KeepBest()] * life.keeps_best,
                *[stopping] * life.stops_early,
            ],
            verbose=False,
            **{name: getattr(setting, name) for name in names},
            **_optimizer(life, setting) | _local_steps(setting) | call.options | fields,
        )
    return None


def _assert_close(found, expected, what):
    np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4, err_msg=what)


def _assert_model(found, state, expected, what):
    _assert_close(found, np.where(state.problem.uses == 0, -np.inf, expected), what)


def _check(life, result, expected):
    model, state = life.model, expected.checkpoint
    assert not model.counts or result.model["calls"][...] == pytest.approx(state.step), "calls"
    assert result.summary["steps"] == state.step
    nodes = [_columns(model, result.node(i)) for i in range(len(state.x))]
    _assert_model(nodes, state, state.x, "the nodes' models")
    _assert_model(_columns(model, result.model), state, state.mean(), "the mean model")
    assert list(result.history.get("eval/loss", [])) == sorted(expected.evaluations)
    for step, (loss, _, sent) in expected.evaluations.items():
        _assert_close(result.history["eval/loss"][step], loss, "the test loss")
        if life.algorithm != "choco":  # Its messages also have indices.
            found = result.history["bytes_sent_per_node"][step]
            assert found == pytest.approx(sent, abs=2), "the bytes sent"
    best = expected.best() if life.keeps_best else None
    assert (result.best is None) == (best is None), "whether there is a best model"
    if best is not None:
        loss, mean, _ = expected.evaluations[result.best.summary["steps"]]
        lowest = expected.evaluations[best][0]
        _assert_close([result.best.summary["eval/loss"], loss], [lowest] * 2, "the best loss")
        _assert_model(_columns(model, result.best.model), state, mean, "the best model")


def _check_export(model, write, path, expected):
    write(path)
    tensors, frozen = load_file(path), _frozen(model)
    names = {".".join(each) for each in (*model.paths, *frozen, *[("calls",)] * model.counts)}
    assert tensors.keys() == names, "the exported names"
    assert [tensors[".".join(x)].shape for x in model.paths] == [SHAPES[x] for x in model.paths]
    trained = np.concatenate([tensors[".".join(each)].ravel() for each in model.paths])
    _assert_model(trained, expected.checkpoint, expected.checkpoint.mean(), "the exported model")
    for each, array in frozen.items():
        np.testing.assert_array_equal(tensors[".".join(each)], array)


def check_life(life, root):
    problem, expected, fields = _problem(life), None, {}
    for index, call in enumerate(life.calls):
        if expected is None or call.restores:
            source = expected if expected and expected.checkpoint else None
            steps = call.steps + (source.checkpoint.step if source else 0)
            restore = {"restore": fields["workdir"]} if source else {}
            fields = {"workdir": root / str(index), "steps": steps} | restore
            expected = reference.Workdir(problem, steps, life.stops_early, source)
        saved = expected.checkpoint or (expected.source and expected.source.checkpoint)
        at = call.after + (saved.step if saved else 0)
        at += call.interruption == "sigterm" and at == expected.steps
        shift, matrix = call.shift * life.has_iterator, _matrices(call.setting)
        expected.train(call.setting, matrix, shift, call.interruption, at, life.keeps_best)
        result = _fit(life, call, at, **fields)
        assert (result is not None) == expected.is_finished, "whether the run has finished"
        if result is not None:
            _check(life, result, expected)
            _check_export(life.model, result.export, root / f"{index}.safetensors", expected)
        if expected.checkpoint is not None:
            _check(life, jaxdec.load(fields["workdir"], _build(life.model)), expected)
            path = root / f"saved{index}.safetensors"
            _check_export(life.model, lambda out: export(fields["workdir"], out), path, expected)  # noqa: B023


def _global_life(outer, rule):
    """Is killed, resumes with fewer nodes, and is restored with other fragments."""
    first = Setting(4, "complete", 0.1, False, 2, outer, 1, 1, rule, "simulate", 2, 3)
    fewer = dataclasses.replace(first, nodes=3)
    calls = [
        Call(False, first, 9, "kill", 7, 0.0, {}),
        Call(False, fewer, 9, None, 1, 0.0, {}),
        Call(True, dataclasses.replace(fewer, fragments=2), 5, None, 1, 0.0, {}),
    ]
    model = Model((KERNEL, ("value",), ("adapter",), ("mask",)), True, True, False, False)
    return Life(model, "optax", False, False, False, False, calls)


def _absent_life():
    """Is killed, resumes with fewer nodes, and is restored without local steps."""
    first = Setting(6, "changing", 0.1, True, 2, "gasloc", 1, 2, "nearest", "simulate", 2, 3, 0.7)
    fewer = dataclasses.replace(first, nodes=4)
    calls = [
        Call(False, first, 9, "kill", 7, 0.0, {}),
        Call(False, fewer, 9, None, 1, 0.0, {}),
        Call(True, dataclasses.replace(fewer, local_steps=None), 5, None, 1, 0.0, {}),
    ]
    model = Model((KERNEL, ("mask",)), True, False, False, False)
    return Life(model, "injected", True, False, False, False, calls)


@pytest.mark.slow
@hypothesis.example(_absent_life())
@hypothesis.example(_global_life("sparseloco", "nearest"))
@hypothesis.example(_global_life("diloco", "mean"))
@hypothesis.settings(
    max_examples=int(os.environ.get("JAXDEC_SEQUENCES", "5")),
    derandomize="JAXDEC_SEQUENCES" not in os.environ,
    deadline=None,
    suppress_health_check=list(hypothesis.HealthCheck),
)
@hypothesis.given(lives())
def test_a_run_keeps_its_meaning(life):
    with (
        tempfile.TemporaryDirectory() as root,
        mock.patch("jaxdec.training.reporting.plots.save_run"),
        warnings.catch_warnings(),
    ):
        warnings.filterwarnings("ignore", "the run ends at step")
        check_life(life, pathlib.Path(root))
    jax.clear_caches()  # A long search would run out of memory maps for compiled code.


@pytest.mark.slow
@hypothesis.settings(
    max_examples=int(os.environ.get("JAXDEC_SEQUENCES", "2")),
    derandomize="JAXDEC_SEQUENCES" not in os.environ,
    deadline=None,
    suppress_health_check=list(hypothesis.HealthCheck),
    phases=[hypothesis.Phase.generate],
)
@hypothesis.given(life=lives(), algorithm=st.sampled_from(["optax", "injected"]))
@pytest.mark.parametrize("outer", ["local_sgd", "sparseloco", "diloco"])
def test_a_lone_peer_keeps_its_meaning(life, algorithm, outer):
    """Fails, resumes and is restored between blocks, since a peer repeats a block that it began."""
    life = life._replace(algorithm=algorithm, stops_early=False)
    fixed = dict(nodes=1, graph="one_peer_exponential", lift="simulate", participation=1.0)
    fixed |= dict(local_steps=3, outer=outer, eval_every=3, checkpoint_every=3)
    fixed |= dict(graph="complete", delay=0, fragments=1) if outer != "local_sgd" else {}
    first = dataclasses.replace(life.calls[0].setting, **fixed)
    changed = dataclasses.replace(first, rate=0.05)
    state = reference.State(_problem(life), first)
    with (
        tempfile.TemporaryDirectory() as name,
        mock.patch("jaxdec.training.reporting.plots.save_run"),
        mock.patch.dict(os.environ, JAXDEC_HUB=""),  # Each call starts a hub on loopback.
        mock.patch.object(reference, "OUTER_RATE", 1.0),
    ):
        root = pathlib.Path(name)
        for setting, interruption, end, fields in [
            (first, "error", 6, dict(steps=9, workdir=root / "a")),
            (first, None, 9, dict(steps=9, workdir=root / "a")),
            (changed, None, 13, dict(steps=13, workdir=root / "b", restore=root / "a")),
        ]:
            state = state.continued(setting)
            while state.step < end - bool(interruption and outer != "local_sgd"):
                state.advance(lambda _: np.eye(1), 0.0)
            if state.step < end:  # A peer saves before its outer step.
                with mock.patch.object(state, "_exchange"):
                    state.advance(lambda _: np.eye(1), 0.0)
            call = Call(False, setting, 0, interruption, 0, 0.0, {})
            result = _fit(life, call, end, engine="peers", **fields)
            assert (result is None) == bool(interruption)
            for found in filter(None, [result, jaxdec.load(fields["workdir"], _build(life.model))]):
                _assert_model(_columns(life.model, found.model), state, state.mean(), "the model")
                assert not life.model.counts or found.model["calls"][...] == end, "calls"
        expected = types.SimpleNamespace(checkpoint=state)
        _check_export(life.model, result.export, root / "model.safetensors", expected)
