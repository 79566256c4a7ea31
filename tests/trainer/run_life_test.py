"""Random runs are interrupted, resumed, resized, restored, exported and loaded, and match NumPy.

`make test-all` draws new runs. A test's name ends with its seed, and JAXDEC_SEED=seed repeats it.
The draws do not come from Hypothesis, whose examples also depend on the imported modules.
For a longer search: JAXDEC_SEQUENCES=100 pytest tests/trainer/run_life_test.py
"""

import contextlib
import copy
import dataclasses
import functools
import itertools
import os
import random
import signal
from typing import NamedTuple
from unittest import mock

import grain
import jax
import jax.numpy as jnp
import networkx
import numpy as np
import optax
import pytest
from flax import nnx
from flax.traverse_util import unflatten_dict
from jax.flatten_util import ravel_pytree
from safetensors.numpy import load_file

import jaxdec
from jaxdec.algorithms import outer_rates
from jaxdec.errors import TrainingInterruptedError
from jaxdec.loop.reporter import Reporter
from jaxdec.loop.step_loop import StepsPerCall
from jaxdec.models import from_pretrained
from jaxdec.run import device_memory
from jaxdec.tools.export import export
from jaxdec.topology.redraw import Redrawn, derived_seed
from tests.references import run_life as reference
from tests.references.algorithms import orthogonalized
from tests.references.run_life import TOLERANCE, Setting
from tests.support import tiny_llama
from tests.support.seeds import first_seed

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:the run ends at step"),
]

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
SKIPS = None, ((4, 7), (9, 10))
ANY_GRAPH = ("ring", "complete", "one_peer_exponential", "chain", "changing", "groups")
ANY_GRAPH += ("named", "failing")
FAILING = {"name": "ring", "drop_probability": 0.3, "redraw": "step"}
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
    "outer": ("masked", "gasloc", "noloco", "diloco", "nesterov", "local_sgd", "sparseloco"),
    "delay": (0, 1, 2),
    "fragments": (2, 1),
    "restore_rule": ("nearest", "mean"),
    "lift": ("simulate", "simulate", "mesh"),
    "eval_every": (1, 2, 3),
    "checkpoint_every": (2, 3, 5),
    "participation": (0.7, 1.0),
    "wire_dtype": (None, None, None, "bfloat16", "float16", "int8", "int4", "int2"),
    "gossip_momentum": (None, 0.5),
}


def _initial(path):
    shape = SHAPES[path]
    values = np.linspace(-0.2, 0.3, int(np.prod(shape)), dtype=np.float32)
    values[: int(path == ("mask",))] = -np.inf
    return values.reshape(shape)


def _array(tree, path):
    for key in path:
        tree = tree[key]
    return tree[...]


def _target(batch):
    return jnp.mean(batch["x"] if isinstance(batch, dict) else batch)


def _labels(setting):
    """Returns labels whose sorted order is not that of the nodes."""
    labels = [f"site {(i + 1) % setting.nodes} of {setting.nodes}" for i in range(setting.nodes)]
    return labels[::-1] if setting.graph == "mirrored" else labels


class Model(NamedTuple):
    """A few awkward arrays with a quadratic loss."""

    paths: tuple[tuple[str, ...], ...]
    is_nnx: bool
    has_frozen: bool
    is_tied: bool  # The kernel of an NNX model has a second name.
    counts: bool  # The loss assigns to the variable "calls" of an NNX model, which counts steps.
    is_scaled: bool = False  # A product in float16 turns on the loss scale, which is exact.
    format = None

    @classmethod
    def draw(cls, rng):
        others = rng.sample(list(SHAPES)[1:], rng.randint(1, 4))
        is_nnx, has_frozen, is_tied, counts = rng.choices([False, True], k=4)
        return cls((KERNEL, *others), is_nnx, has_frozen, is_nnx and is_tied, is_nnx and counts)

    @property
    def frozen(self):
        return {FROZEN: np.float32([2, 3])} if self.has_frozen else {}

    def build(self, offset=0.0):
        arrays = {path: _initial(path) + offset for path in self.paths} | self.frozen
        tree = unflatten_dict(jax.tree.map(jnp.asarray, arrays))
        if not self.is_nnx:
            return tree

        def module(x):
            return nnx.Dict({k: module(x[k]) for k in x}) if isinstance(x, dict) else nnx.Param(x)

        built = module(tree)
        if self.is_tied:
            built[TIED[0]] = built["dense"]["kernel"]
        if self.counts:
            built["calls"] = nnx.Param(jnp.zeros(()))
        return built

    def arguments(self):
        """Returns what `fit` needs to know about the model."""

        def loss(tree, batch):
            scale = _array(tree, FROZEN).sum() / 5 if self.has_frozen else 1
            if self.counts:
                tree["calls"][...] += 1
            errors = (
                _array(tree, x) - _target(batch) for x in (*self.paths, *[TIED] * self.is_tied)
            )
            value = scale * sum((jnp.where(jnp.isinf(x), 0, x) ** 2).sum() for x in errors) / 2
            if self.is_scaled:  # This adds zero, but its gradient overflows at the first scales.
                value += 16 * jnp.float32(jnp.float16(jnp.tanh(value))[None] @ np.float16([0]))
            square = _target(jax.tree.map(jnp.square, batch))
            return value, {"square": square, "root": jnp.sqrt(square)}

        return (self.build(), loss), {"trainable": lambda path, _: path[0] != FROZEN[0]}

    def columns(self, tree):
        return np.concatenate([np.ravel(_array(tree, path)) for path in self.paths])

    def problem(self, algorithm):
        def by_column(f):
            return np.concatenate([np.full(_initial(path).size, f(path)) for path in self.paths])

        initial = np.concatenate([_initial(path).ravel() for path in self.paths]).astype(float)
        uses = by_column(lambda path: 1 + (self.is_tied and path == KERNEL))
        return reference.Problem(
            algorithm,
            np.nan_to_num(initial, neginf=0),
            uses=uses * np.isfinite(initial),
            arrays=by_column(self.paths.index),
            decayed=by_column(lambda path: path[0] in DECAYED),
        )

    def check_export(self, path, trained):
        """Checks that the export at `path` holds the model `trained`."""
        tensors = load_file(path)
        paths = (*self.paths, *self.frozen, *[("calls",)] * self.counts)
        assert tensors.keys() == {".".join(each) for each in paths}, "the exported names"
        for each in self.paths:
            assert tensors[".".join(each)].shape == SHAPES[each]
            _assert_close(tensors[".".join(each)], _array(trained, each), "the exported model")
        for each, array in self.frozen.items():
            np.testing.assert_array_equal(tensors[".".join(each)], array)


