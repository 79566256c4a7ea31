"""What is larger than a message of MPI goes in pieces, and is what it was."""

import numpy as np
import pytest

from jaxdec.engines.asynchronous import messages
from jaxdec.engines.host.compression import Compressor
from tests import runs
from tests.engines import host_test
from tests.engines.host_test import start

__all__ = ["start"]  # a fixture


@pytest.fixture
def start_in_pieces(start):
    """Starts a module with small pieces."""
    return lambda processes, *command: start(processes, "tests.programs.small_messages", *command)


@pytest.mark.parametrize("size", [0, 1, 1024, 1025, 10_000])
def test_compressed_pieces_are_the_row_again(size, monkeypatch):
    monkeypatch.setattr(messages, "PIECE", 4096)
    row = np.random.default_rng(0).normal(size=size).astype(np.float32)
    compressor = Compressor()
    message, room = compressor.compress(row), compressor.longest(row)
    assert len(message) <= len(room)
    room[: len(message)] = message
    np.testing.assert_array_equal(compressor.restore(room, row), row)


@pytest.mark.slow
def test_buckets_go_in_pieces(tmp_path, start_in_pieces):
    host_test.test_buckets_arrive_and_sums_are_equal_to_the_bit(tmp_path, start_in_pieces)


@pytest.mark.slow
def test_compressed_models_are_evaluated_and_saved_in_pieces(tmp_path, start_in_pieces):
    host_test.test_it_is_equal_to_one_program("accumulated Adam", tmp_path, start_in_pieces)


@pytest.mark.slow
def test_asynchronous_workers_save_in_pieces(tmp_path, start_in_pieces):
    flags = ("--config.engine=async", "--config.model.hidden=(520,520)", "--config.steps=20")
    flags += ("--config.topology.name=complete_bipartite", "--config.topology.symmetric=None")
    running = start_in_pieces(2, *host_test.trainer(tmp_path, *flags))
    out, err = running.communicate(timeout=runs.HANGS)
    assert running.returncode == 0, out + err
    assert runs.summary(tmp_path)["workers"] == 2
