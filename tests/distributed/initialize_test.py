"""`jaxdec.initialize` in one process, the warning without it, and TPU pods with JAX mocked."""

import os
import signal
import sys
from unittest import mock

import jax
import pytest
from jaxlib import xla_client

import jaxdec
from jaxdec.distributed import gpus, script, startup
from jaxdec.distributed.launchers import Job
from jaxdec.errors import ConfigError, HostsError, PeerTimeoutError
from jaxdec.xla import platforms
from tests.programs import placements


def test_initialize_changes_nothing_in_a_single_process():
    before = sys.excepthook, signal.getsignal(signal.SIGTERM)
    for engine in (None, "async"):
        jaxdec.initialize(engine=engine)
    assert (sys.excepthook, signal.getsignal(signal.SIGTERM)) == before
    assert not jax.distributed.is_initialized()
    with pytest.raises(ConfigError, match="engine='asnyc' is unknown; did you mean async"):
        jaxdec.initialize(engine="asnyc")


@pytest.mark.parametrize(
    "variable", ["SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE", "JOB_COMPLETION_INDEX"]
)
def test_fit_without_initialize_is_refused_unless_runs_are_independent(variable, monkeypatch):
    monkeypatch.setenv(variable, "2")
    with pytest.raises(HostsError, match=rf"{variable}=2.*initialize\(engine='async'\)"):
        jaxdec.fit(**placements.arguments() | {"engine": "async"})
    monkeypatch.setenv("JAXDEC_PROCESSES", "1")
    with script.training("async", 60) as world:
        assert world is None


@pytest.fixture
def detect(monkeypatch):
    """Pretends to be a TPU host. Returns the mock that stands in for JAX's pod detection."""
    monkeypatch.setattr(jax.distributed, "initialize", mock.Mock())
    monkeypatch.setattr(jax, "config", mock.Mock(jax_platforms=None))
    monkeypatch.setattr(platforms, "_installed_platforms", lambda: {"libtpu"})
    monkeypatch.setenv("TPU_WORKER_HOSTNAMES", "localhost,localhost")
    return jax.distributed.initialize


def _connect(**given):
    with startup.connect("spmd", Job(**given), timeout=7, watchdog_seconds=60):
        pass


def test_jax_detects_a_tpu_pod(detect):
    _connect()
    detect.assert_called_once_with(initialization_timeout=7)
    jax.config.update.assert_called_once_with("jax_enable_preemption_service", False)


def test_a_tpu_host_can_run_alone_or_on_its_cpu(detect):
    _connect(processes=1)
    jax.config.jax_platforms = "cpu"
    _connect()
    detect.assert_not_called()


@pytest.mark.parametrize(
    ("variables", "connects"),
    [
        ("TPU_PROCESS_ADDRESSES=local TPU_WORKER_HOSTNAMES=localhost", False),  # Kaggle
        ("TPU_WORKER_HOSTNAMES=localhost", False),
        ("TPU_WORKER_HOSTNAMES=job-0.job JOB_COMPLETION_INDEX=0", False),  # GKE
        ("TPU_PROCESS_ADDRESSES=a:8471 MEGASCALE_NUM_SLICES=1", False),
        ("TPU_HOST_BOUNDS=1,1,1", False),
        ("TPU_ACCELERATOR_TYPE=v5e-1", False),
        ("TPU_ACCELERATOR_TYPE=v5litepod-16", True),
        ("TPU_HOST_BOUNDS=2,2,1", True),
        ("TPU_PROCESS_ADDRESSES=a:8471,b:8471", True),
        ("TPU_WORKER_HOSTNAMES=a TPU_PROCESS_ADDRESSES_PATH=two_hosts", True),
        ("TPU_WORKER_HOSTNAMES=a MEGASCALE_NUM_SLICES=2", True),
        ("TPU_WORKER_HOSTNAMES=a MEGASCALE_COORDINATOR_ADDRESS=b", True),
        ("TPU_NAME=pod", True),  # Only the metadata server knows the hosts.
    ],
)
def test_only_a_tpu_pod_connects(variables, connects, detect, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "two_hosts").write_text("a:8471,b:8471\n")
    with mock.patch.dict(os.environ, [each.split("=") for each in variables.split()], clear=True):
        _connect()
    assert detect.called == connects


def test_initialize_changes_nothing_on_a_single_tpu_host(detect, monkeypatch):
    monkeypatch.setenv("TPU_PROCESS_ADDRESSES", "local")
    jaxdec.initialize()
    detect.assert_not_called()
    assert script._connection is None


def test_a_failed_detection_is_an_error_only_on_a_pod(detect, monkeypatch):
    detect.side_effect = ValueError("coordinator_address should be defined.")
    _connect()
    monkeypatch.setattr(jax, "process_count", lambda: 4)
    with pytest.raises(HostsError, match="could not connect the 4 hosts"):
        _connect()
    detect.side_effect = RuntimeError("DEADLINE_EXCEEDED")
    with pytest.raises(PeerTimeoutError, match="DEADLINE_EXCEEDED"):
        _connect()


