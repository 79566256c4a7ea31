"""`fit` leaves its caller's memory, settings and disk as it found them, within known limits."""

import gc
import json
import os
import re
import subprocess
import sys

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.loop import run_context
from jaxdec.xla.calls import cache
from tests.support.cluster import ROOT


@pytest.mark.slow
def test_memory_stays_flat_over_thirty_fits():
    # CI and the Makefile tune the allocator, whose caches would grow by a megabyte per call.
    env = {k: x for k, x in os.environ.items() if not re.search("MALLOC|LD_PRELOAD|GLIBC", k)}
    env["MALLOC_MMAP_THRESHOLD_"] = "131072"  # Freed arrays then never count as resident.
    command = [sys.executable, "-m", "tests.programs.repeated_fits"]
    device, host = np.array(json.loads(subprocess.check_output(command, env=env, cwd=ROOT))).T
    assert device.max() <= device[:3].max()
    assert host[-5:].min() < host[:5].max() + 20


@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_the_collector_skips_existing_objects_only_during_training(lift):
    existing, is_scanned = [], []

    def batches():
        while True:
            is_scanned.append(any(x is existing for x in gc.get_objects()))
            yield np.ones((2, 1), np.float32)

    fields = dict(optimizer=optax.sgd(0.1), nodes=2, batch_size=2, steps=2, verbose=False)
    jaxdec.fit(np.ones(1, "f"), lambda w, x: (x @ w).sum(), train=batches(), lift=lift, **fields)
    assert not is_scanned[1]
    assert any(x is existing for x in gc.get_objects())


@pytest.mark.parametrize(("limit", "value"), [("MAX_BYTES", 25), ("MAX_PROGRAMS", 2)])
def test_the_cache_keeps_the_programs_that_were_used_last(limit, value, tmp_path, monkeypatch):
    monkeypatch.setattr(cache, limit, value)
    settings = {"jax_compilation_cache_dir": str(tmp_path)}
    monkeypatch.setattr(run_context, "_cache_settings", lambda: settings)
    times = {"read-cache": (9, 1), "old-cache": (2, 2), "new-cache": (3, 3), "notes": (0, 0)}
    with run_context.keeping_compiled():
        for name, read_and_written in times.items():
            (tmp_path / name).write_bytes(bytes(10))
            os.utime(tmp_path / name, read_and_written)
    assert {x.name for x in tmp_path.iterdir()} == {"read-cache", "new-cache", "notes"}


@pytest.mark.parametrize("platform", ["cpu", "gpu", "tpu"])
def test_only_tpus_use_the_programs_own_cache_in_a_job(platform, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    monkeypatch.setattr(jax, "default_backend", lambda: platform)
    with run_context.keeping_compiled():
        assert jax.config.jax_enable_compilation_cache == (platform == "tpu")
    assert jax.config.jax_enable_compilation_cache
