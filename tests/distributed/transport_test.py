"""The MPI transport, the collectives on top of it, and heartbeats."""

from unittest import mock

import pytest

from jaxdec.distributed import heartbeat, transport
from tests import runs
from tests.engines.host_test import start

__all__ = ["start"]  # A fixture.


@pytest.mark.slow
def test_messages_arrive_intact_and_survivors_continue(start):
    out, err = start(3, "tests.programs.transport").communicate(timeout=runs.HANGS)
    assert out.count("passed") == 2, out + err


def test_a_peer_is_not_blamed_for_this_process_being_suspended(monkeypatch):
    times = [0.0, 0.1, 100.0, 101.0, 102.0, 103.0]
    monkeypatch.setattr(heartbeat, "time", mock.Mock(monotonic=iter(times).__next__))
    send = mock.Mock()
    beats = heartbeat.Heartbeat(0.5, send)
    overdue = [beats.beat() and beats.is_overdue(heard=0.0, timeout=2.5) for _ in times]
    assert overdue == [False] * 5 + [True]
    assert send.call_count == 5


def test_an_object_in_a_message_is_refused_with_a_remedy():
    with pytest.raises(TypeError, match="holds a set, but only JSON values and arrays"):
        transport.Transport.post(mock.Mock(_run=0), 0, "channel", {"ranks": {1}})
