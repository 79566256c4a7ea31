"""Asynchronous workers in processes of their own, under mpirun."""

import json
import os
import re
import signal
import subprocess
import sys

import numpy as np
import pytest

from jaxdec.engines.asynchronous import neighbour_logs, trace
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.mpi_endpoint import Counts
from jaxdec.engines.asynchronous.replica import Events
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.tools import replay
from jaxdec.topology.pairs import Pairs
from jaxdec.workdir import stored
from tests import ROOT
from tests.support import runs
from tests.support.mpi_jobs import TOLERANT, process_of, start, wait_for_records

__all__ = ["start"]  # A fixture.

UNDISTURBED = 0.975  # accuracy of the run that loses two workers, if it loses none


def _evaluated(folder):
    return [record["step"] for record in runs.records(folder) if "eval/loss" in record]


def _words(output):
    return " ".join(re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", output).split())


@pytest.mark.slow
@pytest.mark.weekly(reason="asynchronous_run_test.py stops, resumes and replays such workers")
def test_processes_of_two_devices_are_stopped_continue_and_replay(tmp_path, capsys, start):
    flags = ("--config.nodes=2", "--config.steps=1000", "--config.eval_every=200")
    flags += ("--config.mesh.data=2",)
    devices = {"JAX_NUM_CPU_DEVICES": "2"}
    run = start(tmp_path, 2, *flags, environment=devices)
    wait_for_records(tmp_path, 5)
    os.kill(process_of(tmp_path, 1), signal.SIGTERM)
    out, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode == 75, out + err
    assert "the run stops if any process dies" in _words(out)
    assert err.count("the state is saved; run the same command to resume") == 2
    again = start(tmp_path, 2, *flags, environment=devices)
    out, err = again.communicate(timeout=runs.HANGS)
    assert again.returncode == 0, out + err
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["processes"] == summary["workers"] == 2
    assert summary["eval/accuracy"] > 0.8
    assert all(rate > 0 for rate in summary["steps_per_second_workers"])
    assert 0 < summary["data_wait"] <= 1
    segments = [trace.load(path) for path in sorted(tmp_path.glob("trace_*.npz"))]
    assert segments[0].start == 0 < segments[1].start < 1000
    taken = [sum(e.kind == "apply" for e in own) for segment in segments for own in segment.events]
    assert sum(taken) >= 2 * 1000
    assert replay.main(["replay", str(max(tmp_path.glob("trace_*.npz")))]) == 0
    assert f"bitwise equal: 2 workers, {sum(taken)} gradients" in capsys.readouterr().out


@pytest.mark.slow
def test_the_rest_finish_without_a_killed_and_a_stopped_worker(tmp_path, start, capsys):
    """The killed worker is the leader."""
    flags = ("--config.nodes=4", "--config.steps=800", "--config.eval_every=100")
    flags += ("--config.checkpoint_every=200", "--config.watchdog_seconds=3")
    flags += ("--config.model.hidden=(16,64)", "--config.algorithm.learning_rate=0.003")
    run = start(tmp_path, 4, *flags, module="tests.programs.slow_gradients", options=TOLERANT)
    wait_for_records(tmp_path, 35)
    os.kill(process_of(tmp_path, 0), signal.SIGKILL)
    os.kill(process_of(tmp_path, 2), signal.SIGSTOP)
    out, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode == 0, out + err
    said = _words(err)
    assert "worker 0 is lost: its process has died" in said, out + err
    assert re.search(r"worker 2 is lost: it has been silent for \S+ s; 2 workers remain", said), (
        out + err
    )
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["workers_lost"] == 2
    assert summary["eval/accuracy"] > UNDISTURBED - 0.02
    assert min(summary["gradient_share_workers"]) > 0.02
    steps = [record["step"] for record in runs.records(tmp_path) if "train/loss" in record]
    assert steps == sorted(set(steps))
    assert {step // 100 for step in _evaluated(tmp_path)} == set(range(1, 9))
    assert replay.main(["replay", str(tmp_path / "trace_00000000.npz")]) == 0
    assert "bitwise equal: 4 workers" in capsys.readouterr().out
    marks = trace.load(tmp_path / "trace_00000000.npz").marks
    assert [sum(map(bool, marks[i].hashes)) for i in (0, -1)] == [4, 2]  # Those of both leaders.


@pytest.mark.slow
def test_a_launched_run_outlives_the_loss_of_private_data_and_ctrl_c(tmp_path, capsys):
    command = [sys.executable, "-m", "jaxdec", "launch", "--processes=2", "--devices=1"]
    command += ["--engine=async", "tests/programs/own_data.py", f"--workdir={tmp_path}"]

    def attempt(disturb=None):
        before = len(read_records(tmp_path))
        flags = ["--linger"] if disturb else []
        options = dict(
            env=os.environ | {"PYTHONPATH": str(ROOT)}, stderr=subprocess.PIPE, text=True
        )
        with subprocess.Popen([*command, *flags], **options) as job:
            try:
                if disturb:
                    wait_for_records(tmp_path, before + 5)
                    disturb(job)
                _, err = job.communicate(timeout=runs.HANGS)
            finally:
                job.terminate()
        assert job.returncode == (75 if disturb else 0), err
        assert (tmp_path / "summary.json").exists() == (not disturb)
        return _words(err), max(stored.steps(tmp_path))

    said, lost_at = attempt(lambda _: os.kill(process_of(tmp_path, 1), signal.SIGKILL))
    assert f"stopped at step {lost_at}, because worker 1 is lost" in said
    _, interrupted_at = attempt(lambda job: job.send_signal(signal.SIGINT))
    assert 0 < lost_at < interrupted_at < attempt()[1] == 500
    assert runs.summary(tmp_path)["workers_lost"] == 0
    assert [step // 50 for step in _evaluated(tmp_path)] == list(range(1, 11))
    first, second, last = sorted(tmp_path.glob("trace_*.npz"))
    applied = sum(event.kind == "apply" for event in trace.load(first).events[1])
    assert 0 < applied <= trace.load(second).gradients[1]
    assert replay.main(["replay", str(last)]) == 0
    assert "bitwise equal: 2 workers" in capsys.readouterr().out


def test_neighbours_restore_a_log_unless_a_piece_is_missing():
    own = Events()
    lost, *neighbours = (neighbour_logs.NeighbourLogs(x) for x in (own, Events(), Events()))
    for number in range(7):
        own.add("read", 2**62 + number)
        own.add("apply", number, step=3)
        neighbours[number % 2].keep(5, lost.news())
    kept = [each.of(5, 3) for each in neighbours]
    assert neighbour_logs.joined(kept, 3).columns == own.between(3, 14).columns
    assert neighbour_logs.joined(kept[:1], 3) is None


@pytest.mark.weekly("number", "mpi4py")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("each", "flags", "message"),
    [
        (None, ("--config.nodes=4",), "config.nodes=4, but mpirun started 2 processes"),
        (
            'if [ "$OMPI_COMM_WORLD_RANK" = 1 ]; then set -- "$@" --config.seed=5; fi;',
            ("--config.nodes=2",),
            "process 0 and process 1 differ in config.seed: 0 vs. 5",
        ),
        (
            'export PYTHONPATH="$FAKE:$PYTHONPATH";',
            ("--config.nodes=2",),
            "under mpirun needs mpi4py: pip install 'jaxdec[async]'",
        ),
    ],
    ids=["number", "configs", "mpi4py"],
)
def test_bad_input_ends_on_every_rank_in_one_line(each, flags, message, tmp_path, start):
    (tmp_path / "mpi4py.py").write_text("raise ImportError('none')")
    environment = {"FAKE": str(tmp_path)}
    run = start(tmp_path / "run", 2, *flags, each=each, environment=environment)
    _, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode == 2, err
    assert 1 <= err.count(message) <= 2, err
    assert "Traceback" not in err
    assert not (tmp_path / "run" / "metrics.jsonl").exists()


def test_counts_and_groups_learn_from_others():
    counts = Counts(0, 10, [1, 2, 3])
    counts.merge(enumerate([9, 4, 1]))
    assert counts.known == (1, 4, 3)  # nobody knows better than the worker itself
    assert [counts.count_applied(), next(counts)] == [9, 9]
    counts.merge([(1, 5)])
    with pytest.raises(StopIteration):
        next(counts)
    group = Group(Pairs({0: (1, 3), 2: (1, 3)}))
    assert (group.leader, group.asks(0), group.asks(1)) == (0, (1, 3), ())
    assert group.lose([0, 1]) == {0, 1}
    assert group.lose([1]) == frozenset()
    assert (group.leader, group.living, group.asks(2)) == (2, (2, 3), (3,))
    assert np.all(np.array(sorted(group.lost)) == [0, 1])
