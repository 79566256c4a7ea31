"""`jaxdec.initialize` in one process, the warning without it, and TPU pods with JAX mocked."""

import signal
import sys
from unittest import mock

import jax
import pytest

import jaxdec
from jaxdec.distributed import gpus, launchers, script, startup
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


@pytest.mark.slow
def test_fit_without_initialize_warns_and_trains_alone(monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    with pytest.warns(RuntimeWarning, match=r"TRAINS ALONE.*jaxdec.initialize\(\)") as caught:
        assert jaxdec.fit(**placements.arguments()).summary["processes"] == 1
    assert caught[0].filename == __file__


@pytest.mark.parametrize("variable", ["OMPI_COMM_WORLD_SIZE", "JOB_COMPLETION_INDEX"])
def test_the_warning_names_the_engine_and_can_be_turned_off(variable, monkeypatch):
    monkeypatch.setenv(variable, "2")
    expected = rf"{variable}=2.*initialize\(engine='async'\)"
    with pytest.warns(RuntimeWarning, match=expected), script.training("async", 60):
        pass
    monkeypatch.setenv("JAXDEC_PROCESSES", "1")
    with script.training("async", 60) as world:  # A warning would be an error here.
        assert world is None


def test_a_pod_that_lacks_the_size_of_its_job_is_told():
    with pytest.raises(HostsError, match="JAXDEC_PROCESSES is not; set it to the number of pods"):
        launchers.check_kubernetes({"JOB_COMPLETION_INDEX": "1"})


@pytest.fixture
def detect(monkeypatch):
    """Pretends to be a TPU host. Returns the mock that stands in for JAX's pod detection."""
    monkeypatch.setattr(jax.distributed, "initialize", mock.Mock())
    monkeypatch.setattr(jax, "config", mock.Mock(jax_platforms=None))
    monkeypatch.setattr(platforms, "_installed", lambda: {"libtpu"})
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
