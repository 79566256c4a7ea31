"""Eight CPU devices and strict array semantics, for the tests and the doctests alike."""

import collections
import functools
import gc
import importlib.util
import itertools
import os
import pathlib
import pkgutil
import signal
import subprocess
import sys
from unittest import mock

from tests import ON_GPUS, ROOT, STARTUP

# With TEST_WITH_DEFAULTS, XLA and Python run as they do for users.
if TAKES_SHORTCUTS := not os.environ.get("TEST_WITH_DEFAULTS"):
    # Compilation dominates the tests, so skip LLVM's optimizations, also in subprocesses.
    # On GPUs, what the optimizations do is a subject of the tests.
    os.environ.setdefault("JAX_DISABLE_MOST_OPTIMIZATIONS", "0" if ON_GPUS else "1")
    # Tracing creates many objects, and JAX's caches keep them, so collections find little garbage.
    gc.set_threshold(50_000, 20, 20)
# Tests share the cores, so threads and ranks that wait must not keep one busy.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
# With libtpu installed, to compile for TPUs, JAX would look for one.
os.environ["JAX_PLATFORMS"] = "cuda,cpu" if ON_GPUS else "cpu"
if ON_GPUS:
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # The tests' programs need memory too.
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    # The comparisons with NumPy need float32, where newer cards would multiply in TF32.
    os.environ["JAX_DEFAULT_MATMUL_PRECISION"] = "highest"

import jax
import pytest

from jaxdec import console
from tests.support import gpus, marks, pacing, runs, seeds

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
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "jaxdec-tests"
jax.config.update("jax_compilation_cache_dir", str(CACHE / "tests"))
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
os.environ["JAX_COMPILATION_CACHE_DIR"] = str(CACHE / "commands")
os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
os.environ["HF_ASSETS_CACHE"] = str(ROOT / ".pytest_cache" / "assets")  # For quantized weights.
os.environ["XDG_STATE_HOME"] = str(ROOT / ".pytest_cache" / "state")  # For trusted config files.
os.environ.pop("PYTHON", None)  # `make PYTHON=...` exports it, and job files would run that Python.
# A command may read an entry that another is still writing, and some tests compare its stderr.
os.environ["PYTHONWARNINGS"] = "ignore:Error reading persistent compilation cache entry"
console.SLOW_SECONDS = 1e6  # Otherwise the output of a run would depend on the machine's load.

collect_ignore = [
    "tests/startup",  # It is for the programs that tests start.
    "tests/workdirs",  # Their config files share one module name.
]
if not all(map(importlib.util.find_spec, ["torch", "peft"])):
    collect_ignore.append("tests/interop")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Applies the marks `weekly` and `gpu` of each test function."""
    made = yield
    cases = [x for x in made if isinstance(x, pytest.Function)] if isinstance(made, list) else []
    marks.apply_weekly(cases)
    gpus.apply_patterns(cases)
    return made


def pytest_itemcollected(item):
    """Adds the marks that follow from a test's file."""
    marks.apply_by_path(item)


def pytest_sessionstart():
    """Names the GPUs of `make test-gpu`, and fails if there is none."""
    if ON_GPUS:
        print(f"testing {gpus.describe()}")


def pytest_collection_modifyitems(config, items):
    """Leaves out the tests for the other platform, and skips those that need more GPUs."""
    config.hook.pytest_deselected(items=[x for x in items if not gpus.is_selected(x)])
    items[:] = filter(gpus.is_selected, items)
    if ON_GPUS:
        for item in items:
            gpus.skip_if_unavailable(item)


def pytest_ignore_collect(collection_path, config):
    """Keeps `make test` and `make test-gpu` from importing files that have no test for them."""
    if ON_GPUS and collection_path.suffix == ".py":
        return "mark.gpu" not in collection_path.read_text() or None
    if config.getoption("markexpr") == "quick" and collection_path.is_file():
        path = collection_path.relative_to(config.rootpath).as_posix()
        return not path.startswith(marks.CORE) or None
    return None