def test_fit_on_an_unconnected_pod_names_the_line(monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 4)
    with pytest.raises(HostsError, match=r"not connected; call jaxdec.initialize\(\)"):
        jaxdec.fit(**placements.arguments())


@pytest.mark.parametrize(
    ("hosts", "visible", "limit", "shares", "warns"),
    [
        ("ab", ["01", "01"], None, [[0, 1], [0, 1]], False),
        ("abab", ["01"] * 4, None, [[0], [0], [1], [1]], False),
        ("aa", ["0123"] * 2, 1, [[0], [1]], False),
        ("aa", ["01", "23"], None, [[0, 1], [0, 1]], False),
        ("aa", ["0", "0"], None, [[0], [0]], True),  # Slurm's --gpus-per-task=1
        ("aa", ["", ""], None, [[], []], False),
    ],
)
def test_processes_share_out_the_gpus_of_their_host(hosts, visible, limit, shares, warns):
    views = [gpus.View(host, list(each)) for host, each in zip(hosts, visible, strict=True)]
    assert [gpus.share(views, i, limit) for i in range(len(views))] == shares
    assert ("--gpus-per-task" in (gpus.isolation_warning(views) or "")) == warns


@pytest.mark.oldest
@pytest.mark.parametrize(
    ("hosts", "visible", "variables", "fractions"),
    [
        ("aa", ["0", "0"], {}, ["0.375"] * 2),
        ("aaa", ["01"] * 3, {}, ["0.375", None, "0.375"]),
        ("aaab", ["0"] * 4, {}, ["0.25"] * 3 + [None]),
        ("aa", ["01", "1"], {}, ["0.375"] * 2),
        ("aa", ["01"] * 2, {}, [None] * 2),
        ("aa", ["01"] * 2, {"JAX_LOCAL_DEVICE_IDS": "1"}, ["0.375"] * 2),
        ("aa", ["", ""], {}, [None] * 2),
        ("aa", ["0", "0"], {"XLA_PYTHON_CLIENT_MEM_FRACTION": ".4"}, [".4"] * 2),
        ("aa", ["0", "0"], {"XLA_CLIENT_MEM_FRACTION": ".4"}, [None] * 2),
        ("aa", ["0", "0"], {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}, [None] * 2),
    ],
)
def test_processes_on_one_gpu_share_its_memory(hosts, visible, variables, fractions, monkeypatch):
    views = [gpus.View(host, list(each)) for host, each in zip(hosts, visible, strict=True)]
    used = []
    for i, view in enumerate(views):
        values = {"jax_cuda_visible_devices": "all", "jax_rocm_visible_devices": "all"}
        monkeypatch.setattr(jax, "config", mock.Mock(values=values, update=values.__setitem__))
        with mock.patch.dict(os.environ, variables, clear=True):
            gpus.claim(views, i)
        used.append(gpus.claimed_gpus(view))
    for i, fraction in enumerate(fractions):
        with mock.patch.dict(os.environ, variables, clear=True):
            gpus.share_memory(used, i)
            assert os.environ.get(gpus.FRACTION) == fraction
            options = xla_client.generate_pjrt_gpu_plugin_options()  # Raises on a conflict.
        assert fraction is None or options["memory_fraction"] == float(fraction)


@pytest.mark.oldest
@pytest.mark.parametrize(
    ("cards", "variables", "fractions", "shared"),
    [
        ("000", {}, [0.25] * 3, "3 processes share one GPU"),
        ("010", {}, [0.375, None, 0.375], "3 processes share 2 GPUs"),
        ("00", {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}, [0.375] * 2, "share one GPU"),
        ("00", {"XLA_CLIENT_MEM_FRACTION": ".4"}, [0.4] * 2, "share one GPU"),
    ],
)
def test_processes_on_one_gpu_pose_as_hosts(cards, variables, fractions, shared):
    used, ids = [gpus.View("a", [card]) for card in cards], set()
    of_a_cluster = {"NCCL_NET": "IB", "NCCL_SOCKET_IFNAME": "ib0", "NCCL_HOSTID": "a"}
    for i, fraction in enumerate(fractions):
        with mock.patch.dict(os.environ, variables | of_a_cluster, clear=True):
            assert shared in gpus.rehearse_pod(used, i)
            assert (os.environ["NCCL_NET"], os.environ["NCCL_SOCKET_IFNAME"]) == ("Socket", "lo")
            assert xla_client.generate_pjrt_gpu_plugin_options().get("memory_fraction") == fraction
            ids.add(os.environ["NCCL_HOSTID"])
    assert len(ids) == len(cards)


@pytest.mark.parametrize("cards", [["0", "1"], ["01", "23"], ["", ""]])
def test_processes_that_share_no_gpu_keep_their_settings(cards):
    with mock.patch.dict(os.environ, clear=True):
        assert gpus.rehearse_pod([gpus.View("a", list(each)) for each in cards], 0) is None
        assert not os.environ
