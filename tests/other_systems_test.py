"""Tests what differs on AMD GPUs, the GH200, macOS and Windows, with stand-ins for each."""

import ctypes
import os
import subprocess
import sys
import types
from unittest import mock

import jax
import pytest

from jaxdec.distributed import autotuning, gpus
from jaxdec.models import blocks
from jaxdec.planning.audit import targets
from jaxdec.studies import sweep_runs
from jaxdec.tools import check
from jaxdec.xla.scheduling import streams
from jaxdec.xla.simulation import per_node
from jaxdec.xla.tracing import flops
from tests.support import runs


@pytest.fixture
def amd_host(monkeypatch, tmp_path):
    """Describes a host with a CPU and four AMD GPUs, as Linux does."""
    for i, simds in enumerate([0, 440, 440, 440, 440]):
        (tmp_path / str(i)).mkdir()
        text = f"simd_count {simds}\ngfx_target_version 90010\nmax_engine_clk_fcompute 1700\n"
        (tmp_path / str(i) / "properties").write_text(text)
    monkeypatch.setattr(gpus, "_AMD_NODES", tmp_path)
    monkeypatch.setattr(gpus.glob, "glob", lambda _: [])
    monkeypatch.setattr(autotuning, "_nvidia_cards", list)


@pytest.mark.parametrize(
    ("variables", "indices", "names"),
    [
        ({}, "2,3", ["2", "3"]),
        ({"ROCR_VISIBLE_DEVICES": "1,3"}, "1", ["3"]),
        ({"ROCR_VISIBLE_DEVICES": "1,2,3", "HIP_VISIBLE_DEVICES": "0,2"}, "1", ["2"]),
    ],
)
def test_processes_divide_amd_gpus(variables, indices, names, amd_host, monkeypatch):
    values = dict.fromkeys(("jax_cuda_visible_devices", "jax_rocm_visible_devices"), "all")
    config = types.SimpleNamespace(values=values, update=values.__setitem__)
    monkeypatch.setattr(gpus, "jax", types.SimpleNamespace(config=config))
    own = gpus.view(variables)
    gpus.claim([own] * 2, process=1)
    assert values["jax_rocm_visible_devices"] == indices
    assert gpus.claimed_gpus(own).visible == names


def test_amd_gpus_count_for_the_timeouts_and_the_cache(amd_host):
    assert autotuning.cards() == [[90010, 440, 1700]] * 4


def _device(backend, capability=""):
    client = types.SimpleNamespace(platform_version=f"PJRT C API\n{backend}")
    return types.SimpleNamespace(client=client, compute_capability=capability, platform="gpu")


def test_recent_amd_gpus_compute_in_bfloat16():
    for name in ("gfx908", "gfx90a", "gfx942", "gfx1100", "gfx1201"):
        assert blocks.fast_dtype(_device("rocm 7", name)) == "bfloat16"
    for name in ("gfx906", "gfx1030"):
        assert blocks.fast_dtype(_device("rocm 7", name)) == "float32"


def _pretend_gpu_libraries(monkeypatch, backend, driver, nccl):
    library = types.SimpleNamespace(
        cuDriverGetVersion=lambda x: x.__setitem__(0, driver),
        ncclGetVersion=lambda x: x.__setitem__(0, nccl),
    )
    monkeypatch.setattr(ctypes, "CDLL", lambda _: library)
    monkeypatch.setattr(jax, "local_devices", lambda: [_device(backend)])


def test_two_streams_need_an_nccl_that_orders_its_launches(monkeypatch):
    _pretend_gpu_libraries(monkeypatch, "cuda 12090", 12090, nccl=22602)
    assert streams.choose("gpu", nodes=2, devices=4, disabled=()).are_separate
    _pretend_gpu_libraries(monkeypatch, "cuda 12090", 12090, nccl=22501)
    with pytest.warns(UserWarning, match=r"NCCL 2\.25\.1, .* install NCCL 2\.26"):
        assert streams.choose("gpu", nodes=2, devices=4, disabled=()) == streams.Streams(False, {})


