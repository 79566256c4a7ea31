"""`jaxdec check` compares training with and without passes. `launch_test.py` tests its links."""

import os
import queue
import re
import sys

import jax
import numpy as np
import pytest

from jaxdec.planning import token_cost
from jaxdec.planning.runtime import spmd
from jaxdec.run.compiled_step import TrainStep
from jaxdec.xla.scheduling import late_gather, streams
from tests.support import runs

CHECK = ("check", "--config=quickstart", "--config.model.hidden=()")
QUICK = ("--sizes=1", "--repeats=1", "--steps=2", "--slow=1e-6", "--config.topology.name=complete")


@pytest.mark.slow
def test_the_report_has_what_a_bug_report_needs():
    done = runs.call(*CHECK, *QUICK, "--config.nodes=2")
    assert done.returncode == 0, done
    assert f"jax {jax.__version__}, jaxlib" in done.stdout
    assert "model.hidden=[]" in done.stdout
    assert re.search(r"with and without optimization passes differ by \S+", done.stdout)
    assert re.search(
        r"gossip alone (takes .* % of it is hidden|is too short|cannot be compared)", done.stdout
    )


@pytest.mark.slow
def test_a_machine_with_fewer_devices_than_nodes_is_checked_too():
    done = runs.call(*CHECK, *QUICK, "--config.nodes=16")
    assert done.returncode == 0, done
    assert "no links to test" in done.stdout
    assert "optimization passes differ by" in done.stdout


@pytest.mark.slow
def test_rates_count_all_devices_and_the_verdict_weighs_steps_by_tokens(monkeypatch):
    time_steps = spmd.time_steps

    def timed(program, *args):
        seconds, metrics = time_steps(program, *args)
        return seconds * {"int2": 100, "int4": 105}.get(
            program.settings.config.wire_dtype, 200
        ), metrics

    monkeypatch.setattr(
        spmd, "_timed", lambda f, x, **k: (jax.block_until_ready(f(x, **k)), 1e-3)[1]
    )
    monkeypatch.setattr(spmd, "time_steps", timed)
    monkeypatch.setitem(token_cost.DELAYED, 4, 1.2)
    flags = "--config.nodes=2", "--config.mesh.data=4", "--sizes=1,1000", "--steps=1", "--compare"
    done = runs.call(*CHECK, *flags, "--config.topology.name=one_peer_exponential")
    assert done.returncode == 0, done
    assert re.search(r"round 0.* 4\.10 ", done.stdout)
    assert len(re.findall(r"a step of .* takes", done.stdout)) == 5
    assert "delayed all-reduce in int4: 105 ms per step, 1.10 times the tokens" in done.stdout
    # Two nodes that gossip need 1.09 times the tokens, and the all-reduce in int4 1.04 times.
    assert "use all-reduce in int4.\nFlags: --config.algorithm.name=allreduce" in done.stdout


def test_a_host_sends_the_messages_of_all_its_nodes(monkeypatch):
    monkeypatch.setattr(spmd, "host_of", lambda device: device.id // 4)
    by_node = np.reshape(jax.devices(), (4, 2))
    assert spmd.messages_per_host(by_node, (3, 0, 1, 2)) == 2
    assert spmd.messages_per_host(by_node, (2, 3, 0, 1)) == 4
    monkeypatch.setattr(spmd, "time_collective", lambda placement, f, size, repeats: size)
    assert spmd.time_transfers([4000], 1, inside=False)[0] == ("permute", 2, 4000, 1000)


@pytest.mark.slow
def test_a_pass_that_changes_results_is_found(monkeypatch):
    insert = late_gather.insert
    monkeypatch.setattr(
        late_gather, "insert", lambda jaxpr, sharded, _: insert(jaxpr, sharded, jax.lax.neg)
    )
    done = runs.call(*CHECK, *QUICK, "--config.nodes=2", "--config.mesh.model=2")
    assert done.returncode == 1
    assert "not healthy: the optimization passes change the results" in done.stdout


@pytest.mark.slow
def test_a_step_that_hangs_on_two_streams_names_the_switch(monkeypatch):
    codes, call = queue.SimpleQueue(), TrainStep.__call__

    def hanging(*args, **kwargs):
        call(*args, **kwargs)
        sys.exit(codes.get(timeout=runs.HANGS))

    monkeypatch.setattr(streams, "choose", lambda *_: streams.Streams(True, {}))
    monkeypatch.setattr(TrainStep, "__call__", hanging)
    monkeypatch.setattr(os, "_exit", codes.put)
    done = runs.call(*CHECK, *QUICK, "--config.nodes=2", "--config.watchdog_seconds=1")
    assert done.returncode == 1
    assert "hung for 1 s; set --config.disable_passes=second_stream" in done.stderr
