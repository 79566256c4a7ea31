"""Tests programs that share a CPU's cores."""

import threading

import jax
import numpy as np
import pytest

from jaxdec.xla.simulation import small_programs
from jaxdec.xla.simulation.per_node import cores
from jaxdec.xla.simulation.small_programs import SmallProgram

pytestmark = pytest.mark.oldest

X = np.arange(3.0) / 7


@pytest.mark.parametrize("x64", [False, True])
def test_calls_from_other_threads_follow_the_callers_settings(x64):
    program = SmallProgram(lambda x: x / 3, "cpu", None)
    with jax.enable_x64(x64):
        for device in jax.devices()[:2]:
            for x in (X, jax.device_put(X, device)):
                found = program.start_on_next_core(x)()
                np.testing.assert_allclose(found, X / 3, 1e-15 if x64 else 1e-6)
            assert found.devices() == {device}


def test_consecutive_calls_come_from_one_thread_per_core(monkeypatch):
    callers = []
    monkeypatch.setattr(small_programs, "_call", lambda *_: callers.append(threading.get_ident()))
    program = SmallProgram(lambda x: -x, "cpu", None)
    for _ in range(2 * cores()):
        program.start_on_next_core(X)()
    assert len(set(callers) - {threading.get_ident()}) == cores()


def test_a_prepared_program_compiles_once_and_beside_the_caller(monkeypatch):
    may_compile, compiled = threading.Event(), []

    def compile_later(lowered, options, compile=jax.stages.Lowered.compile):
        assert may_compile.wait(60)
        compiled.append(lowered)
        return compile(lowered, options)

    monkeypatch.setattr(jax.stages.Lowered, "compile", compile_later)
    program = SmallProgram(lambda x: -x, "cpu", None)
    program.prepare(np.zeros_like(X))
    may_compile.set()
    np.testing.assert_allclose(program(X), -X, 1e-6)
    assert len(compiled) == 1


@pytest.mark.parametrize(("width", "is_tiny"), [(256, True), (2048, False)])
def test_only_a_tiny_program_stays_on_one_core(width, is_tiny):
    x = np.random.default_rng(0).normal(size=(width, 64)).astype(np.float32)
    program = SmallProgram(lambda x: jax.lax.tanh(x @ x.T / 64), "cpu", None)
    np.testing.assert_allclose(program(x), np.tanh(x @ x.T / 64), atol=1e-5)
    text = program._for_cpu((x,)).result().as_text()
    is_divided = "ynn_fusion" in text or '"outer_dimension_partitions":["' in text
    assert is_divided != is_tiny or cores() == 1


def test_disable_jit_runs_the_python_code():
    with jax.disable_jit():
        assert SmallProgram(lambda x: float(x[1]), "cpu", None)(X) == pytest.approx(X[1])