def pytest_terminal_summary(terminalreporter, config):
    """Prints the seed of the random examples, and with --durations the slowest test functions."""
    if count := config.getoption("durations"):
        seconds = collections.Counter()
        for report in itertools.chain(*terminalreporter.stats.values()):
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid.partition("[")[0]] += report.duration
        terminalreporter.section("slowest functions, with all their cases and fixtures")
        for name, total in seconds.most_common(count):
            terminalreporter.line(f"{total:.1f}s {name}")
    terminalreporter.line(f"{seeds.VARIABLE}={seeds.first_seed()} repeats these random examples")


@pytest.fixture(autouse=True, scope="session")
def release_memory():
    """Makes `fit` skip its garbage collection, which is slow in a test process, and yields it."""
    with pytest.MonkeyPatch.context() as patch:
        original = pkgutil.resolve_name(name := "jaxdec.trainer.trainer.release_memory")
        if TAKES_SHORTCUTS:
            patch.setattr(name, lambda: None)
        yield original


@pytest.fixture
def collected(release_memory, monkeypatch):
    """Lets `fit` collect garbage as it does for users."""
    monkeypatch.setattr("jaxdec.trainer.trainer.release_memory", release_memory)


@pytest.fixture(autouse=True, scope="session")
def unhurried():
    """Keeps the machine's speed from deciding how many steps a call takes."""
    with mock.patch("jaxdec.loop.step_loop.CALL_SECONDS", 1e9):
        yield


@pytest.fixture
def single_steps(monkeypatch):
    """Makes each call take one step, so that a test can act between any two."""
    monkeypatch.setattr("jaxdec.loop.step_loop.CALL_SECONDS", 0)


@pytest.fixture(autouse=True, scope="session")
def paced():
    """Keeps the machine's load from deciding which asynchronous worker takes the steps."""
    with mock.patch("jaxdec.engines.asynchronous.trainer.runner", pacing):
        yield


@pytest.fixture
def unpaced(monkeypatch):
    """Lets asynchronous workers run ahead, so that a test can hold one of them back."""
    monkeypatch.setattr("jaxdec.engines.asynchronous.trainer.runner", pacing.runner)


@pytest.fixture(autouse=True)
def unregistered():
    """Forgets the algorithms and topologies that a test registers."""
    with (
        mock.patch.dict("jaxdec.algorithms.NAMES"),
        mock.patch.dict("jaxdec.algorithms.TABLE"),
        mock.patch.dict("jaxdec.topology.NAMES"),
    ):
        yield


@pytest.fixture(autouse=True, scope="session")
def python_path():
    """Lets the programs that tests start import the tests, and run tests/startup first."""
    with pytest.MonkeyPatch.context() as patch:
        for folder in (ROOT, STARTUP):
            patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        yield


@pytest.fixture(autouse=True, scope="session")
def undrawn():
    """Skips a run's plots, which take a third of a short run, except within `runs.drawing()`."""
    save_run = pkgutil.resolve_name(name := "jaxdec.loop.reporting.plots.save_run")

    @functools.wraps(save_run)
    def save_if_asked(*args, **kwargs):
        if os.environ.get("TEST_DRAWS_PLOTS"):
            save_run(*args, **kwargs)

    with mock.patch(name, save_if_asked):
        yield


@pytest.fixture
def plots():
    """Lets the runs of a test save their plots."""
    with runs.drawing():
        yield


@pytest.fixture
def default_precision(monkeypatch):
    """Lets GPUs multiply as they do for users, in TF32, also in the programs that a test starts."""
    monkeypatch.delenv("JAX_DEFAULT_MATMUL_PRECISION", raising=False)
    before = jax.config.jax_default_matmul_precision
    jax.config.update("jax_default_matmul_precision", None)  # Unlike a context, for all threads.
    yield
    jax.config.update("jax_default_matmul_precision", before)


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
