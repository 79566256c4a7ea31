"""Running out of device memory gives one line with a remedy, and loses no finished work."""

import json

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.distributed import gpu_memory
from jaxdec.distributed.gpus import MEMORY_VARIABLES
from jaxdec.errors import DeviceMemoryError
from jaxdec.run import device_memory
from jaxdec.workdir import stored
from tests.programs import out_of_memory
from tests.programs.out_of_memory import OPTIONS, X, fails, loss_for
from tests.support import card as cards
from tests.support import gpus

MEMORY = 2**22
TASK = np.zeros(1, "f"), loss_for(MEMORY)
ASYNC = dict(engine="async", topology="complete_bipartite", lift="auto")
ENGINES = {
    "simulate": {},
    "mesh": dict(lift="mesh"),
    "async": ASYNC,
    "clock": ASYNC | dict(clock={"seconds": 1.0}, lift="simulate"),
    "peers": dict(engine="peers", local_steps=2, lift="auto", topology=None),
}
# A hundredth of a card. An emulated one is then small, and without EMU_RUN it is not shared.
SMALL_GPU = dict.fromkeys(MEMORY_VARIABLES) | {gpu_memory.FRACTION: "0.01"}
SMALL_GPU |= {"EMU_MEMORY_MIB": "3200", "EMU_RUN": None}


@pytest.fixture
def card(monkeypatch):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    card = cards.Card(monkeypatch)
    card.memory = MEMORY
    return card


def exhaust(*_):
    raise cards.out_of_memory(2**30)


@pytest.mark.slow
@pytest.mark.usefixtures("card")
@pytest.mark.parametrize("engine", ENGINES)
def test_a_smaller_eval_batch_finishes_the_run(engine, tmp_path):
    options = ENGINES[engine] | dict(test=X, workdir=tmp_path)
    fails("in an evaluation.*smaller eval_batch than 512", *TASK, **options, eval_batch=512)
    saved = jaxdec.load(tmp_path, TASK[0])
    assert saved.summary["steps"] == 4
    result = jaxdec.fit(*TASK, **OPTIONS | options, eval_batch=16)
    np.testing.assert_array_equal(result.model, saved.model)
    assert result.summary["eval/loss"] == pytest.approx(
        ((X * float(result.model[0]) - 1) ** 2).mean()
    )


@pytest.mark.slow
@pytest.mark.usefixtures("card")
@pytest.mark.parametrize("engine", ["simulate", "async", "clock", "peers"])
def test_the_steps_before_an_evaluation_are_saved(engine, tmp_path):
    options = ENGINES[engine] | dict(test=X, workdir=tmp_path, steps=400, eval_every=2)
    fails("eval_batch", *TASK, **options, eval_batch=512)
    assert max(stored.steps(tmp_path)) >= 2


@pytest.mark.slow
@pytest.mark.usefixtures("card")
def test_a_comparison_keeps_all_its_runs(tmp_path):
    options = OPTIONS | dict(variants={"gossip": {}}, seeds=2, test=X, workdir=tmp_path)
    with pytest.raises(DeviceMemoryError, match=r"gossip.*smaller eval_batch than 512"):
        jaxdec.compare(*TASK, **options, eval_batch=512)
    assert [max(stored.steps(x.parent)) for x in tmp_path.rglob("checkpoints")] == [4, 4]
    assert len(jaxdec.compare(*TASK, **options, eval_batch=16).results["gossip"]) == 2


@pytest.mark.usefixtures("card")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            dict(test=iter([np.ones((MEMORY, 1), "f")])),
            "in an evaluation.*let test yield smaller batches",
        ),
        (dict(scores=exhaust), "in scores, when it needed another 1024.00MiB; apply the model"),
        (dict(callbacks=[exhaust]), r"in callbacks.*set XLA_CLIENT_MEM_FRACTION=0\.9"),
    ],
    ids=["iterator", "scores", "callbacks"],
)
def test_the_remedy_suits_what_ran_out(options, message):
    fails(message, TASK[0], loss_for(1024), **options)


