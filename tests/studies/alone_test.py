"""A run in a sweep or a comparison equals that run alone.

The last test's name ends with its seed. JAXDEC_SEED sets the first seed.
"""

import functools
import itertools
import pathlib
import random
import sys
import threading
import types

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.loop import lockstep
from jaxdec.run import module_state, program
from jaxdec.studies import training_loss, workdirs
from jaxdec.tools import sweep as sweeps
from tests.support import drawn_models, runs
from tests.support.drawn_models import Layer, Spec
from tests.support.seeds import first_seed

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:the best learning rate"),
    pytest.mark.usefixtures("in_folder"),
]

RATE = "algorithm.learning_rate"

HELPER = """
import jax
import numpy as np

TARGET = 0.0


@jax.jit
def distance(w):
    return (w - TARGET) ** 2


def loss(w, x):
    return distance(w) + 0 * x.sum(), {"w": w}


def scores(w):
    return {"target": TARGET}


class Lazy:
    def __len__(self):
        return 11

    def __getitem__(self, index):
        return np.float32(TARGET)
"""
CONFIG = """
import numpy as np

import jaxdec
import target


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=2, batch_size=4, eval_batch=4, target=0.0, per_seed=0.0)
    config.algorithm.name, config.algorithm.learning_rate = "dsgd", 0.25
    config.topology.name, config.schedule.name = "complete", "constant"
    return config


def task(config):
    target.TARGET = config.target + config.per_seed * config.seed
    x = np.zeros(11, "f")
    return jaxdec.Task(np.zeros((), "f"), TASK)
"""
TASKS = {
    "loss": "target.loss, x, x",
    "data": 'lambda w, x: (((w - x) ** 2).mean(), {"w": w}), target.Lazy(), target.Lazy()',
    "scores": "lambda w, x: ((w - x) ** 2).mean(), x, x, target.scores",
}


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    """Works in a folder that has the module `target`, and on two devices."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(jax, "local_devices", lambda *_, **__: jax.devices()[:2])
    pathlib.Path("target.py").write_text(HELPER)
    yield
    sys.modules.pop("target", None)


@pytest.fixture
def groups(monkeypatch):
    """Gets the number of runs on each device, for each set of runs that train at once."""
    sizes, train = [], lockstep.train

    def watched(some, *others):
        sizes.append([len(each.reporters) for each in some])
        train(some, *others)

    monkeypatch.setattr(lockstep, "train", watched)
    return sizes


def sweep(source, added):
    listing = f"\ndef sweep(add):\n    for each in {added!r}:\n        add(**each)\n"
    pathlib.Path("mine.py").write_text(source + listing)
    return sweeps.sweep(sweeps.read("mine.py"), "sweep")


@pytest.mark.parametrize("reader", TASKS)
def test_each_seed_gets_the_module_that_its_task_has_set(reader):
    added = [{"target": 1.0, "per_seed": 4.0, "seed": seed} for seed in range(3)]
    found = sweep(CONFIG.replace("TASK", TASKS[reader]), added)
    for row, target in zip(found, (1, 5, 9), strict=True):
        expected = {"w": 0.75 * target, "loss": (target / 4) ** 2}
        for name, x in ({"target": target} if reader == "scores" else expected).items():
            assert row[f"eval/{name}"] == pytest.approx(x, 1e-5)


def test_runs_that_set_a_module_alike_are_batched_and_scored_with_it(groups, monkeypatch):
    monkeypatch.setattr(jax, "local_devices", lambda *_, **__: jax.devices()[:1])
    grid = list(itertools.product((1.0, 5.0), (0.25, 0.125)))
    found = sweep(CONFIG.replace("TASK", TASKS["loss"]), [{"target": x, RATE: y} for x, y in grid])
    assert groups == [[2], [2]]
    for row, (target, rate) in zip(found, grid, strict=True):
        [score] = training_loss.read(pathlib.Path("sweep", row["workdir"])).values()
        assert [row["eval/loss"], score] == pytest.approx([target**2 * (1 - 2 * rate) ** 4] * 2)


def test_runs_that_leave_a_module_as_it_is_share_the_devices(groups):
    sweep(CONFIG.replace("TASK", TASKS["loss"]), [{"target": 1.0, "seed": i} for i in range(4)])
    assert groups == [[2, 2]]


def test_each_variant_gets_the_setting_that_its_model_builder_has_made():
    settings = {}

    def builder(target):
        def build():
            settings["target"] = target
            return np.zeros((), "f")

        return build

    study = jaxdec.compare(
        None,
        jax.jit(lambda w, x: (w - settings["target"]) ** 2),
        variants={str(x): dict(model=builder(x)) for x in (1.0, 5.0)},
        **dict(train=np.zeros(8, "f"), optimizer=optax.sgd(0.25), nodes=2, batch_size=4, steps=2),
        **dict(seeds=1, lift="simulate", verbose=False),
    )
    assert [float(each[0].model) for each in study.results.values()] == [0.75, 3.75]


@pytest.mark.parametrize(
    ("statement", "is_noticed"),
    [
        ("table['a'][0] = 2", True),
        ("options.depth = 2", True),
        ("Layer.width = 2", True),
        ("weights[0] = 2", True),
        ("activation = np.sin", True),
        ("new = 0", True),
        ("os.environ['TARGET'] = '2'", True),
        ("table, weights, options.depth = {'a': [1]}, np.ones(3), float('1')", False),
    ],
)
def test_a_snapshot_changes_with_the_values_in_a_module(statement, is_noticed, monkeypatch):
    monkeypatch.setenv("TARGET", "1")
    pathlib.Path("target.py").write_text(
        "import argparse, os, numpy as np\n"
        "table, weights, activation = {'a': [1]}, np.ones(3), np.cos\n"
        "options = argparse.Namespace(depth=1.0)\n"
        "class Layer:\n    width = 1\n"
    )
    variables = vars(__import__("target"))
    state = module_state.ModuleState()
    before = state.snapshot(None)
    exec(statement, variables)
    assert state.has_changed(before, None) == is_noticed


def test_what_another_thread_changes_is_no_setting(monkeypatch):
    pathlib.Path("target.py").write_text("state = dict(ticks=0, level=1)\nlog = []")
    target, state = __import__("target"), module_state.ModuleState()
    turn, done = threading.Semaphore(0), threading.Semaphore(0)

    def monitor():
        for _ in range(3):
            assert turn.acquire(timeout=runs.HANGS)
            target.state["ticks"] += 1
            target.log.append([target.state["ticks"]])
            done.release()

    def tick(*_):
        turn.release()
        assert done.acquire(timeout=runs.HANGS)

    monkeypatch.setattr(module_state, "time", types.SimpleNamespace(sleep=tick))
    (thread := threading.Thread(target=monitor)).start()
    before = state.snapshot(None)
    tick()
    assert not state.has_changed(before, None)
    target.state["level"] = 2
    assert state.has_changed(before, None)
    thread.join()


def test_a_snapshot_does_not_visit_each_token_of_a_corpus():
    pathlib.Path("target.py").write_text("corpus = [{'ids': list(range(500))} for _ in range(99)]")
    state = module_state.ModuleState()
    without = len(state.snapshot(None))
    corpus, before = __import__("target").corpus, state.snapshot(None)
    assert len(before) - without < 500
    corpus[7]["ids"][9] = -1
    assert state.has_changed(before, None)


def assert_same(ours, theirs):
    names = [x for x in theirs if x.startswith(("eval/", "consensus", "bytes_sent_per_node"))]
    assert "eval/loss" in names
    for name in set(names) - {"bytes_sent_per_node_per_step"}:
        np.testing.assert_allclose(ours[name], theirs[name], 1e-3, 1e-5, err_msg=name)


def compared(grid, **arguments):
    """Returns the summary of a comparison's run for each (seed, rate) in `grid`."""
    seeds, rates = map(sorted, map(set, zip(*grid, strict=True)))
    variants = {"a": {}}
    jaxdec.compare(**arguments, variants=variants, seeds=seeds, learning_rates=rates, workdir="w")
    return [runs.summary(pathlib.Path("w", workdirs.run_path("a", *each))) for each in grid]


