"""Eight CPU devices and strict array semantics, for the tests and the doctests alike."""

import fnmatch
import gc
import os
import pathlib
import signal
import subprocess
import sys
from unittest import mock

# `make test-slow` runs XLA and Python as users do. The other tests take shortcuts.
if TAKES_SHORTCUTS := not os.environ.get("TEST_WITH_DEFAULTS"):
    # Compilation dominates the tests, so skip LLVM's optimizations, also in subprocesses.
    os.environ.setdefault("JAX_DISABLE_MOST_OPTIMIZATIONS", "1")
    # Tracing creates many objects, and JAX's caches keep them, so collections find little garbage.
    gc.set_threshold(50_000, 20, 20)
# Tests share the cores, so threads and ranks that wait must not keep one busy.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
# With libtpu installed, to compile for TPUs, JAX would look for one.
os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import pytest

from tests import seeds

# XLA's older emitters compile twice as fast. Newer versions abort on this flag, so try it first.
EMITTERS, FLAGS = "--xla_cpu_use_fusion_emitters=false", os.environ.get("XLA_FLAGS", "")
if TAKES_SHORTCUTS and EMITTERS not in FLAGS:
    faster = os.environ | {"XLA_FLAGS": f"{FLAGS} {EMITTERS}"}
    read_flags = "from jaxlib import xla_client; xla_client.CompileOptions()"
    tried = subprocess.run(
        [sys.executable, "-c", read_flags], env=faster, capture_output=True, check=False
    )
    if tried.returncode == 0:
        os.environ.update(faster)

jax.config.update("jax_num_cpu_devices", 8)
jax.config.update("jax_numpy_rank_promotion", "raise")
# The same small programs are compiled in many tests, and in many commands that tests run. Even a
# single operation takes several times longer to compile than to read.
CACHE = pathlib.Path(__file__).parent / ".pytest_cache" / "xla"
jax.config.update("jax_compilation_cache_dir", str(CACHE / "tests"))
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
os.environ["JAX_COMPILATION_CACHE_DIR"] = str(CACHE / "commands")
os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
os.environ["HF_ASSETS_CACHE"] = str(CACHE.parent / "assets")  # For quantized weights.
# A command may read an entry that another is still writing, and some tests compare its stderr.
os.environ["PYTHONWARNINGS"] = "ignore:Error reading persistent compilation cache entry"

collect_ignore = [
    "tests/cuda",  # They need XLA's CUDA compiler, and are run by `make test-cuda`.
    "tests/interop",  # They need PyTorch, and are run by `make test-interop`.
    "tests/workdirs",  # Their config files share one module name.
]


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Marks the cases that `weekly_cases` names as weekly, and every weekly case as slow."""
    made = yield
    cases = [x for x in made if isinstance(x, pytest.Function)] if isinstance(made, list) else []
    listed = cases[0].get_closest_marker("weekly_cases") if cases else None
    for pattern in listed.args if listed else ():
        matching = [x for x in cases if fnmatch.fnmatchcase(x.callspec.id, pattern)]
        if not 0 < len(matching) < len(cases):
            raise ValueError(f"{pattern!r} must match some, but not all, cases of {cases[0].name}")
        for case in matching:
            case.add_marker("weekly")
    for case in cases:
        if case.get_closest_marker("weekly"):
            case.add_marker("slow")
    return made


def pytest_itemcollected(item):
    """Marks the doctests of the packages whose examples build or train models as thorough."""
    if item.nodeid.startswith(("jaxdec/models/", "jaxdec/tools/", "jaxdec/training/")):
        item.add_marker("thorough")


def pytest_terminal_summary(terminalreporter):
    """Prints the seed of the random examples."""
    terminalreporter.line(f"{seeds.VARIABLE}={seeds.first_seed()} repeats these random examples")


@pytest.fixture(autouse=True)
def uncollected():
    """`fit` skips its garbage collection, which is slow in a test process, until `.undo()`."""
    with pytest.MonkeyPatch.context() as patch:
        if TAKES_SHORTCUTS:
            patch.setattr("jaxdec.trainer.release_memory", lambda: None)
        yield patch


@pytest.fixture(autouse=True, scope="session")
def unhurried():
    """Keeps the machine's speed from deciding how many steps a call takes."""
    with mock.patch("jaxdec.training.loop.step_loop.CALL_SECONDS", 1e9):
        yield


@pytest.fixture
def single_steps(monkeypatch):
    """Makes each call take one step, so that a test can act between any two."""
    monkeypatch.setattr("jaxdec.training.loop.step_loop.CALL_SECONDS", 0)


@pytest.fixture(autouse=True)
def unregistered():
    """Forgets the algorithms and topologies that a test registers."""
    with (
        mock.patch.dict("jaxdec.algorithms.NAMES"),
        mock.patch.dict("jaxdec.algorithms.TABLE"),
        mock.patch.dict("jaxdec.topology.NAMES"),
    ):
        yield


@pytest.fixture
def undrawn():
    """Skips saving plots, which takes a third of a short run, until `undrawn.undo()`.

    Runs in module-scoped fixtures start earlier, and do save their plots.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("jaxdec.training.reporting.plots.save_run", lambda *_: None)
        yield patch


@pytest.fixture
def quick_retries(monkeypatch):
    """Retries failed reads without pausing."""
    monkeypatch.setattr("jaxdec.storage.RETRY_SECONDS", (0, 0, 0))


@pytest.fixture
def interruptible():
    """Gives SIGINT its usual handler, which a process started in the background lacks."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)
