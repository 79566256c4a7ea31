"""A job under `Nodes` keeps nothing in the compilation cache, which could hang its restart."""

import os
import socket
import subprocess
import sys

import jax
import pytest

from tests import ROOT, runs
from tests.replicas_test import make


@pytest.mark.slow
def test_two_processes_turn_their_trainers_cache_off_and_say_so_once(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    env = os.environ | {"JAX_NUM_CPU_DEVICES": "1", "JAX_COMPILATION_CACHE_DIR": str(tmp_path)}
    command = sys.executable, "-m", "tests.programs.cached_trainer", port
    options = dict(cwd=ROOT, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    processes = [subprocess.Popen([*command, index], **options) for index in "01"]
    try:
        output = "".join(each.communicate(timeout=runs.HANGS)[0] for each in processes)
    finally:
        for each in processes:
            each.kill()
    assert output.count("mean 2.0") == 2, output
    assert not list(tmp_path.iterdir())
    assert output.count(f"warning: the compilation cache in {tmp_path} is turned off") == 1


def test_one_process_keeps_its_cache(capsys):
    make()
    assert jax.config.jax_enable_compilation_cache
    assert not capsys.readouterr().err
