"""Every program of a deterministic run is deterministic."""

import json
import pathlib
import secrets
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.xla.calls import determinism
from tests.programs import deterministic_runs
from tests.programs.deterministic_runs import small_run
from tests.support import gpus, runs
from tests.support.card import Card

ASYNC = dict(engine="async", topology="complete_bipartite")
ENGINES = {
    "simulate": dict(lift="simulate"),
    "small": dict(lift="simulate", recalibrate_batches=0),
    "mesh": dict(lift="mesh"),
    "async": ASYNC,
    "ad_psgd": ASYNC | dict(clock={"seconds": 1.0}),
    "wait_free": dict(clock={"method": "wait_free", "seconds": 1.0}, optimizer="dsgd"),
    "parameter_server": dict(clock={"method": "parameter_server", "seconds": 1.0}),
    "peers": dict(engine="peers", local_steps=2, topology=None),
    "peers_int4": dict(engine="peers", local_steps=2, wire_dtype="int4", outer="diloco"),
}


@pytest.fixture
def card(monkeypatch):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    return Card(monkeypatch)


@pytest.mark.oldest
def test_the_options_apply_in_all_threads_and_only_within_the_block(card):
    @determinism.jit
    def inner(x):
        return x @ x

    @determinism.jit
    def outer(x):
        return inner(x) @ x

    x = np.eye(3, dtype="f")
    with determinism.required(False):
        inner(x)
    with determinism.required(True), ThreadPoolExecutor(1) as thread:
        thread.submit(outer, x).result()
        inner(x)
    assert card.may_vary == ["jit_inner"]
    assert card.options["jit_inner"] == card.options["jit_outer"] == determinism.options("gpu")
    outer(x)
    assert card.may_vary == ["jit_inner", "jit_outer"]


@pytest.mark.slow
@pytest.mark.weekly("small", "ad_psgd", "parameter_server", "peers_int4")
@pytest.mark.parametrize("engine", ENGINES)
def test_no_program_of_a_run_may_vary(engine, card, tmp_path):
    jax.clear_caches()
    jaxdec.fit(**small_run() | ENGINES[engine], workdir=tmp_path)
    assert card.compiled
    assert card.may_vary == []


@pytest.mark.slow
def test_no_program_of_a_comparison_may_vary(card):
    jax.clear_caches()
    options = small_run() | dict(lift="simulate", callbacks=(), learning_rates=[0.1])
    jaxdec.compare(**options, variants={"gossip": {}}, seeds=2)
    assert card.compiled
    assert card.may_vary == []


@pytest.mark.slow
def test_no_program_of_the_host_engine_may_vary():
    pytest.importorskip("mpi4py")
    mpirun = pathlib.Path(sys.executable).with_name("mpirun")
    ranks = mpirun, "--allow-run-as-root", "--oversubscribe", "-n", "2"
    command = *ranks, sys.executable, "-m", deterministic_runs.__name__
    subprocess.run(command, check=True, timeout=runs.HANGS)


@pytest.mark.gpu(only=True)
@pytest.mark.skipif(jax.__version_info__ < (0, 11, 2), reason="it has one cache for all programs")
def test_no_kernel_comes_from_earlier_autotuning():
    """XLA is told to take each kernel from its caches, on the disk or in the process."""
    x, w = np.ones((2, 4, 4, 8), "f"), np.ones((3, 3, 8, 8), "f")
    tuned = {"xla_gpu_autotune_level": 2}
    known = tuned | {"xla_gpu_require_complete_aot_autotune_results": True}

    def compile_with(options):
        def convolve(x, w):
            layouts = "NHWC", "HWIO", "NHWC"
            return jax.lax.conv_general_dilated(x, w, (1, 1), "SAME", dimension_numbers=layouts)

        convolve.__name__ += secrets.token_hex()  # JAX's cache must not hold the whole program.
        determinism.jit(convolve, options).lower(x, w).compile()

    compile_with(tuned)
    compile_with(known)
    with determinism.required(True), pytest.raises(jax.errors.JaxRuntimeError, match="No cached"):
        compile_with(known)


@pytest.mark.gpu("cnn", only=True)
@pytest.mark.gpu("gpt", only=True, long=gpus.IS_EMULATED)
@pytest.mark.usefixtures("default_precision")
@pytest.mark.parametrize("model", ["cnn", "gpt"])
def test_processes_agree_bitwise_whatever_they_did_before(model, tmp_path):
    """Each has a compilation cache of its own, and so chooses its kernels itself."""

    def results(history):
        env = {"JAX_COMPILATION_CACHE_DIR": str(tmp_path / f"{history}-cache")}
        output = gpus.run(
            "-m", deterministic_runs.__name__, model, history, tmp_path / history, env=env
        )
        return json.loads(output.partition("\nresult:")[2].splitlines()[0])

    # An emulated GPU does not autotune.
    histories = ["fresh", "resumed"] + ["after_usual"] * (not gpus.IS_EMULATED)
    with ThreadPoolExecutor() as threads:
        found = dict(zip(histories, threads.map(results, histories), strict=True))
    fresh = found["fresh"]
    assert list(fresh["eval/loss"]) == ["2", "4"]
    differences = [
        f"{name}: {x} if {history}, but {fresh[name]} if fresh"
        for history, own in found.items()
        for name, x in own.items()
        if x != fresh[name]
    ]
    assert not differences, "\n".join(differences)