def _text_loss(model, batch):
    """The loss on one row of tokens, which the batch's value selects."""
    row = (jnp.arange(9) * jnp.round(2 * _target(batch) + 7).astype(int))[jnp.newaxis]
    return jaxdec.make_loss()(model, {"inputs": row[:, :-1], "labels": row[:, 1:]}, None, False)[0]


@functools.cache
def _plain_gradient(rank, quantize):
    """Returns the adapters, and a function of them and a target that gives loss and gradient."""
    model = from_pretrained(tiny_llama.folder(), lora_rank=rank, quantize=quantize)
    graph, adapters, frozen = nnx.split(model, nnx.LoRAParam, ...)
    unravel = ravel_pytree(adapters)[1]

    def loss(x, target):
        return _text_loss(nnx.merge(graph, unravel(x), frozen, copy=True), target)

    return jax.tree.leaves(adapters), jax.jit(jax.value_and_grad(loss))


@dataclasses.dataclass(frozen=True)
class TextProblem(reference.Problem):
    """Takes its gradients from a plain call of the language model."""

    model: "Pretrained"
    is_quadratic = False

    def _evaluate(self, x, target):
        function = _plain_gradient(self.model.rank, self.model.quantize)[1]
        return function(np.float32(x), np.float32(target))

    def loss(self, x, target):
        return float(self._evaluate(x, target)[0])

    def gradient(self, x, target):
        return np.float64(self._evaluate(x, target)[1])


class Pretrained(NamedTuple):
    """A tiny published language model, which is fine-tuned with LoRA."""

    rank: int
    quantize: str | None
    remat: bool
    lazy: bool
    format: str  # Of the export.
    counts = False

    @classmethod
    def draw(cls, rng):
        flags = False, True
        choices = (1, 2), (None, "int8", "nf4"), flags, flags, ("huggingface", "peft")
        return cls(*map(rng.choice, choices))

    def build(self, name=None, lazy=False):
        options = dict(lora_rank=self.rank, quantize=self.quantize, remat=self.remat, lazy=lazy)
        return from_pretrained(name or tiny_llama.folder(), **options)

    def arguments(self):
        return (self.build(lazy=self.lazy), _text_loss), {}

    def columns(self, model):
        return np.concatenate([*map(np.ravel, jax.tree.leaves(nnx.state(model, nnx.LoRAParam)))])

    def problem(self, algorithm):
        arrays = _plain_gradient(self.rank, self.quantize)[0]
        initial = np.concatenate([*map(np.ravel, arrays)]).astype(float)
        index = np.repeat(np.arange(len(arrays)), [x.size for x in arrays])
        return TextProblem(algorithm, initial, np.ones_like(initial), index, 0 * initial, self)

    def check_export(self, path, trained):
        if self.format == "peft":
            _assert_close(self.columns(self.build(path)), self.columns(trained), "the adapters")
        else:
            expected = self.problem(None).loss(self.columns(trained), 1.0)
            _assert_close(jax.jit(_text_loss)(from_pretrained(path), 1.0), expected, "the export")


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
    model: Model | Pretrained
    algorithm: str
    is_wrapped: bool  # In a chain if it is optax's, and otherwise in a function of the gossip.
    has_iterator: bool
    keeps_best: bool
    stops_early: bool
    calls: list[Call]
    spread: float = 0.0  # The difference between the initial weights of one node and the next.
    is_reshuffled: bool = False  # Without an iterator, the nodes share one dataset.


def _allowed(setting, algorithm):
    """Changes the settings that `fit` would refuse in this combination."""
    outer = setting.local_steps and setting.outer
    if outer in ("sparseloco", "diloco"):
        setting = dataclasses.replace(setting, graph="complete", participation=1.0)
    if outer == "sparseloco" or algorithm in ("choco", "relay_sgd") or setting.graph == "directed":
        setting = dataclasses.replace(setting, wire_dtype=None)
    if setting.graph == "failing":  # A mesh and references would compile each of its graphs.
        wire_dtype = "int8" if setting.wire_dtype in ("int4", "int2") else setting.wire_dtype
        setting = dataclasses.replace(setting, lift="simulate", wire_dtype=wire_dtype)
    has_references = algorithm in ("optax", "injected", "decentlam", "unscaled_decentlam")
    if setting.has_few_bits and has_references and setting.participation == 1:
        if algorithm.endswith("decentlam"):
            setting = dataclasses.replace(setting, wire_dtype="int4")
    elif setting.wire_dtype in ("int4", "int2") and outer != "diloco":
        setting = dataclasses.replace(setting, wire_dtype="int8")
    is_plain = not outer and setting.participation == 1
    is_plain &= setting.graph not in ("changing", "failing")
    if not (is_plain and algorithm in ("optax", "injected")):
        setting = dataclasses.replace(setting, gossip_momentum=None)
    return setting


