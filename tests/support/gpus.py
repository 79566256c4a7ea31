"""Support for the tests that `make test-gpu` runs on JAX's CUDA backend.

The mark `gpu` selects them. A function may have several such marks, for different cases:

    @pytest.mark.gpu                       # It runs on one GPU, and on CPUs as usual.
    @pytest.mark.gpu("mesh-*", cards=4)    # The cases with such ids do, and need four GPUs.
    @pytest.mark.gpu(only=True)            # It does not run on CPUs.
    @pytest.mark.gpu(long=True)            # On GPUs, it runs only in `make test-release`.

With the mark `oldest` too, `make test-release` repeats it on the oldest JAX. To run some tests, use
`make test-gpu GPU_TESTS="tests/gossip -k int2"`. `cards` counts the GPUs of one process, since the
processes of a `job` can share them.
"""

import contextlib
import fnmatch
import os
import pathlib
import secrets
import signal
import sys

import jax
import pytest

from jaxdec.distributed import launchers
from tests import ON_GPUS
from tests.support import cluster
from tests.support.loopback_hosts import free_port

IS_EMULATED = "EMU_HOSTS" in os.environ
# An emulated driver can give a machine several hosts, and slow links between them.
NEEDS_EMULATOR = pytest.mark.skipif(
    not IS_EMULATED, reason="needs the hosts or slow links of an emulated driver"
)


def run(*arguments, cards=1, env=None, code=0):
    """Runs Python on some GPUs, or on the CPU with `cards=0`, and returns its output.

    `env` holds further variables. A value of None removes one.
    """
    own = _visible(0, cards) if cards else {"JAX_PLATFORMS": "cpu", "CUDA_VISIBLE_DEVICES": ""}
    with _started([sys.executable, *arguments], own | (env or {})) as process:
        return process.finish(code)


def run_job(*arguments, code=0, **options):
    """Runs a `job` to its end, and returns the output of each process."""
    with job(*arguments, **options) as processes:
        return [process.finish(code) for process in processes]


@contextlib.contextmanager
def job(*arguments, processes=2, cards=1, env=None):
    """Starts Python as a job on loopback, and yields its processes, each with `cards` GPUs.

    If there are too few GPUs, the processes share them, as those of `jaxdec launch` do.
    """
    common = {
        "JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{free_port()}",
        "JAXDEC_JOB_TOKEN": secrets.token_hex(),
        "JAXDEC_PROCESSES": str(processes),
        launchers.LAUNCHED: str(processes),
    } | (env or {})
    with contextlib.ExitStack() as stack:
        started = []
        for i in range(processes):
            own = _visible(i * cards, cards) | {"JAXDEC_PROCESS": str(i)}
            started.append(
                stack.enter_context(_started([sys.executable, *arguments], own | common))
            )
        yield started


def launch_on_one_card(*program, processes):
    """Returns a context manager that yields `jaxdec launch`, whose processes share a GPU."""
    command = [sys.executable, "-m", "jaxdec", "launch", f"--processes={processes}", *program]
    fractions = dict.fromkeys(["XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"])
    return _started(command, _visible(0, 1) | fractions | {"NCCL_DEBUG": "WARN"})


def under_mpirun(*arguments, cards):
    """Returns a context manager that yields mpirun, with two ranks of `cards` GPUs each."""
    mpirun = pathlib.Path(sys.executable).with_name("mpirun")
    options = "--allow-run-as-root", "--oversubscribe", "--with-ft", "ulfm", "--bind-to", "none"
    command = [mpirun, *options, "-n", 2, sys.executable, *arguments]
    return _started(command, _visible(0, 2 * cards) | {"OMPI_MCA_btl": "self,sm"})


def run_on_hosts(*arguments, hosts=2, cards=2, env=None, code=0):
    """Runs Python on each of some hosts, and returns their common output. See `NEEDS_EMULATOR`."""
    command = [os.environ["EMU_HOSTS"], f"{hosts}x{cards}", sys.executable, *arguments]
    with _started(command, env or {}) as process:
        return process.finish(code)


@contextlib.contextmanager
def _started(command, env):
    variables = {name: x for name, x in (os.environ | env).items() if x is not None}
    process = cluster.Process(list(map(str, command)), env=variables, start_new_session=True)
    with process, process.log:
        try:
            yield process
        except BaseException:  # The cause may be in another process than the one that failed.
            print(f"The output of {process.args}:\n{process.output()}")
            raise
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def _visible(first, count):
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = listed.split(",") if listed else list(map(str, range(jax.device_count())))
    assert count <= len(names), f"this test needs the mark gpu(cards={count})"
    own = (names[i % len(names)] for i in range(first, first + count))
    return {"CUDA_VISIBLE_DEVICES": ",".join(own)}


def describe():
    """Returns the number and kind of the GPUs, and ends the session if there is none."""
    try:
        devices = jax.devices("cuda")
    except RuntimeError as error:
        raise pytest.UsageError(f"JAX finds no NVIDIA GPU; check nvidia-smi ({error})") from None
    return f"{len(devices)} x {devices[0].device_kind}, with JAX {jax.__version__}"


def apply_patterns(cases):
    """Leaves each `gpu("id", ...)` on those cases of a function whose ids match a pattern."""
    for mark in [x for case in cases[:1] for x in case.iter_markers("gpu") if x.args]:
        for pattern in mark.args:
            if not fnmatch.filter([case.callspec.id for case in cases], pattern):
                raise ValueError(f"gpu({pattern!r}) matches no case of {cases[0].originalname}")
        for case in cases:
            if not any(fnmatch.fnmatchcase(case.callspec.id, x) for x in mark.args):
                case.own_markers.remove(mark)


def is_selected(test):
    """Returns whether a test belongs to this session's platform."""
    marks = list(test.iter_markers("gpu"))
    return bool(marks) if ON_GPUS else not any(mark.kwargs.get("only") for mark in marks)


def skip_if_unavailable(test):
    """Skips a test that needs more GPUs than there are."""
    cards = max(mark.kwargs.get("cards", 1) for mark in test.iter_markers("gpu"))
    if cards > (found := jax.device_count()):
        test.add_marker(pytest.mark.skip(reason=f"needs {cards} GPUs, but found {found}"))