def test_a_tuned_line_search_has_the_order_and_the_step_of_fit(monkeypatch):
    searches, make = set(), program.make_node_step

    def watched(*arguments, **options):
        searches.add(options["may_search"])
        return make(*arguments, **options)

    monkeypatch.setattr(program, "make_node_step", watched)
    x = (np.random.default_rng(0).normal(size=(32, 3)) * [1, 3, 9]).astype("f")
    shared = dict(model=np.zeros(3, "f"), loss=lambda w, x: ((x @ w - x.prod(1)) ** 2).mean())
    shared |= dict(train=x, test=x, nodes=2, batch_size=32, steps=3, lift="simulate", verbose=False)
    with jax.default_device(jax.devices()[0]):
        _, found = compared([(0, 0.5), (0, 1.0)], optimizer=optax.lbfgs, **shared)
    assert searches == {True}
    assert_same(found, jaxdec.fit(optimizer=optax.lbfgs(1.0), **shared).summary)


DRAWN = """
import numpy as np

import jaxdec
from tests.support import drawn_models
from tests.support.drawn_models import WIDTH, Layer, Spec


def get_config():
    config = jaxdec.default_config()
    config.update({fields!r})
    return config


def task(config):
    rng, spec = np.random.default_rng(0), {spec!r}
    shapes = (16, 2, WIDTH), (6, 2, WIDTH)
    train, test = ({{k: rng.normal(size=shape).astype("f") for k in "xy"}} for shape in shapes)
    if {form!r} == "linen":
        return jaxdec.Task(drawn_models.LinenModel(spec), drawn_models.linen_loss, train, test)
    return jaxdec.Task(lambda: drawn_models.NnxModel(spec), drawn_models.nnx_loss, train, test)
"""
FIELDS = {
    "accumulate": [2],
    "eval_batch": [4],
    "local_steps": [2],
    "vmapped": [False],
    "disable_passes": ["step_loop"],
    "topology": [{"name": "ring"}, {"name": "complete"}],
    "schedule": [{"name": "cosine"}, {"name": "linear", "warmup_steps": 1}],
}
ALGORITHMS = "dsgd", "dmsgd", "decentlam", "gradient_tracking", "decentralized_adamw"
OPTIMIZERS = optax.adamw, optax.lion, optax.contrib.schedule_free_sgd, optax.adagrad