def _draw_life(rng, model):
    flip = functools.partial(rng.choice, [False, True])
    is_optax, names = rng.random() < 0.6, list(reference.ALGORITHMS)
    algorithm = rng.choice(names[:3] if is_optax else names[3:])
    choices = CHOICES | {"graph": GRAPHS.get(algorithm, ANY_GRAPH)}
    if not is_optax:
        choices |= {"local_steps": (None,), "rate_decays": (False,)}
    if not is_optax or model.counts:  # The reference has no rule for their absent nodes.
        choices |= {"participation": (1.0,)}
    if is_text := isinstance(model, Pretrained):
        # Rounding errors would grow at a large rate, and decide what SparseLoCo sends.
        choices |= {"rate": (0.03, 0.01), "outer": CHOICES["outer"][:-1]}
    setting = Setting(**{name: rng.choice(x) for name, x in choices.items()})
    calls = []
    for index in range(2 if is_text else rng.randint(2, 4)):
        restores = index > 0 and (calls[-1].interruption is None or flip())
        if restores:
            fields = ["nodes", "graph", "rate", "lift", "wire_dtype"]
            fields += ["rate_decays", "local_steps", "gossip_momentum"] if is_optax else []
            fields += ["participation"] if len(choices["participation"]) > 1 else []
            fields += ["outer", "outer", "delay", "fragments"] if setting.local_steps else []
        else:  # A mesh takes its size from the devices, and a matrix has a fixed one.
            is_fixed = setting.graph in ("directed", "groups", "named")
            is_elastic = setting.lift == "simulate" and not is_fixed
            fields = ["nodes"] if index and is_elastic and flip() else []
        if fields:
            name = rng.choice(fields)
            value = rng.choice([x for x in choices[name] if x != getattr(setting, name)])
            setting = dataclasses.replace(setting, **{name: value})
        setting = _allowed(setting, algorithm)
        interruption = rng.choice([None, None, "kill", "kill", "sigterm", "error"])
        options = {k: v for k, v in (("disable_passes", "all"), ("deterministic", True)) if flip()}
        if setting.eval_every == 3:  # The calls of one life then differ in how they keep the state.
            options.setdefault("disable_passes", "packed_state")
        if (workers := rng.choice([None, None, None, 0, 0, 1])) is not None:
            options["data"] = {"workers": workers}
        steps, after, shift = rng.randint(5, 12), rng.randint(1, 10), rng.choice([0.0, -1.0, 1.0])
        options["eval_nodes"] = (None, False, True)[after % 3]
        options["log_every"] = after
        options["checkpoint_minutes"] = (None, 1e6)[after % 2]  # The reference has no clock.
        options["keep_every"] = (None, setting.checkpoint_every)[steps % 2]
        # A node's batches are all alike, so skipping some changes nothing.
        options["skip_batches"] = calls[0].options["skip_batches"] if calls else SKIPS[after % 2]
        calls.append(Call(restores, setting, steps, interruption, after, shift, options))
    life = Life(model, algorithm, flip(), flip(), rng.random() < 2 / 3, flip(), calls)
    needs_one_start = any(x.setting.local_steps and x.setting.graph == "complete" for x in calls)
    if is_optax and not (is_text or needs_one_start) and flip():
        return life._replace(spread=0.1)
    return life


def _first_decided(draw, predict):
    """Returns the first draw whose result does not hinge on rounding errors, and that result."""
    while True:
        with contextlib.suppress(reference.UndecidedError):
            print(drawn := draw())
            return drawn, list(predict(drawn))


def _matrices(setting):
    """Returns a function from the number of a round to its mixing matrix."""

    def shuffled_ring(step):
        order = np.random.default_rng(max(step, 0) % 4).permutation(setting.nodes)
        return jaxdec.topology.ring(setting.nodes).matrix(0)[np.ix_(order, order)]

    if setting.graph == "changing":
        return shuffled_ring
    if setting.graph == "failing":
        drawn = Redrawn(jaxdec.topology.ring(setting.nodes), derived_seed(0, 0), 0.3)
        return lambda step: drawn(max(step, 0)).toarray()
    if setting.graph in ("named", "mirrored"):
        return jaxdec.topology.chain(setting.nodes).matrix
    if setting.graph in ("directed", "groups"):
        return _topology(setting).matrix
    if setting.graph == "one_peer_exponential" and setting.has_few_bits:
        pairs = jaxdec.topology.one_peer_exponential(4, symmetric=True)
        return (pairs if setting.nodes == 4 else jaxdec.topology.base_k(setting.nodes)).matrix
    return jaxdec.topology.by_name(setting.graph, setting.nodes).matrix


