"""The job file's decisions under MIN_HOSTS, with stand-ins for mpirun and for training."""

import os
import pathlib
import re
import signal
import subprocess
import sys

import pytest

from jaxdec.tools.launch import restarts
from tests import ROOT
from tests.support import runs
from tests.support.cluster import Process, until

pytestmark = pytest.mark.slow

JOB_FILE = ROOT / "jaxdec/tools/launch/mpirun.sh"
PYTHON = f"""#!/bin/sh
[ "$1" = -c ] && echo "Python on $HOST-pc.lab" && exit
[ "$2" = jaxdec.tools.launch.restarts ] || exec {sys.executable} "$@"
shift 2
exec {sys.executable} -c 'import signal, sys
from jaxdec.tools.launch import restarts
signal.signal(signal.SIGINT, signal.SIG_DFL)  # Tests that run in the background ignore it.
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # So do those under nohup.
restarts.POLL_SECONDS, restarts.PENALTY_SECONDS = 0.1, 2.0
restarts.SURVIVAL_SECONDS = 1.0
restarts.PROBE_SECONDS = {runs.HANGS}
sys.exit(restarts.main())' "$@"
"""


class Job(Process):
    """The job file on the hosts a, b and c, which polls more often than usual."""

    def __init__(self, least):
        variables = {"PATH": f"{os.getcwd()}:{os.environ['PATH']}", "MIN_HOSTS": least}
        command = ["bash", JOB_FILE, "hosts", ROOT / "tests/programs/stand_in_trainer.py"]
        super().__init__(command, env=os.environ | variables | {"PYTHON": "./quick"})
        self._seen = 0

    def expect(self, *events):
        """Waits for lines that begin with a time and these events, in this order."""
        for event in events:
            line = re.compile(rf"(?m)^\d+-\d+-\d+ \d+:\d+:\d+ jaxdec: {event}$")
            until(lambda: line.search(self.output(), self._seen), self)  # noqa: B023
            self._seen = line.search(self.output(), self._seen).end()

    def expect_training(self, hosts):
        self.expect(f"starting on {hosts}", "training has reached step 10")


def touch(*names):
    for name in names:
        pathlib.Path(name).touch()


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mpirun").symlink_to(ROOT / "tests/programs/stand_in_mpirun.sh")
    (tmp_path / "quick").write_text(PYTHON)
    (tmp_path / "quick").chmod(0o755)
    (tmp_path / "hosts").write_text("a\nb slots=2 # A comment.\r\nc\n")
    jobs = []
    yield lambda least="2": jobs.append(Job(least)) or jobs[-1]
    (tmp_path / "slow-disk").unlink(missing_ok=True)  # A failed test would wait for the save.
    for job in jobs:
        with job, job.log:
            try:
                if job.poll() is None:
                    job.terminate()
                    job.finish(75)
            finally:
                job.kill()


def test_a_job_follows_the_hosts_that_answer_and_are_listed(start):
    touch("down-b", "down-c")
    job = start()
    job.expect("b does not answer: ssh: .* No route to host", "waiting for 2 hosts; only a can .*")
    os.remove("down-c")
    job.expect_training("a, c")
    os.remove("down-b")
    job.expect("b answers again", "saving, to continue on a, b, c")
    job.expect_training("a, b, c")
    pathlib.Path("hosts").write_text("a\nb\nd\n")
    job.expect_training("a, b, d")
    touch("kill-b")
    job.expect("b has failed")
    job.expect_training("a, b, d")
    touch("finish")
    assert "tells the job file" not in job.finish(0)


def test_a_host_that_keeps_failing_is_left_out_and_tried_again(start):
    touch("fail-c")
    job = start()
    job.expect("c has failed", "c has failed 2 times in a row, and is left out for 2 s")
    os.remove("fail-c")
    job.expect_training("a, b, c")
    touch("finish")
    job.finish(0)


