"""Which processes go on when others fall silent or die, with a fake MPI and a fake clock."""

import itertools
import sys
from unittest import mock

import pytest

from jaxdec.distributed import heartbeat, transport
from jaxdec.errors import RETRY, PeerTimeoutError, exit_code

WATCHDOG = 20.0


class Process:
    """The transport of one of `size` processes, each on its own host."""

    def __init__(self, rank, size, *, is_asynchronous=True):
        self.now, self.comm = 1000.0, mock.Mock(rank=rank, size=size)
        self.comm.Iprobe.return_value, self.comm.Ack_failed.return_value = False, 0
        transport.time.monotonic = heartbeat.time.monotonic = lambda: self.now
        self.transport = transport.Transport(self.comm, survives_failures=True)
        self.transport.hosts = {i: (f"host{i}", 0) for i in range(size)}
        self.transport.is_asynchronous = is_asynchronous
        self.transport.watch(WATCHDOG)

    def run(self, seconds, hearing):
        for _ in range(seconds):
            self.now += 1
            for peer in hearing:
                self.transport._heard[peer] = self.now
            self.transport.poll()
            self.transport.beat()

    def learn_of_death(self, *ranks):
        self.comm.Ack_failed.return_value = len(ranks)
        self.comm.Get_failed.return_value.Translate_ranks.return_value = ranks
        self.transport.poll()


@pytest.fixture(autouse=True)
def _fakes(monkeypatch):
    monkeypatch.setitem(sys.modules, "mpi4py", mock.Mock(MPI=mock.Mock(Exception=OSError)))
    monkeypatch.setattr(transport.Transport, "post", lambda *_: [])
    for module in (transport, heartbeat):
        monkeypatch.setattr(module, "time", mock.Mock())


def goes_on(rank, side, size, **options):
    process = Process(rank, size, **options)
    process.run(2 * int(WATCHDOG), hearing=side)  # TCP may take as long again to recover.
    assert not process.transport.lost
    try:
        process.run(5, hearing=side)
    except PeerTimeoutError as error:
        return exit_code(error) != RETRY
    assert {rank, *process.transport.peers} == side
    return True


@pytest.mark.parametrize("size", [2, 3, 4])
def test_exactly_one_side_of_a_split_goes_on(size):
    for count in range(1, size):
        for side in map(set, itertools.combinations(range(size), count)):
            expected = count > size / 2 or (count == size / 2 and 0 in side)
            assert [goes_on(rank, side, size) for rank in side] == [expected] * count, side


def test_a_pause_on_the_same_host_is_tolerated_for_watchdog_seconds(monkeypatch):
    monkeypatch.setattr(transport.os, "kill", kill := mock.Mock())
    process = Process(0, 2)
    process.transport.hosts[1] = "host0", 123
    process.run(int(WATCHDOG) - 1, hearing=[])
    assert (process.transport.silent, process.transport.lost) == ({1}, {})
    process.run(3, hearing=[])
    kill.assert_called_once_with(123, transport.signal.SIGKILL)


def test_a_synchronous_majority_stops_too():
    assert not goes_on(0, {0, 1}, 3, is_asynchronous=False)


@pytest.mark.parametrize("silence", [0, 15])
def test_the_last_survivor_of_dead_workers_goes_on(silence):
    process = Process(3, 4)
    process.run(silence, hearing=[])
    process.learn_of_death(0, 1, 2)
    process.run(100, hearing=[])
    assert process.transport.peers == []


def test_dead_workers_do_not_count_against_a_majority():
    process = Process(3, 5)
    process.learn_of_death(0, 1)
    process.run(50, hearing=[4])
    assert process.transport.peers == [4]


@pytest.mark.parametrize("was_suspended", [False, True])
def test_a_majority_that_finished_meanwhile_is_not_taken_for_dead(was_suspended):
    process = Process(0, 3)
    if was_suspended:
        process.now += 100
        process.run(1, hearing=[1, 2])  # Their old heartbeats arrive.
    else:
        process.run(41, hearing=[])
    with pytest.raises(PeerTimeoutError, match="only a majority"):
        process.learn_of_death(1)
