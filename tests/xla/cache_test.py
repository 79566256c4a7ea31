"""A job uses the compilation cache only where that cannot hang its restart."""

import functools
import os
import pathlib
import re
import subprocess
import sys
from unittest import mock

import jax
import pytest

from jaxdec.xla import compiler
from jaxdec.xla.calls import cache
from tests import ROOT
from tests.support import gpus, runs
from tests.support.loopback_hosts import free_port
from tests.support.own_loops import make


@pytest.mark.slow
def test_two_processes_turn_their_trainers_cache_off_and_say_so_once(tmp_path):
    env = os.environ | {"JAX_NUM_CPU_DEVICES": "1", "JAX_COMPILATION_CACHE_DIR": str(tmp_path)}
    command = sys.executable, "-m", "tests.programs.cached_trainer", str(free_port())
    options = dict(cwd=ROOT, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    processes = [subprocess.Popen([*command, index], **options) for index in "01"]
    try:
        output = "".join(each.communicate(timeout=runs.HANGS)[0] for each in processes)
    finally:
        for each in processes:
            each.kill()
    assert output.count("mean 2.0") == 2, output
    assert not list(tmp_path.iterdir())
    assert output.count(f"warning: the compilation cache in {tmp_path} is turned off") == 1


def test_one_process_keeps_its_cache(capsys):
    make()
    assert jax.config.jax_enable_compilation_cache
    assert not capsys.readouterr().err


@pytest.fixture
def job(monkeypatch, tmp_path):
    """Makes this the second of two GPU processes, and returns JAX's settings."""
    settings = mock.Mock(
        jax_compilation_cache_dir=str(tmp_path),
        jax_enable_compilation_cache=True,
        jax_share_binary_between_hosts=False,
        jax_enable_pgle=False,
    )
    settings.update = functools.partial(setattr, settings)
    stand_in = mock.Mock(config=settings, process_count=lambda: 2, default_backend=lambda: "gpu")
    monkeypatch.setattr(cache, "jax", stand_in)
    monkeypatch.setattr(cache, "_is_shared", False)
    monkeypatch.setattr(cache, "_without_cache", {})
    monkeypatch.setattr(cache, "_has_own_loop", False)
    monkeypatch.setenv("XLA_FLAGS", "")
    return settings


@pytest.mark.parametrize("obstacle", [None, "own folder", "flag", "jax_enable_pgle"])
def test_a_job_either_caches_or_divides_autotuning(obstacle, job, monkeypatch, tmp_path):
    def exchange(own):
        return ["elsewhere" if obstacle == "own folder" and isinstance(own, str) else own, own]

    job.jax_enable_pgle = obstacle == "jax_enable_pgle"
    monkeypatch.setenv("XLA_FLAGS", "--xla_gpu_shard_autotuning" * (obstacle == "flag"))
    cache.share(exchange)
    cache.disable_if_unsafe()
    assert job.jax_enable_compilation_cache == (obstacle is None)
    assert ("shard_autotuning=false" in os.environ["XLA_FLAGS"]) == (obstacle is None)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("given", ["", "--xla_gpu_shard_autotuning=false"])
def test_a_script_keeps_dividing_autotuning_unless_its_flags_say_otherwise(given, job, monkeypatch):
    monkeypatch.setattr(cache, "_has_own_loop", True)
    monkeypatch.setenv("XLA_FLAGS", given)
    cache.share(lambda own: [own, own])
    cache.disable_if_unsafe()
    assert os.environ["XLA_FLAGS"] == given
    assert job.jax_enable_compilation_cache == bool(given)


@pytest.mark.parametrize("option", [None, "xla_gpu_shard_autotuning=true"])
def test_a_step_without_a_cache_or_with_the_users_option_divides_autotuning(option, job):
    cache.share(lambda own: [own, own])
    assert "xla_gpu_shard_autotuning" not in compiler.for_mesh("gpu", ["node"])
    if option is None:
        job.jax_compilation_cache_dir = None
    assert compiler.for_mesh("gpu", ["node"], option)["xla_gpu_shard_autotuning"]
    assert not job.jax_enable_compilation_cache


@pytest.mark.oldest
@pytest.mark.gpu(only=True, long=True)
def test_a_job_loads_its_step_survives_a_damaged_cache_and_ends_quietly(tmp_path):
    flags = os.environ.get("XLA_FLAGS", "") + " --xla_gpu_autotune_level=4"
    flags += " --xla_gpu_shard_autotuning=false"
    env = {"HOME": str(tmp_path), "JAX_COMPILATION_CACHE_DIR": None, "XLA_FLAGS": flags}
    env |= {"CUDA_LAUNCH_BLOCKING": "1", "XDG_CACHE_HOME": None}

    def start(name):
        return gpus.run_job(ROOT / "tests/programs/pod.py", "nothing", tmp_path / name, env=env)

    first, second = start("first"), start("second")
    for path in filter(pathlib.Path.is_file, (tmp_path / ".cache/jaxdec").rglob("*")):
        os.truncate(path, path.stat().st_size // 2)
    damaged = start("damaged")
    assert "cache hit" not in first[0]
    assert "cache hit" in first[1]
    assert (
        second[0].count("cache hit") == second[1].count("cache hit") == 2
    )  # With the first state.
    assert "Error reading persistent compilation cache" in damaged[0]
    for output in first + second + damaged:
        assert float(re.search(r"sum (\S+)", output)[1]) == pytest.approx(4 * 0.8**4)
        assert output.count("terminate_timeout") == 2
        assert not re.search("Traceback|failed", output), output
