"""The description of a drawn run changes with each of its constants, and with nothing else.

A test's name ends with its seed. JAXDEC_SEED sets the first seed.
"""

import ast
import functools
import inspect
import json
import os
import random
import subprocess
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.identity import record
from tests.support import drawn_models, runs
from tests.support.drawn_runs import Drawn, described
from tests.support.seeds import first_seed

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

SEEDS = [pytest.param(first_seed() + i, marks=pytest.mark.weekly if i else ()) for i in range(12)]
ALLOWED = [
    {"accumulate": 2},
    {"lift": "mesh"},
    {"lift": "mesh", "mesh": {"data": 2}},
    {"lift": "mesh", "mesh": {"model": 2}, "model_parallel": "fsdp"},
    {"nodes": 4, "elastic": True},
    {"nodes": 3, "batch_size": 18, "elastic": True},
    {"vmapped": False},
    {"eval_batch": 4, "eval_examples": 8},
    {"recalibrate_batches": 2},
    {"learned_state": "shared"},
    {"disable_passes": "step_loop", "log_every": 1},
]


@pytest.mark.parametrize("seed", SEEDS)
def test_no_false_refusal(seed):
    given = Drawn(seed).arguments() | {"lift": "simulate"}
    command = [sys.executable, "-m", "tests.support.drawn_runs", str(seed)]
    variables = os.environ | {"PYTHONHASHSEED": str(seed + 1)}
    printed = subprocess.check_output(command, env=variables, timeout=runs.HANGS)
    saved = record.Identity.from_json(json.loads(printed))
    assert not record.differences(saved, described(given, saved))
    allowed = [x for x in ALLOWED if "learned_state" in given or "learned_state" not in x]
    for change in random.Random(seed).sample(allowed, 3):
        found = record.differences(saved, described(given | change, saved))
        if "model_parallel" in change:  # Weights that are created in shards cannot be compared.
            found = [x for x in found if x.is_known or x.part != "weights"]
        assert not found, change


class _Constants(ast.NodeTransformer):
    """Wraps each number that is an operand or a keyword's float in `constant(place, value)`."""

    def visit_BinOp(self, node):
        self.generic_visit(node)
        node.left, node.right = self._wrapped(node.left), self._wrapped(node.right)
        return node

    def visit_keyword(self, node):
        self.generic_visit(node)
        if isinstance(getattr(node.value, "value", None), float):
            node.value = self._wrapped(node.value)
        return node

    def _wrapped(self, x):
        if not isinstance(x, ast.Constant) or x.value is None:  # As in the annotation `str | None`.
            return x
        return ast.parse(f"constant({x.lineno, x.col_offset}, {x.value})", mode="eval").body


def edited_models(monkeypatch, place=None):
    """Returns a copy of `drawn_models` with one other constant. It collects the `used` places."""
    module = types.ModuleType("edited_models")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    module.used = set()
    module.constant = lambda at, x: module.used.add(at) or (x * 1.001 if at == place else x)
    exec(ast.unparse(_Constants().visit(ast.parse(inspect.getsource(drawn_models)))), vars(module))
    return module


def lowered(tx):
    """Returns an optimizer's StableHLO, which shows whether an option is used at all."""

    def program(params, state):
        return tx.init(params), tx.update(params, state, params)

    params = [jax.ShapeDtypeStruct(shape, "float32") for shape in [(4, 4), (4,)]]
    with jax.numpy_rank_promotion("allow"):
        return jax.jit(program).lower(params, jax.eval_shape(tx.init, params)).as_text()


@pytest.mark.parametrize("seed", SEEDS)
def test_no_stale_result(seed, monkeypatch):
    def noticed(module, options=None):
        found = record.differences(saved, described(drawn.arguments(module, options), saved))
        return {x.text.split(" (")[0] for x in found if x.is_known}

    drawn, rng, models = Drawn(seed), random.Random(seed), edited_models(monkeypatch)
    saved = described(drawn.arguments(models))
    assert not noticed(edited_models(monkeypatch))
    for place in rng.sample(sorted(models.used), 3):
        assert noticed(edited_models(monkeypatch, place)), place
    usual = lowered(drawn.make(**drawn.options))
    edits = (drawn.options | {k: x * 0.999} for k, x in drawn.options.items() if k != "key")
    options = rng.choice([x for x in edits if lowered(drawn.make(**x)) != usual])
    assert noticed(models, options) == {"optimizer"}, options


@pytest.mark.parametrize("seed", SEEDS)
def test_no_stale_result_for_one_node_or_the_split(seed):
    drawn, rng = Drawn(seed), random.Random(seed)
    usual, nodes = drawn.arguments(), rng.choice([5, 7, 8, 16])
    node, column = rng.randrange(4, nodes), rng.choice(["label", "labels"])
    labels = rng.choices("abcd", k=32)

    def given(of_loss=-1, of_optimizer=-1, labels=labels):
        def scaled(x, chosen):  # An edit leaves the other nodes, and smaller runs, as they are.
            factors = 1.0 + (np.arange(jax.lax.axis_size("node")) == chosen)
            return x * jnp.asarray(factors, x.dtype)[jax.lax.axis_index("node")]

        @functools.wraps(usual["loss"])
        def loss(model, batch, *others, **keywords):
            batch = batch | {"x": scaled(batch["x"], of_loss)}
            return usual["loss"](model, batch, *others, **keywords)

        scale = optax.stateless(lambda g, _: jax.tree.map(lambda x: scaled(x, of_optimizer), g))
        own = optax.chain(scale, usual["optimizer"])
        found = dict(loss=loss, optimizer=lambda g: jaxdec.algorithms.decentralize(own, g))
        found |= dict(train=usual["train"] | {column: labels}, data={"partition": "by_class"})
        return usual | found | dict(nodes=nodes, batch_size=2 * nodes, lift="simulate")

    def noticed(**edit):
        found = record.differences(saved, described(given(**edit), saved))
        return {x.text.split(" (")[0] for x in found if x.is_known and x.part == "training"}

    saved = described(given())
    assert not noticed()
    assert noticed(of_loss=node) == {"loss or model"}
    assert noticed(of_optimizer=node) == {"optimizer"}
    assert noticed(labels=rng.sample(labels, 32)) == {"train's split"}
