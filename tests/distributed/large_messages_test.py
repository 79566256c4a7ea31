"""Buffers that exceed the size of an MPI message are sent in chunks and arrive intact."""

import numpy as np
import pytest

from jaxdec.contrib.host_engine.compression import Compressor
from jaxdec.distributed import transport
from tests.support import host_jobs, runs
from tests.support.host_jobs import start

__all__ = ["start"]  # a fixture


@pytest.fixture
def start_in_chunks(start):
    """Starts a module with small chunks."""
    return lambda processes, *command: start(processes, "tests.programs.small_messages", *command)


@pytest.mark.parametrize("size", [0, 1, 1024, 1025, 10_000])
def test_compressed_chunks_round_trip(size, monkeypatch):
    monkeypatch.setattr(transport, "CHUNK_BYTES", 4096)
    row = np.random.default_rng(0).normal(size=size).astype(np.float32)
    compressor = Compressor()
    message, room = compressor.compress(row), compressor.longest(row)
    assert len(message) <= len(room)
    room[: len(message)] = message
    np.testing.assert_array_equal(compressor.restore(room, row), row)


@pytest.mark.slow
def test_buckets_go_in_chunks(tmp_path, start_in_chunks):
    host_jobs.check_buckets(tmp_path, start_in_chunks)


@pytest.mark.weekly(reason="the test above sends the same chunks")
@pytest.mark.slow
def test_asynchronous_workers_save_in_chunks(tmp_path, start_in_chunks):
    flags = ("--config.engine=async", "--config.model.hidden=(520,520)", "--config.steps=20")
    flags += ("--config.topology.name=complete_bipartite", "--config.topology.symmetric=None")
    running = start_in_chunks(2, *host_jobs.trainer(tmp_path, *flags))
    out, err = running.communicate(timeout=runs.HANGS)
    assert running.returncode == 0, out + err
    assert runs.summary(tmp_path)["workers"] == 2
