"""The lock of a folder on a disk. bucket_test.py has it in a bucket."""

import contextlib
import errno
import fcntl
import multiprocessing
import os
import platform
import subprocess
import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import jaxdec
from jaxdec import storage
from jaxdec.errors import CheckpointError, ConfigError, WorkdirBusyError, exit_code
from jaxdec.workdir import lease, lock, stored, workdir
from tests.programs import placements
from tests.support import runs

FLOCK = fcntl.flock


def _no_locks(*_):
    raise OSError(errno.ENOLCK, "No locks available")


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Time passes only when a job sleeps, no thread renews a lease, and `flock` grants all."""

    def sleep(seconds):
        clock.now += seconds
        clock.meanwhile()

    clock = types.SimpleNamespace(now=0.0, sleep=sleep, meanwhile=lambda: None)
    clock.time = clock.monotonic = lambda: clock.now
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    monkeypatch.setattr(lock, "time", clock)
    monkeypatch.setattr(lease, "time", clock)
    monkeypatch.setattr(lease, "RENEW_SECONDS", 1e4)
    monkeypatch.setattr(lease, "EXPIRY_SECONDS", 6e4)
    return clock


def _take(folder):
    other = lease.Lease(folder, "the other job")
    assert other.take(other.read()[1])


def _holder(folder):
    return lease.Lease(folder, "").read()[0]


def test_a_job_that_ends_frees_its_lease(tmp_path, clock, capsys):
    for _ in range(2):
        with contextlib.suppress(KeyError), lock.locked(tmp_path):
            assert f"process {os.getpid()} " in _holder(tmp_path)
            raise KeyError
    assert (clock.now, capsys.readouterr().err) == (0, "")


def test_a_job_waits_until_the_lease_of_a_killed_one_expires(tmp_path, clock, capsys):
    _take(tmp_path)
    with lock.locked(tmp_path):
        assert clock.now == lease.EXPIRY_SECONDS
    assert "is locked by the other job; waiting" in capsys.readouterr().err


def test_a_job_beside_a_live_one_is_refused(tmp_path, clock):
    _take(tmp_path)
    clock.meanwhile = lambda: clock.now > lease.RENEW_SECONDS and _take(tmp_path)
    with pytest.raises(WorkdirBusyError, match=r"^workdir=.* is in use by the other job") as raised:
        jaxdec.fit(**placements.arguments(workdir=tmp_path))
    assert (clock.now, exit_code(raised.value)) == (lease.EXPIRY_SECONDS, 75)


def test_a_job_starts_as_soon_as_a_dying_one_frees_the_lease(tmp_path, clock):
    def renew_and_then_end():
        _take(tmp_path)
        if clock.now == 3 * lease.RENEW_SECONDS:
            next(tmp_path.glob("lease.*")).unlink()

    _take(tmp_path)
    clock.meanwhile = renew_and_then_end
    with lock.locked(tmp_path):
        assert clock.now == 3 * lease.RENEW_SECONDS


def test_an_empty_lease_that_a_kill_has_left_expires_too(tmp_path, clock):
    _take(tmp_path)
    (tmp_path / "lease.2").touch()
    with lock.locked(tmp_path):
        assert clock.now == lease.EXPIRY_SECONDS
    assert os.listdir(tmp_path) == ["lock"]


def test_a_removed_file_frees_no_live_lease(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", FLOCK)
    with lock.locked(tmp_path):
        (tmp_path / lock.FILE).unlink()
        renewed = lease.Lease(tmp_path, _holder(tmp_path))
        clock.meanwhile = lambda: renewed.take(renewed.read()[1])
        with pytest.raises(WorkdirBusyError), lock.locked(tmp_path):
            pass


def test_the_flock_of_a_crashed_host_outlasts_no_expired_lease(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", mock.Mock(side_effect=BlockingIOError))
    _take(tmp_path)
    with lock.locked(tmp_path):
        assert clock.now == lease.EXPIRY_SECONDS
        # Once that flock is gone, getting it says nothing about this job, which never had it.
        monkeypatch.setattr(fcntl, "flock", FLOCK)
        renewed = lease.Lease(tmp_path, _holder(tmp_path))
        clock.meanwhile = lambda: renewed.take(renewed.read()[1])
        with pytest.raises(WorkdirBusyError), lock.locked(tmp_path):
            pass


HOLD = """
import pathlib, sys
from jaxdec.workdir import lock

with lock.locked(pathlib.Path(sys.argv[1])):
    print(flush=True)
    input()
