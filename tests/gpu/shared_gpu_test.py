"""The processes of `jaxdec launch` share one GPU, and NCCL connects them like a pod's hosts."""

import collections
import ctypes
import re
import signal
import sys

import numpy as np
import pytest

from experiments.gpu import kernels
from tests.programs import shared_gpu
from tests.references import few_bits
from tests.support import gpus

pytestmark = [pytest.mark.gpu(only=True), pytest.mark.usefixtures("default_precision")]


def launch(job, folder, processes=2):
    return gpus.launch_on_one_card(shared_gpu.__file__, job, folder, processes=processes)


def card_bytes():
    size = ctypes.c_size_t()
    assert ctypes.CDLL("libcuda.so.1").cuDeviceTotalMem_v2(ctypes.pointer(size), 0) == 0
    return size.value


@pytest.mark.oldest
def test_methods_equal_their_simulations(tmp_path):
    with launch("methods", tmp_path, shared_gpu.NODES) as job:
        simulated = {x: shared_gpu.train(x, lift="simulate")[1] for x in shared_gpu.METHODS}
        output = job.finish()
    print(output)
    trained = {x: np.array([np.load(y) for y in tmp_path.glob(f"{x} *.npy")]) for x in simulated}
    print("largest differences:", {x: abs(trained[x] - simulated[x]).max() for x in simulated})
    for method, (found, *others) in trained.items():
        np.testing.assert_array_equal(others, [found] * (shared_gpu.NODES - 1), method)
        if "wire_dtype" in shared_gpu.METHODS[method]:
            few_bits.assert_close(found, simulated[method])
        else:
            np.testing.assert_allclose(found, simulated[method], atol=1e-5, err_msg=method)
    assert output.count("3 processes share one GPU") == 1
    assert "NCCL may fail" not in output
    assert len(set(re.findall(r"NCCL_HOSTID (\S+)", output))) == shared_gpu.NODES
    limits = list(map(int, re.findall(r"memory limit (\d+)", output)))
    assert limits == pytest.approx([card_bytes() / 4] * 3, rel=0.02)


def test_a_killed_process_ends_the_job(tmp_path):
    """The survivor waits in one of NCCL's kernels, and must end by itself."""
    with gpus.job("-m", shared_gpu.__name__, "killed", tmp_path) as (survivor, killed):
        killed.finish(-signal.SIGKILL)
        output = survivor.finish(1)
        assert re.search(r"error: process 1 .* died", output)
        assert "Traceback" not in output


def share_beside_gossip(profile):
    """Returns the share of the computing kernels' time during which gossip's kernels run too."""
    sends = sorted((x.start_ns, x.end_ns) for x in profile if "SendRecv" in x.name)
    computing = [x for x in profile if not re.search("nccl|memcpy|memset", x.name, re.IGNORECASE)]
    assert sends, "the profile has no kernel of gossip"
    beside, covered = 0, 0
    for start, end in sends:
        first, covered = max(start, covered), max(end, covered)  # Sends may overlap each other.
        beside += sum(max(0, min(end, x.end_ns) - max(first, x.start_ns)) for x in computing)
    return beside / sum(x.end_ns - x.start_ns for x in computing)


def describe(profile):
    """Returns the kernels that take the most time, and the order of the last ones."""
    ms = collections.Counter()
    for each in profile:
        ms[each.name[:60]] += (each.end_ns - each.start_ns) / 1e6
    lines = [f"{len(profile)} kernels", *(f"{x:9.2f} ms  {name}" for name, x in ms.most_common(8))]
    for each in sorted(profile, key=lambda x: x.start_ns)[-80:]:
        lines.append(f"{each.start_ns / 1e6:9.3f} to {each.end_ns / 1e6:9.3f}  {each.name[:40]}")
    return "\n".join(lines)


@pytest.mark.skipif(gpus.IS_EMULATED, reason="the emulated driver has no profiler")
def test_gossip_runs_beside_the_gradient(tmp_path, capsys):
    with launch("profiles", tmp_path) as job:
        print(job.finish())
    profiles = {name: kernels.read(tmp_path / name) for name in shared_gpu.PROFILES}
    for name, profile in profiles.items():
        print(f"{name}: {describe(profile)}")
    overlapping, control = map(share_beside_gossip, profiles.values())
    line = (
        f"overlap: gossip runs beside {overlapping:.0%} of the computation, and beside "
        f"{control:.0%} if it must wait for the gradient"
    )
    with capsys.disabled():
        print(f"\n{line}", file=sys.stderr)  # The workers of pytest-xdist have no standard output.
    assert overlapping > 0.5, line
    assert control < 0.25, line