def test_a_host_that_keeps_dropping_off_the_network_is_left_out(start):
    job = start()
    job.expect_training("a, b, c")
    touch("down-c", "kill-c")
    job.expect("c has failed")
    job.expect_training("a, b")
    os.remove("down-c")
    job.expect_training("a, b, c")
    touch("unplug-c")  # It answers again at once, and mpirun calls it by another name.
    job.expect("c has failed 2 times in a row, and is left out for 2 s")


def test_no_host_is_blamed_if_the_first_is_cut_off(start):
    job = start()
    job.expect_training("a, b, c")
    touch("down-b", "down-c", "kill-c")
    job.expect("waiting for 2 hosts; .*")
    assert "has failed" not in job.output()


def test_workers_that_outlive_another_save_and_take_it_back(start):
    touch("outlive")
    job = start()
    job.expect_training("a, b, c")
    touch("kill-b")
    job.expect("saving, to continue on a, b, c", "b has failed")
    job.expect_training("a, b, c")


def test_a_loop_of_ones_own_follows_the_hosts(start):
    def wait_for_probes():
        """Waits until the spare host d, which is switched off, has been probed again."""
        os.remove("probed-d")
        until(lambda: os.path.exists("probed-d"), job)

    touch("own-loop", "down-d")
    job = start()
    until(lambda: os.path.exists("looping-a"), job)
    assert "a loop of your own must save on SIGTERM" in job.output()
    pathlib.Path("hosts").write_text("a\nb\nd\n")
    job.expect("saving, to continue on a, b", "starting on a, b")  # Although it exits with 0.
    os.remove("looping-a")
    until(lambda: os.path.exists("looping-a"), job)
    wait_for_probes()
    wait_for_probes()
    touch("down-b")  # Logins fail, but the process is heard.
    wait_for_probes()
    wait_for_probes()
    assert "b does not answer" not in job.output()
    touch("silent")
    job.expect("b does not answer: .*", "the attempt has ended .*", "b has failed")


@pytest.mark.weekly("TERM-HUP-*", "HUP-TERM-*")
@pytest.mark.parametrize(
    ("first", "second", "is_saved"),
    [("HUP", "HUP", True), ("TERM", "HUP", True), ("HUP", "TERM", True), ("INT", "TERM", False)],
)
def test_only_a_second_signal_that_is_no_hang_up_ends_a_save(first, second, is_saved, start):
    touch("slow-disk")
    job = start()
    job.expect_training("a, b, c")
    job.send_signal(signal.Signals[f"SIG{first}"])
    until(lambda: os.path.exists("saving"), job)
    job.send_signal(signal.Signals[f"SIG{second}"])
    if is_saved:
        with pytest.raises(subprocess.TimeoutExpired):
            job.wait(7)  # The job file would kill the processes after five seconds.
        os.remove("slow-disk")
    job.finish(75)
    assert os.path.exists("saved") == is_saved


def test_a_host_is_probed_with_its_options(start):
    touch("port-b")
    pathlib.Path("hosts").write_text("a\nme@b port=2222\n/* c\nd */\n")
    start().expect_training("a, b")


def test_a_malformed_line_is_an_error_at_the_start_and_is_left_out_later(start):
    pathlib.Path("hosts").write_text("a\nb\nc slots=x\n")
    error = "error: Open MPI rejects the line 'c slots=x' in hosts; correct or remove it\n"
    assert start().finish(2).endswith(error)
    pathlib.Path("hosts").write_text("a\nb\n")
    job = start()
    job.expect_training("a, b")
    pathlib.Path("hosts").write_text("a\nb\nc slots=x\n")
    job.expect("c does not answer: Open MPI rejects the line 'c slots=x'")
    touch("finish")
    assert job.finish(0).count("starting on") == 1


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a port=2\nb\nme@a\n", {"a": "a port=2\nme@a\n", "b": "b\n"}),
        ("/* c\n # d **/a// e /*\nb /* f */\n", {"a": "a\n", "b": "b \n"}),
        ("rank 0=me@a slot=1\nranks\n", {"a": "rank 0=me@a slot=1\n", "ranks": "ranks\n"}),
    ],
)
def test_the_job_file_reads_all_forms_of_a_hostfile(text, expected, tmp_path):
    (tmp_path / "hosts").write_text(text)
    assert restarts.read_hosts(tmp_path / "hosts") == expected
    (tmp_path / "mpirun").write_text('#!/bin/sh\necho "$JAX_COORDINATOR_ADDRESS"\n')
    (tmp_path / "mpirun").chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHON": sys.executable}
    command = ["bash", JOB_FILE, tmp_path / "hosts", "train"]
    done = subprocess.run(command, env=variables, capture_output=True, check=False)
    assert done.stdout == b"a:9999\n"