@pytest.mark.parametrize(
    ("backend", "driver", "order", "cause"),
    [
        ("cuda 12090", 12020, "1", "before CUDA 12.3"),
        ("cuda 12090", 12030, "1", None),
        ("cuda 12090", 12020, "0", None),
        ("rocm 7", None, "1", "RCCL"),
    ],
)
def test_a_library_that_loses_the_overlap_is_named(backend, driver, order, cause, monkeypatch):
    _pretend_gpu_libraries(monkeypatch, backend, driver, nccl=22602)
    monkeypatch.setattr(streams.errors, "warn", warn := mock.Mock())
    monkeypatch.setenv("NCCL_LAUNCH_ORDER_IMPLICIT", order)
    streams.choose("gpu", nodes=4, devices=4, disabled=())
    streams.choose("gpu", nodes=2, devices=4, disabled=())
    assert [cause in call.args[0] for call in warn.call_args_list] == [True] * bool(cause)


@pytest.mark.parametrize(
    ("kind", "name", "gibibytes"),
    [("gh200", "NVIDIA GH200 480GB", 94), ("h200", "NVIDIA H200", 140)],
)
def test_hopper_cards_have_the_peak_of_the_h100_and_their_own_memory(kind, name, gibibytes):
    assert flops.peak(name, "bfloat16") == 989e12
    chip = targets.describe_target(f"cuda:{kind}:2x4").chip
    assert (chip.flops, chip.memory // 2**30) == (989e12, gibibytes)
    assert targets.gpu_named(f"NVIDIA {kind.upper()}") == chip


@pytest.mark.parametrize(
    ("own", "granted", "warns"), [(1, "", True), (64, "", False), (8, "8(x2),16", False)]
)
def test_check_warns_of_a_process_with_too_few_cores(own, granted, warns, monkeypatch, capsys):
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(per_node, "cores", lambda: own)
    monkeypatch.setenv("SLURM_JOB_CPUS_PER_NODE", granted)
    check._warn_of_cores()
    assert ("only 1 of its share of 64 cores" in capsys.readouterr().err) == warns


def test_a_sweep_starts_its_jobs_on_macos(monkeypatch):
    for name in ("sched_getaffinity", "sched_setaffinity"):
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.setattr(sweep_runs, "keep_compiled", started := mock.Mock())
    monkeypatch.setattr(sweep_runs, "_stop_after", mock.Mock())  # It would end this process.

    def pool(jobs, context, start, arguments):
        for _ in range(jobs):
            start(*arguments)
        return mock.MagicMock()

    monkeypatch.setattr(sweep_runs, "ProcessPoolExecutor", pool)
    assert not list(sweep_runs.train([], None, most=1, jobs=2))
    assert started.call_count == 2


def test_the_commands_point_to_wsl_on_windows(monkeypatch):
    monkeypatch.setattr(sys, "platform", "win32")
    done = runs.call("train", "--config=quickstart")
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "WSL" in done.stderr


ON_WINDOWS = """
import sys, jax, jax.numpy as jnp, optax
sys.modules.update(fcntl=None, resource=None)
import jaxdec, jaxdec.cli
jaxdec.Nodes, jaxdec.algorithms.dsgd, jaxdec.analysis
gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
print(jaxdec.nodes.simulate(lambda x: x + gossip(x, 0))(jnp.arange(2.0)))
import flax.nnx, grain, orbax.checkpoint  # These must see the true platform.
sys.platform = "win32"
jaxdec.fit
"""


@pytest.mark.slow
def test_on_windows_the_core_works_and_fit_points_to_wsl():
    done = subprocess.run([sys.executable, "-c", ON_WINDOWS], capture_output=True, text=True)
    assert done.stdout == "[0.5 0.5]\n", done.stderr
    assert "jaxdec.fit does not run on Windows; install jaxdec in WSL" in done.stderr