"""


@pytest.mark.slow
@pytest.mark.parametrize("flock", [FLOCK, _no_locks])
def test_the_lock_of_a_killed_job_is_free_at_once_on_its_host(tmp_path, clock, monkeypatch, flock):
    def kill():
        other.kill()
        other.wait()

    monkeypatch.setattr(fcntl, "flock", flock)
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", HOLD, tmp_path], **pipes) as other:
        other.stdout.readline()
        clock.meanwhile = kill
        with lock.locked(tmp_path) as has_waited:
            assert (has_waited, clock.now) == (True, lease.RENEW_SECONDS / 10)


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_worker_does_not_keep_the_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", FLOCK)
    context = multiprocessing.get_context("fork")
    started, may_end = context.Event(), context.Event()
    worker = context.Process(target=lambda: (started.set(), may_end.wait(runs.HANGS)))
    try:
        with lock.locked(tmp_path):
            worker.start()
            started.wait(runs.HANGS)
        with lock.locked(tmp_path) as has_waited:
            assert not has_waited
    finally:
        may_end.set()
        worker.join()


def _hold(folder, train):
    with lock.locked(folder):
        train()


def _fit(folder, train):
    jaxdec.fit(**placements.arguments(workdir=folder, callbacks=[lambda _: train()], verbose=False))


@pytest.mark.parametrize("start", [_hold, pytest.param(_fit, marks=pytest.mark.release)])
def test_of_two_hosts_that_start_together_exactly_one_trains(tmp_path, clock, monkeypatch, start):
    def wait(_):
        raise WorkdirBusyError

    def job(folder):
        def train():
            trained.add(platform.node())
            decided.wait(runs.HANGS)

        together.wait()
        try:
            start(folder, train)
        except WorkdirBusyError:
            decided.wait(runs.HANGS)

    clock.sleep = wait
    monkeypatch.setattr(platform, "node", lambda: threading.current_thread().name)
    together, decided = threading.Barrier(2), threading.Barrier(2)
    with ThreadPoolExecutor(2) as hosts:
        for attempt in range(50):
            trained = set()
            list(hosts.map(job, [tmp_path / str(attempt)] * 2))
            assert len(trained) == 1


@pytest.mark.slow
def test_a_job_that_has_waited_returns_the_run_that_the_other_has_finished(tmp_path, clock):
    expected = jaxdec.fit(**placements.arguments(workdir=tmp_path)).summary
    (tmp_path / "summary.json").rename(later := tmp_path / "later")
    _take(tmp_path)
    clock.meanwhile = lambda: later.exists() and later.rename(tmp_path / "summary.json")
    assert jaxdec.fit(**placements.arguments(workdir=tmp_path)).summary == expected


@pytest.mark.slow
def test_a_killed_comparison_waits_once_for_all_its_runs(tmp_path, clock):
    study = placements.arguments(variants={"a": {}}, seeds=3, workdir=tmp_path, verbose=False)
    for seed in range(3):
        (folder := tmp_path / "a" / f"seed_{seed}").mkdir(parents=True)
        _take(folder)
    jaxdec.compare(**study)
    assert (len(list(tmp_path.glob("a/*"))), clock.now) == (3, lease.EXPIRY_SECONDS)


def test_of_two_jobs_that_find_no_lease_one_gets_it(tmp_path):
    jobs = [lease.Lease(tmp_path, "the same name") for _ in range(2)]
    versions = [job.read()[1] for job in jobs]
    assert [job.take(x) for job, x in zip(jobs, versions, strict=True)] == [True, False]


def test_a_job_that_was_paused_writes_only_if_it_still_has_its_lease(tmp_path, clock):
    with lock.locked(tmp_path):
        clock.now += lease.EXPIRY_SECONDS
        storage.write_whole(tmp_path / "a", "first")
        clock.now += lease.EXPIRY_SECONDS
        _take(tmp_path)
        with pytest.raises(CheckpointError, match="has lost its lock"):
            storage.write_whole(tmp_path / "a", "second")
    assert (tmp_path / "a").read_text() == "first"
    assert _holder(tmp_path) == "the other job"


def test_of_two_runs_that_start_together_the_first_keeps_its_config(tmp_path, clock):
    other = jaxdec.default_config()
    _take(tmp_path)
    clock.meanwhile = lambda: workdir.has_begun(tmp_path) or workdir.create(tmp_path, other)
    with pytest.raises(ConfigError, match="holds another run"):
        jaxdec.fit(**placements.arguments(workdir=tmp_path))
    assert workdir.check(tmp_path, other)


@pytest.mark.slow
@pytest.mark.usefixtures("single_steps")
def test_a_run_that_has_lost_its_lease_saves_nothing_more(tmp_path, clock):
    def pause(progress):
        if progress.step == 3:
            clock.now += lease.EXPIRY_SECONDS
            _take(tmp_path)

    fields = dict(eval_every=1, checkpoint_every=2, callbacks=[pause], workdir=tmp_path)
    with pytest.raises(CheckpointError, match="has lost its lock"):
        jaxdec.fit(**placements.arguments(**fields))
    assert stored.stacked_steps(tmp_path) == [2]
    assert not (tmp_path / "summary.json").exists()