@pytest.mark.usefixtures("card")
def test_the_model_and_the_step_have_their_remedies(monkeypatch):
    fails("for the model.*smaller one", lambda key: exhaust(), TASK[1])
    monkeypatch.setattr(device_memory, "check", lambda program: None)
    fails("in training with batch_size=512.*larger accumulate", *TASK, **ASYNC, batch_size=512)


@pytest.mark.usefixtures("card")
def test_the_compiler_may_run_out_before_the_check(monkeypatch, tmp_path):
    monkeypatch.setattr(jax.stages.Lowered, "compile", exhaust)
    fails("in training with batch_size=2.*larger accumulate", *TASK, workdir=tmp_path)
    assert not (tmp_path / "config.json").exists()
    with pytest.raises(DeviceMemoryError, match=r"variant 'gossip': .*larger accumulate"):
        jaxdec.compare(np.zeros(1024, "f"), TASK[1], **OPTIONS, variants={"gossip": {}})


def test_other_errors_of_xla_stay_as_they_are():
    def fail(model):
        raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: No space left on device")

    with pytest.raises(jax.errors.JaxRuntimeError):
        jaxdec.fit(*TASK, **OPTIONS, scores=fail)


@pytest.mark.gpu(only=True)
@pytest.mark.parametrize("case", out_of_memory.CASES)
def test_a_gpu_that_runs_out(case, tmp_path):
    gpus.run("-m", out_of_memory.__name__, case, tmp_path, env=SMALL_GPU)


@pytest.mark.gpu("false", only=True)
@pytest.mark.gpu("true", only=True, long=True)
@gpus.NEEDS_EMULATOR
@pytest.mark.parametrize("preallocates", ["true", "false"])
def test_a_gpu_that_others_use_gets_groups_or_an_error(preallocates):
    env = dict.fromkeys(MEMORY_VARIABLES) | {"XLA_PYTHON_CLIENT_PREALLOCATE": preallocates}
    env |= {"EMU_MEMORY_MIB": "128", "EMU_RUN": None}
    gpus.run("-m", "tests.programs.crowded_gpu", env=env)


SWEEP = """
import jax, numpy as np, jaxdec

def get_config():
    config = jaxdec.default_config()
    config.nodes, config.steps, config.batch_size, config.lift = 2, 2, 2, "simulate"
    return config

def sweep(add):
    add(steps=2)
    add(steps=3)

def task(config):
    def scores(model):
        stats = jax.devices()[0].memory_stats()
        return {"pool": float(stats["pool_bytes"])}

    x = np.ones((8, 1), "f")
    return jaxdec.Task(model=x[0], loss=lambda w, x: (w * x).mean(), train=x, scores=scores)
"""


@pytest.mark.gpu(only=True)
def test_the_jobs_of_a_sweep_divide_the_memory(tmp_path):
    (tmp_path / "config.py").write_text(SWEEP)
    flags = f"--config={tmp_path / 'config.py'}", f"--workdir={tmp_path / 'sweep'}", "--jobs=2"
    script = (
        "import jax; from jaxdec.tools import sweep; from jaxdec.run import device_memory; "
        f"assert sweep.main({list(flags)}) == 0; "
        "assert not jax.devices()[0].memory_stats()['pool_bytes'], 'the parent has a pool too'; "
        "print('limit:', device_memory.limit())"
    )
    limit = int(gpus.run("-c", script, env=SMALL_GPU).partition("limit:")[2].split()[0])
    pools = [json.loads(x.read_text())["eval/pool"] for x in tmp_path.rglob("summary.json")]
    assert pools == pytest.approx([limit / 2] * 2, rel=0.1)


@pytest.mark.parametrize(
    ("given", "taken"),
    [({}, ["0.25", None]), ({"XLA_PYTHON_CLIENT_MEM_FRACTION": ".9"}, [None, "0.3"])],
)
def test_three_jobs_take_a_third_each(given, taken, monkeypatch):
    monkeypatch.setattr("os.environ", environment := dict(given))
    gpu_memory.divide(3)
    names = "XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"
    assert [environment.get(name) for name in names] == taken