def _topology(setting):
    if setting.graph == "mirrored":
        return lambda _: jaxdec.topology.from_networkx(networkx.path_graph(_labels(setting)))
    if setting.graph in ("named", "failing"):
        return networkx.path_graph(_labels(setting)) if setting.graph == "named" else FAILING
    if setting.graph == "groups":  # A mesh runs it as hierarchical gossip, if it can.
        local = 1 if setting.nodes % 2 else 2
        return jaxdec.topology.hierarchical(jaxdec.topology.chain(setting.nodes // local), local)
    if setting.graph != "directed":
        return _matrices(setting) if setting.graph == "changing" else setting.graph
    edges = np.eye(setting.nodes) + np.roll(np.eye(setting.nodes), 1, axis=0)
    edges[:, 0] = 1
    edges[0, 0] = 2
    return jaxdec.topology.column_stochastic(edges / edges.sum(axis=0))


def _by_edges(gossip, tree, phase, key, every):
    """Computes what a call of `gossip` does, with a message for each neighbour."""
    if (phase + 1) % every:
        return optax.tree.zeros_like(tree)
    rows = jax.tree.map(lambda x: jnp.broadcast_to(x, (gossip.slots, *x.shape)), tree)
    theirs, weights = gossip.send(rows, phase // every, key)
    return jax.tree.map(lambda y, x: jnp.tensordot(weights, y - x, 1), theirs, rows)


def _periodic(gossip, learning_rate, momentum, decays, by_edges=False):
    mix = functools.partial(_by_edges, gossip) if by_edges else gossip
    model_period, velocity_period = reference.PERIODS

    def update(grads, state, params, *, phase, step, key):
        velocity = state["velocity"]
        velocity = optax.tree.add(velocity, mix(velocity, phase, key, every=velocity_period))
        rate = learning_rate(step) / (1 + 0.1 * step * decays)
        velocity = jax.tree.map(lambda v, g: momentum * v + rate * g, velocity, grads)
        pull = gossip(optax.tree.sub(params, velocity), phase, key, every=model_period)
        return optax.tree.sub(pull, velocity), {"velocity": velocity}

    return optax.GradientTransformationExtraArgs(
        lambda params: {"velocity": optax.tree.zeros_like(params)}, update
    )


def _optimizer(life, setting):
    rate, options = setting.rate, reference.ALGORITHMS[life.algorithm][2]
    if life.algorithm in ("optax", "injected"):
        sgd = optax.sgd if life.algorithm == "optax" else optax.inject_hyperparams(optax.sgd)
        schedule = (lambda t: rate / (1 + 0.1 * t)) if setting.rate_decays else rate
        noise = optax.add_noise(0.0, 0.0, key=0)  # Its key must survive every operation.
        return {"optimizer": optax.chain(*[noise] * life.is_wrapped, sgd(schedule, **options))}
    if life.algorithm == "periodic":
        by_edges = setting.graph in ("ring", "chain") and not setting.local_steps
        by_edges &= setting.wire_dtype is None  # Plain gossip also rounds a node's own value.
        options = options | {"decays": setting.rate_decays, "by_edges": by_edges}
        if life.is_wrapped:
            return {"optimizer": lambda gossip: _periodic(gossip, lambda _: rate, **options)}
        jaxdec.algorithms.register("periodic", _periodic)
        options["learning_rate"] = rate
        return {"optimizer": "periodic", "algorithm": options, "schedule": "constant"}
    if life.algorithm == "sgp" and life.is_wrapped:
        sgd = optax.sgd(rate, **options)
        return {"optimizer": lambda gossip: jaxdec.algorithms.push_sum(sgd, gossip)}
    name, options = life.algorithm, options | {"learning_rate": rate, "weight_decay": 0.0}
    name = name.removeprefix("unscaled_")
    if name == "choco":
        options |= {"compressor": "top_k", "keep": 1.0}
    if life.is_wrapped:
        factory = getattr(jaxdec.algorithms, name)
        return {"optimizer": lambda gossip: factory(gossip, **options)}
    return {"optimizer": name, "algorithm": options, "schedule": "constant"}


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
    return {name: getattr(setting, name) for name in names} | {"outer": outer}


class KilledError(BaseException):
    """Ends a run without letting it save."""


def _fit(life, call, at, added=(), **fields):
    """Calls `fit`, and returns its result, or None if it was interrupted at step `at`."""
    setting, advance = call.setting, Reporter.advance
    model_and_loss, options = life.model.arguments()
    if life.spread:
        starts = jaxdec.each_node(lambda node: life.model.build(life.spread * node))
        model_and_loss = starts, model_and_loss[1]

    def next_count(pace, step, unlimited=StepsPerCall.next_count):
        count = unlimited(pace, step)
        return min(count, at - step) if at is not None and step < at else count

    def interrupt(reporter, steps):
        advance(reporter, steps)
        if reporter.step == at and call.interruption == "kill":
            raise KilledError
        if reporter.step == at and call.interruption == "sigterm":
            signal.raise_signal(signal.SIGTERM)

    def fail(progress):
        if progress.step >= at and call.interruption == "error":
            raise ZeroDivisionError

    # With another callback in each workdir, the others start afresh after a restore.
    def log_last(progress, workdir=fields["workdir"]):
        progress.log({"last": _last_entry(life, progress)})

    values = np.float32(reference.targets(setting.nodes, call.shift * life.has_iterator))
    source = grain.MapDataset.source if "data" in call.options else np.asarray
    train = jaxdec.each_node(lambda node: source(np.full(BATCH, values[node])))
    test, limit = np.full(4, reference.TEST_TARGET, np.float32), device_memory.limit
    if setting.graph in ("named", "mirrored") and not (life.has_iterator or life.is_reshuffled):
        table = {"site": np.repeat(_labels(setting), BATCH), "x": np.repeat(values, BATCH)}
        train, test = jaxdec.split_by(table, "site"), {"x": test}
    if life.has_iterator:
        train = itertools.repeat(np.repeat(values, BATCH // setting.nodes))
    elif life.is_reshuffled:  # The first epoch deals each node only rows that have its value.
        rows = np.empty(100 * BATCH, np.float32)
        rows[np.random.default_rng([0, 0, 0]).permutation(len(rows))] = np.resize(values, len(rows))
        train = grain.MapDataset.source(rows)
        if call.after % 2:  # Arrays stay on a device that has a limit, and takes single steps.
            train, limit = rows, lambda: 2**40
            fields["disable_passes"] = "step_loop"
        fields["data"] = call.options.get("data", {}) | {"partition": "reshuffled"}
        fields["check_workdir"] = False  # The rows change with the number of nodes.
    elif setting.shares:
        train = np.full(BATCH, values[0])
        fields |= {"node_microbatches": setting.shares, "accumulate": BATCH // setting.nodes}
    stopping = jaxdec.EarlyStopping(patience=reference.PATIENCE, min_delta=reference.MIN_DELTA)
    names = ("nodes", "lift", "restore_rule", "eval_every", "checkpoint_every", "participation")
    with (
        mock.patch.object(Reporter, "advance", interrupt),
        mock.patch.object(StepsPerCall, "next_count", next_count),
        mock.patch.object(device_memory, "limit", limit),
        contextlib.suppress(KilledError, TrainingInterruptedError, ZeroDivisionError),
    ):
        return jaxdec.fit(
            *model_and_loss,
            train=train,
            test=test,
            wire_dtype=setting.wire_dtype,
            gossip_momentum=setting.gossip_momentum,
            topology=_topology(setting),
            batch_size=BATCH,
            elastic=setting.lift == "simulate",
            callbacks=[
                fail,
                log_last,
                *[jaxdec.KeepBest()] * life.keeps_best,
                *[stopping] * life.stops_early,
                *added,
            ],
            verbose=False,
            **{name: getattr(setting, name) for name in names},
            **_optimizer(life, setting) | _local_steps(setting) | call.options | options | fields,
        )
    return None


def _last_entry(life, source):
    """Returns a parameter of the last node of a result, or of a callback's progress."""
    return float(np.ravel(life.model.columns(source.node(-1)))[-1])


def _assert_close(found, expected, what, drift=0.0):
    np.testing.assert_allclose(found, expected, TOLERANCE, TOLERANCE + drift, err_msg=what)


def _assert_model(found, state, expected, what, drift):
    _assert_close(found, np.where(state.problem.uses == 0, -np.inf, expected), what, drift)


def _check_mean(model, result, state):
    mean = model.columns(result.model)
    _assert_model(mean, state, state.mean(), "the mean model", state.mean_drift)
    assert not model.counts or result.model["calls"][...] == pytest.approx(state.step), "calls"


def _check(life, result, expected):
    model, state = life.model, expected.checkpoint
    assert result.summary["steps"] == state.step
    nodes = [model.columns(result.node(i)) for i in range(len(state.x))]
    _assert_model(nodes, state, state.x, "the nodes' models", state.drift)
    _check_mean(model, result, state)
    if rates := result.history.get("train/learning_rate"):
        assert rates.keys() == result.history["train/loss"].keys()
        step, rate = max(rates.items())
        if (
            life.algorithm == "decentralized_adamw" and step > expected.first_step
        ):  # It has `scale_to_nodes`.
            factor = np.interp(step - 1, [0, 1000], [1, len(state.x) ** 0.5])
            assert rate == pytest.approx(factor * state.setting.rate), "the logged rate"
        else:
            own = {x for t, x in rates.items() if t > expected.first_step}
            assert own <= {state.setting.rate}, "the logged rate"
    for step, root in result.history.get("train/root", {}).items():
        _assert_close(root**2, result.history["train/square"][step], "a function of pooled sums")
    losses = result.history.get("eval/loss", {})
    # A run that goes on with the same data also has the evaluations of the one that it restores.
    inherited = {t: x for t, x in expected.earlier().items() if t in losses}
    assert sorted(losses) == sorted(inherited | expected.evaluations)
    for step in (t for t, x in inherited.items() if not (x.drift or t in expected.evaluations)):
        _assert_close(losses[step], inherited[step].loss, "an inherited test loss")
    counts_bytes = life.algorithm != "choco"  # Its messages also have indices.
    for step, evaluation in expected.evaluations.items():
        if not evaluation.drift:
            _assert_close(losses[step], evaluation.loss, "the test loss")
        if counts_bytes:
            found = result.history["bytes_sent_per_node"][step]
            assert found == pytest.approx(evaluation.sent, abs=2), "the bytes sent"
    has_best = life.keeps_best and expected.best() is not None
    assert (result.best is not None) == has_best, "whether there is a best model"
    if has_best:
        best, step = model.columns(result.best.model), result.best.summary["steps"]
        _, mean, _, drift = expected.evaluations[step]
        _assert_model(best, state, mean, "the best model", drift)
        loss = state.problem.loss(np.nan_to_num(best, neginf=0), reference.TEST_TARGET)
        lowest = min(losses[t] for t in expected.evaluations if t <= expected.kept)
        _assert_close([result.best.summary["eval/loss"], loss], [lowest] * 2, "the best loss")


def _predict(life):
    """Yields for each call the step of its interruption, its run and source, and its workdir."""
    problem, expected, names = life.model.problem(life.algorithm), None, {}
    problem = dataclasses.replace(problem, spread=life.spread)
    for index, call in enumerate(life.calls):
        if expected is None or call.restores:
            source = expected if expected and expected.checkpoint else None
            steps = call.steps + (source.checkpoint.step if source else 0)
            names = {"workdir": index} | ({"restore": names["workdir"]} if source else {})
            expected = reference.Workdir(problem, steps, life.stops_early, source)
        saved = expected.checkpoint or (expected.source and expected.source.checkpoint)
        at = call.after + (saved.step if saved else 0)
        at += call.interruption == "sigterm" and at == expected.steps
        shift, matrix = call.shift * life.has_iterator, _matrices(call.setting)
        expected.train(call.setting, matrix, shift, call.interruption, at, life.keeps_best)
        yield at, names, copy.deepcopy(expected)


def check_life(life, predictions, root):
    model = life.model
    for index, (call, (at, names, expected)) in enumerate(
        zip(life.calls, predictions, strict=True)
    ):
        folders = {field: root / str(name) for field, name in names.items()}
        result = _fit(life, call, at, steps=expected.steps, **folders)
        assert (result is not None) == expected.is_finished, "whether the run has finished"
        if result is not None:
            _check(life, result, expected)
            if result.summary["nodes"] == len(expected.checkpoint.x):  # Not resized at its end.
                assert result.summary["last"] == _last_entry(life, result), "the logged number"
            result.export(out := _export_path(model, root, f"result{index}"), model.format)
            model.check_export(out, result.model)
            if index == len(life.calls) - 1 and not life.is_reshuffled:
                _check_scoring_again(life, call, at, expected, folders)
        if expected.checkpoint is not None:
            _check(life, loaded := jaxdec.load(folders["workdir"], model.build()), expected)
            out = _export_path(model, root, f"saved{index}")
            export(
                folders["workdir"] / f"checkpoints/{expected.checkpoint.step}", out, model.format
            )
            model.check_export(out, loaded.model)


def _check_scoring_again(life, call, at, expected, folders):
    """Adds a callback to a finished run. It gets the final nodes, and the rest stays."""
    if call.setting.nodes != len(expected.checkpoint.x):  # An elastic job has another size.
        return
    added = [lambda progress: progress.log({"added": _last_entry(life, progress)})]
    result = _fit(life, call, at, added, steps=expected.steps, **folders)
    _check(life, result, expected)
    assert result.history["added"] == {expected.checkpoint.step: _last_entry(life, result)}


def _export_path(model, root, name):
    return root / (name if model.format else f"{name}.safetensors")


def _global_life(outer, rule, wire_dtype=None, rate=0.1):
    """Is killed, resumes with fewer nodes, and is restored with other fragments."""
    first = Setting(4, "complete", rate, False, 2, outer, 1, 1, rule, "simulate", 2, 3)
    first = dataclasses.replace(first, wire_dtype=wire_dtype)
    fewer = dataclasses.replace(first, nodes=3)
    calls = [
        Call(False, first, 9, "kill", 7, 0.0, {}),
        Call(False, fewer, 9, None, 1, 0.0, {}),
        Call(True, dataclasses.replace(fewer, fragments=2), 5, None, 1, 0.0, {}),
    ]
    model = Model((KERNEL, ("value",), ("adapter",), ("mask",)), True, True, False, False)
    return Life(model, "optax", False, False, False, False, calls)


def _absent_life():
    """Starts apart, is killed, resumes with fewer nodes, and is restored without local steps."""
    first = Setting(6, "changing", 0.1, True, 2, "gasloc", 1, 2, "nearest", "simulate", 2, 3, 0.7)
    fewer = dataclasses.replace(first, nodes=4)
    calls = [
        Call(False, first, 9, "kill", 7, 0.0, {}),
        Call(False, fewer, 9, None, 1, 0.0, {"data": {"workers": 1}}),
        Call(True, dataclasses.replace(fewer, local_steps=None), 5, None, 1, 0.0, {}),
    ]
    model = Model((KERNEL, ("mask",)), True, False, False, False)
    return Life(model, "injected", True, False, False, False, calls, spread=0.1)


def _periodic_life():
    """Is killed between two exchanges, and resumes with fewer nodes."""
    life = _absent_life()
    calls = [x._replace(options={}) for x in life.calls[:2]]
    calls = [x._replace(setting=dataclasses.replace(x.setting, local_steps=None)) for x in calls]
    return life._replace(algorithm="periodic", is_wrapped=False, calls=calls)


def _life_in_few_bits(wire_dtype):
    """Starts apart, is killed, resumes with fewer nodes, and is restored on another graph."""
    first = Setting(4, "one_peer_exponential", 0.1, False, None, "", 0, 1, "mean", "simulate", 2, 3)
    first = dataclasses.replace(first, wire_dtype=wire_dtype)
    fewer = dataclasses.replace(first, nodes=3)
    calls = [
        Call(False, first, 9, "kill", 7, 0.0, {}),
        Call(False, fewer, 9, None, 1, 0.0, {}),
        Call(True, dataclasses.replace(fewer, graph="changing"), 5, None, 1, 0.0, {}),
    ]
    model = Model((KERNEL, ("value",), ("adapter",), ("mask",)), True, True, True, True)
    return Life(model, "optax", False, False, False, False, calls, spread=0.1)


def _scaled_life():
    """Is killed, resumes with fewer nodes, and is restored without momentum on gossip."""
    first = Setting(6, "chain", 0.1, False, None, "", 0, 1, "nearest", "simulate", 2, 3)
    first = dataclasses.replace(first, gossip_momentum=0.5)
    fewer = dataclasses.replace(first, nodes=3)
    calls = [
        Call(False, first, 9, "kill", 7, 0.0, {}),
        Call(False, fewer, 9, None, 1, 0.0, {}),
        Call(True, dataclasses.replace(fewer, gossip_momentum=None), 5, None, 1, 0.0, {}),
    ]
    life = _life_in_few_bits(None)
    model = life.model._replace(counts=False)
    return life._replace(model=model, algorithm="decentralized_adamw", calls=calls)


def _rescaled_life():
    """Is killed, resumes with fewer nodes, and is restored with a lower learning rate."""
    first = Setting(4, "ring", 0.1, False, None, "", 0, 1, "nearest", "simulate", 2, 3)
    fewer = dataclasses.replace(first, nodes=3)
    calls = [
        Call(False, first, 6, "kill", 4, 0.0, {}),
        Call(False, fewer, 6, None, 1, 0.0, {}),
        Call(True, dataclasses.replace(fewer, rate=0.03), 3, None, 1, 0.0, {}),
    ]
    model = Model((KERNEL, ("mask",)), False, False, False, False)
    return Life(model, "decentlam", *[False] * 4, calls)


def _named_life():
    """Is killed and resumes on labelled nodes, in another order, and on links that fail anew."""
    first = Setting(4, "named", 0.1, False, None, "", 0, 1, "nearest", "simulate", 2, 3)
    failing = dataclasses.replace(first, graph="failing")
    calls = [
        Call(False, first, 6, "kill", 4, 0.0, {}),
        Call(False, first, 6, None, 1, 0.0, {}),
        Call(True, dataclasses.replace(first, graph="mirrored"), 3, None, 1, 0.0, {}),
        Call(True, failing, 6, "kill", 4, 0.0, {}),
        Call(False, dataclasses.replace(failing, nodes=3), 6, None, 1, 0.0, {}),
    ]
    return Life(Model((KERNEL,), False, False, False, False), "optax", *[False] * 4, calls)


def _unequal_life():
    """Is killed, resumes with other shares, and is restored on a mesh with fewer nodes."""
    first = Setting(4, "ring", 0.1, False, None, "", 0, 1, "nearest", "simulate", 2, 3)
    fewer = dataclasses.replace(first, nodes=3, lift="mesh", shares=(2, 7, 3))
    calls = [
        Call(False, dataclasses.replace(first, shares=(1, 5, 2, 4)), 6, "kill", 4, 0.0, {}),
        Call(False, dataclasses.replace(first, shares=(4, 2, 3, 3)), 6, None, 1, 0.0, {}),
        Call(True, fewer, 5, None, 1, 0.0, {}),
    ]
    model = Model((KERNEL, ("mask",)), True, True, True, False, is_scaled=True)
    return Life(model, "optax", *[False] * 4, calls)


def seeds(count):
    count = int(os.environ.get("JAXDEC_SEQUENCES", count))
    cases = [
        pytest.param(first_seed() + i, marks=pytest.mark.weekly if i >= 1 else ())
        for i in range(count)
    ]
    return pytest.mark.parametrize("seed", cases)


@pytest.fixture(autouse=True)
def _forget_programs():
    """A long search would run out of memory maps for compiled code."""
    yield
    if "JAXDEC_SEQUENCES" in os.environ:
        jax.clear_caches()


@pytest.mark.weekly("diloco", "sparseloco", "absent", "periodic", "scaled")
@pytest.mark.parametrize(
    "life",
    [
        _absent_life(),
        _periodic_life(),
        _global_life("sparseloco", "nearest")._replace(is_reshuffled=True),
        _global_life("diloco", "mean", "int8"),
        _life_in_few_bits("int2"),
        _scaled_life(),
        _named_life(),
        _unequal_life(),
        _life_in_few_bits(None)._replace(is_reshuffled=True),
    ],
    ids=[
        *("absent", "periodic", "sparseloco", "diloco", "int2", "scaled", "named", "unequal"),
        "data on the device",
    ],
)
def test_a_chosen_run_keeps_its_meaning(life, tmp_path):
    check_life(life, _predict(life), tmp_path)


def test_decentlam_keeps_its_meaning(tmp_path):
    life = _rescaled_life()
    check_life(life, _predict(life), tmp_path)


def test_an_all_reduce_in_int4_keeps_its_meaning(tmp_path, monkeypatch):
    def step(s, t, X, G, W, lr, *, momentum):
        s["m"] = momentum * s["m"] + G.mean(0) + 0 * G
        return X - lr * s["m"]

    monkeypatch.setitem(reference.ALGORITHMS, "allreduce", (step, 1, {"momentum": 0.5}))
    monkeypatch.setitem(reference.WIRES, "int4", (0.5, 0.1 / 7))  # It rounds only the updates.
    life = _life_in_few_bits(None)._replace(algorithm="allreduce", spread=0.0)
    check_life(life, _predict(life), tmp_path)


def test_automatic_local_steps_stay_as_first_chosen(tmp_path, monkeypatch):
    """60 steps give rounds of 3. The outer rates are those for four nodes, also on three."""
    rates = outer_rates.suggested(4, 3, 0)
    assert rates != outer_rates.suggested(3, 3, 0)
    monkeypatch.setattr(reference, "OUTER_RATE", rates[0])
    monkeypatch.setattr(reference, "OUTER_MOMENTUM", rates[1])
    first = Setting(4, "complete", 0.01, False, 3, "diloco", 0, 1, "mean", "simulate", 20, 5)
    auto = {"local_steps": "auto", "outer": "diloco"}
    calls = [
        Call(False, first, 60, "kill", 22, 0.0, auto),
        Call(False, dataclasses.replace(first, nodes=3), 60, None, 1, 0.0, auto),
    ]
    life = Life(Model((KERNEL,), False, False, False, False), "optax", *[False] * 4, calls)
    check_life(life, _predict(life), tmp_path)


def test_muon_and_adam_keep_their_rates_and_moments(tmp_path, monkeypatch):
    """The kernel counts as an embedding. Muon updates the matrix, and plain Adam the vector."""

    def step(s, t, X, G, W, lr, *, momentum, adam_for, adam_scale, embedding_scale):
        s["count"] += 1
        s["m"], s["v"] = momentum * s["m"] + (1 - momentum) * G, 0.999 * s["v"] + 0.001 * G**2
        ahead = momentum * s["m"] / (1 - momentum ** (s["count"] + 1))
        ahead += (1 - momentum) * G / (1 - momentum ** s["count"])
        update = adam_scale * ahead / np.sqrt(s["v"] / (1 - 0.999 ** s["count"]))
        update[:, :3] *= embedding_scale
        matrices = orthogonalized(ahead[:, 3:9].reshape(-1, 2, 3))
        update[:, 3:9] = 0.2 * 3**0.5 * matrices.reshape(-1, 6)
        return W @ X - lr * update

    options = dict(momentum=0.9, adam_for="dense", adam_scale=0.5, embedding_scale=3.0)
    monkeypatch.setitem(reference.ALGORITHMS, "muon_adamw", (step, 1, options))
    model = Model((KERNEL, ("größe / 2",), ("a.b",)), True, True, False, False)
    life = _global_life("diloco", "nearest", rate=0.01)
    life = life._replace(model=model, algorithm="muon_adamw")
    check_life(life, _predict(life), tmp_path)


@pytest.mark.slow
def test_nodes_that_share_devices_keep_their_meaning(tmp_path, monkeypatch):
    """Is killed and resumes with two nodes per device, and is restored with three."""
    monkeypatch.setattr("jax.device_count", lambda: 2)
    life = _global_life("diloco", "nearest")
    calls = [
        call._replace(setting=dataclasses.replace(call.setting, lift="mesh", nodes=nodes))
        for call, nodes in zip(life.calls, (4, 4, 6), strict=True)
    ]
    life = life._replace(calls=calls)
    check_life(life, _predict(life), tmp_path)


@seeds(4)
def test_a_run_keeps_its_meaning(seed, tmp_path):
    rng = random.Random(seed)
    life, predictions = _first_decided(lambda: _draw_life(rng, Model.draw(rng)), _predict)
    life = life._replace(is_reshuffled=rng.random() < 0.5)
    life = life._replace(model=life.model._replace(is_scaled=seed % 2 == 0))
    check_life(life, predictions, tmp_path)


@pytest.mark.weekly(reason="finetune_test.py resumes, restores and exports such runs")
@pytest.mark.slow
@seeds(1)
def test_a_fine_tuning_keeps_its_meaning(seed, tmp_path):
    rng = random.Random(seed)
    model = Pretrained.draw(rng)
    check_life(*_first_decided(lambda: _draw_life(rng, model), _predict), tmp_path)


def _draw_on_clock(rng):
    life = _draw_life(rng, Model.draw(rng))
    fixed = dict(
        graph="ring", lift="simulate", participation=1.0, local_steps=None, wire_dtype=None
    )
    calls = [
        call._replace(setting=dataclasses.replace(call.setting, **fixed), options={"clock": {}})
        for call in life.calls
    ]
    return life._replace(algorithm="optax", calls=calls)


@seeds(1)
def test_a_run_on_the_virtual_clock_keeps_its_meaning(seed, tmp_path):
    rng = random.Random(seed)
    check_life(*_first_decided(lambda: _draw_on_clock(rng), _predict), tmp_path)


def _draw_delayed(rng):
    life = _draw_life(rng, Model.draw(rng))
    fixed = dict(graph="ring", participation=1.0, local_steps=None, rate_decays=False)
    fixed |= dict(wire_dtype=None, gossip_momentum=None)
    calls = [x._replace(setting=dataclasses.replace(x.setting, **fixed)) for x in life.calls]
    return life._replace(algorithm="allreduce", is_wrapped=False, calls=calls, spread=0.0)


@seeds(3)
def test_a_delayed_all_reduce_keeps_its_meaning(seed, tmp_path, monkeypatch):
    def step(s, t, X, G, W, lr, *, momentum, delayed):
        common, mean = X - s["ahead"], G
        if "unsent" in s:
            mean = s["unsent"].mean(0) + 0 * G
            s["m"] = momentum * s["m"] + mean
            common = common - lr * s["m"]
        own = min(1, 2 / len(X) ** 0.5)
        s.update(unsent=G, ahead=-lr * (momentum * s["m"] + own * G + (1 - own) * mean))
        return common + s["ahead"]

    options = {"momentum": 0.5, "delayed": True}
    rng = random.Random(seed)
    lives = [_draw_delayed(rng) for _ in range(20)]
    monkeypatch.setitem(reference.ALGORITHMS, "allreduce", (step, 1, options))
    check_life(*_first_decided(lives.pop, _predict), tmp_path)


def _draw_peer(rng, outer):
    """Fails, resumes and is restored between blocks, since a peer repeats a block that it began."""
    life = _draw_life(rng, Model.draw(rng))
    fixed = dict(nodes=1, graph="one_peer_exponential", lift="simulate", participation=1.0)
    fixed |= dict(local_steps=3, outer=outer, eval_every=3, checkpoint_every=3)
    fixed |= dict(delay=0, fragments=1) if outer != "local_sgd" else {}
    first = _allowed(dataclasses.replace(life.calls[0].setting, **fixed), "optax")
    calls = [
        Call(False, first, 9, "error", 6, 0.0, {}),
        Call(False, first, 9, None, 9, 0.0, {}),
        Call(True, dataclasses.replace(first, rate=0.05), 13, None, 13, 0.0, {}),
    ]
    algorithm = rng.choice(["optax", "injected", "periodic"])
    return life._replace(algorithm=algorithm, stops_early=False, calls=calls, spread=0.0)


def _predict_peer(life):
    state = reference.State(life.model.problem(life.algorithm), life.calls[0].setting)
    for call in life.calls:
        state = state.continued(call.setting)
        while state.step < call.after - bool(
            call.interruption and call.setting.outer != "local_sgd"
        ):
            state.advance(lambda _: np.eye(1), 0.0)
        if state.step < call.after:  # A peer saves before its outer step.
            with mock.patch.object(state, "_exchange"):
                state.advance(lambda _: np.eye(1), 0.0)
        if call.setting.rounds_updates:  # A peer rounds even the smallest arrays.
            state.mean_drift = state.rounding()
        yield state


@pytest.mark.weekly("sparseloco-*", "local_sgd-*")
@seeds(1)
@pytest.mark.parametrize("outer", ["local_sgd", "sparseloco", "diloco"])
def test_a_lone_peer_keeps_its_meaning(outer, seed, tmp_path, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", "")  # Each call starts a hub on loopback.
    monkeypatch.setattr(reference, "OUTER_RATE", 1.0)
    rng = random.Random(f"{outer} {seed}")
    life, states = _first_decided(lambda: _draw_peer(rng, outer), _predict_peer)
    # A peer that resumes or is restored keeps its inner optimizer, so it never warms up.
    sharing = rng.choice([{}, {"join_warmup_steps": 4, "checkpoint_minutes": 0.001}])
    for call, state in zip(life.calls, states, strict=True):
        folders = {"workdir": tmp_path / "a"}
        if call.restores:
            folders = {"workdir": tmp_path / "b", "restore": tmp_path / "a"}
        fields = {"outer": _local_steps(call.setting)["outer"] | sharing, "steps": call.steps}
        result = _fit(life, call, call.after, engine="peers", **fields, **folders)
        assert (result is None) == bool(call.interruption)
        for found in filter(None, [result, jaxdec.load(folders["workdir"], life.model.build())]):
            _check_mean(life.model, found, state)
    result.export(tmp_path / "model.safetensors")
    life.model.check_export(tmp_path / "model.safetensors", result.model)