def draw(rng):
    """Returns a model's form and layers, and the fields of its run."""
    form = rng.choice(["linen", "nnx"])
    # FP8 would turn a difference in the last bit into one of several percent.
    kinds = rng.sample([x for x in drawn_models.KINDS[form] if x != "fp8"], rng.randint(1, 2))
    layers = tuple(Layer(x, rng.choice([None, "scan", "vmap", "remat"])) for x in kinds)
    fields = dict(nodes=4, steps=4, batch_size=16, lift="simulate")
    fields |= {name: rng.choice(FIELDS[name]) for name in rng.sample(list(FIELDS), 2)}
    fields["algorithm"] = {"name": "dsgd" if "local_steps" in fields else rng.choice(ALGORITHMS)}
    if "codebook" in kinds:
        fields["learned_state"] = rng.choice(["shared", "local"])
    return form, Spec(layers, "float32", rate=0.5), fields


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:an all-reduce ignores")
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(first_seed() + i, marks=pytest.mark.weekly if i > 1 else ())
        for i in range(1, 21)
    ],
)
def test_a_drawn_run_is_the_same_in_a_sweep_in_a_comparison_and_alone(seed):
    rng = random.Random(seed)
    form, spec, fields = draw(rng)
    grid, optimizer = list(itertools.product((0, 1), (0.01, 0.02))), rng.choice(OPTIMIZERS)
    index = rng.randrange(1, len(grid))  # The first run is the one that is traced.
    print(form, spec, fields, optimizer, grid[index])
    source, module = DRAWN.format(form=form, spec=spec, fields=fields), {}
    exec(source, module)
    task, (own_seed, rate) = module["task"](None), grid[index]
    shared = dict(model=task.model, loss=task.loss, train=task.train, test=task.test, verbose=False)
    fit = functools.partial(jaxdec.fit, **shared, seed=own_seed)
    with jax.numpy_rank_promotion("allow"), jax.default_device(jax.devices()[0]):
        alone = fit(**fields | {"algorithm": fields["algorithm"] | {"learning_rate": rate}}).summary
        assert_same(sweep(source, [{"seed": x, RATE: y} for x, y in grid])[index], alone)
        if rng.random() < 0.5:  # Only a comparison can tune the user's own optimizer.
            is_local = "local_steps" in fields
            fields |= dict(algorithm={} if is_local else rng.choice([{}, "allreduce"]), schedule={})
            alone = fit(**fields, optimizer=optimizer(rate)).summary
            fields["optimizer"] = optimizer
        assert_same(compared(grid, **shared, **fields)[index], alone)