def test_two_names_of_this_machine_are_one_host(tmp_path):
    (tmp_path / "hosts").write_text(f"localhost\nb\n{os.uname().nodename}\n")
    assert list(restarts.read_hosts(tmp_path / "hosts")) == ["localhost", "b"]


def test_a_run_that_is_not_elastic_waits_for_all_hosts(start):
    touch("rigid", "down-c")
    job = start()
    job.expect("waiting for 3 hosts; only a, b can be used")
    assert "training" not in job.output()
    os.remove("down-c")
    job.expect_training("a, b, c")
    job.terminate()
    job.finish(75)


def test_a_config_that_needs_more_hosts_waits_for_them(start):
    touch("too-few")
    job = start()
    job.expect_training("a, b, c")
    touch("down-c", "kill-c")
    job.expect("starting on a, b", "waiting for 3 hosts; .*")
    job.send_signal(signal.SIGINT)
    assert "stopped on request" in job.finish(75)


@pytest.mark.parametrize(("fault", "code", "attempts"), [("invalid", 2, 1), ("diverge", 1, 4)])
def test_a_hopeless_job_ends_with_its_own_code(fault, code, attempts, start):
    """The first attempt of the diverging run saves a checkpoint, which counts as progress."""
    touch(fault)
    assert start().finish(code).count("starting on") == attempts


def test_without_min_hosts_nothing_restarts(start):
    touch("diverge")
    job = start("")
    job.wait(runs.HANGS)
    assert "jaxdec:" not in job.output()


@pytest.mark.parametrize("least", ["0", "4", "many"])
def test_min_hosts_must_be_a_number_of_hosts(least, start):
    assert start(least).finish(2).startswith(f"error: MIN_HOSTS={least} must be from 1 to 3")


def test_the_penalty_doubles_until_a_host_has_taken_part_in_progress(tmp_path, capsys):
    (tmp_path / "hosts").write_text("a\nb\n")
    hosts = restarts.Hosts(tmp_path / "hosts")
    for _ in range(9):
        hosts.blame("b")
    hosts.forgive(["b"])
    hosts.blame("b")
    hosts.blame("b")
    seconds = map(int, re.findall(r"left out for (\d+) s", capsys.readouterr().err))
    assert list(seconds) == [60, 120, 240, 480, 960, 1920, 3600, 3600, 60]


def test_a_lost_host_is_a_failure_even_if_the_terminal_lags(tmp_path):
    """mpirun exits with 0, and its message is behind more lines than a pipe holds."""
    lines = "yes 'a warning of some process' | head -n 3500; echo PRTE has lost communication with "
    (tmp_path / "mpirun").write_text(f"#!/bin/sh\n({lines}a remote daemon) >&2; touch ended\n")
    (tmp_path / "mpirun").chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHON": sys.executable}
    command = ["bash", JOB_FILE, os.devnull, "train"]
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stderr=subprocess.PIPE) as job:
        until((tmp_path / "ended").exists)
        with pytest.raises(subprocess.TimeoutExpired):
            job.wait(1)
        job.communicate(timeout=runs.HANGS)
    assert job.returncode == 75
