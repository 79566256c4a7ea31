"""The lease, on a file system without locks. bucket_test.py has it in a bucket."""

import contextlib
import errno
import fcntl
import types

import pytest

import jaxdec
from jaxdec import storage
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.workdir import lease, lock, stored, workdir
from tests.programs import placements


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Takes the locks away. Time passes only when a job sleeps, and no thread renews a lease."""

    def flock(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    def sleep(seconds):
        clock.now += seconds
        clock.meanwhile()

    clock = types.SimpleNamespace(now=0.0, sleep=sleep, meanwhile=lambda: None)
    clock.time = clock.monotonic = lambda: clock.now
    monkeypatch.setattr(fcntl, "flock", flock)
    monkeypatch.setattr(lock, "time", clock)
    monkeypatch.setattr(lease, "time", clock)
    monkeypatch.setattr(lease, "RENEW_SECONDS", 1e4)
    monkeypatch.setattr(lease, "EXPIRY_SECONDS", 6e4)
    return clock


def _take(folder):
    other = lease.Lease(folder, "the other job")
    assert other.take(other.read()[1])


def test_a_job_that_ends_frees_its_lease(tmp_path, clock, capsys):
    for _ in range(2):
        with contextlib.suppress(KeyError), lock.locked(tmp_path):
            assert (tmp_path / lease.FILE).exists()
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
    with pytest.raises(ConfigError, match="is in use by the other job"), lock.locked(tmp_path):
        pass
    assert clock.now < 2 * lease.RENEW_SECONDS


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
    assert (tmp_path / lease.FILE).read_text().startswith("the other job")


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
