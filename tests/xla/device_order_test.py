"""A mesh spans hosts and TPU slices, and keeps the devices of a node close together."""

import dataclasses
import importlib.util
import subprocess
import sys

import pytest

from jaxdec import nodes
from tests.support import runs

pytestmark = pytest.mark.oldest


@dataclasses.dataclass(frozen=True)
class Gpu:
    id: int
    process_index: int
    slice_index: int
    platform: str = "gpu"
    device_kind: str = "H100"


@pytest.mark.parametrize(
    ("host_of_device", "sizes", "expected"),
    [
        ([0, 0, 1, 1], dict(node=4), [0, 1, 2, 3]),
        ([0, 0, 1, 1], dict(node=2, model=2), [[0, 1], [2, 3]]),
        ([0, 1, 0, 1], dict(node=2, local=2), [[0, 2], [1, 3]]),  # ranks placed round robin
        ([0, 0, 0, 1, 1, 1], dict(node=2, data=2), [[0, 1], [3, 4]]),
        ([0, 1, 0, 1], dict(node=1, data=2, model=2), [[[0, 2], [1, 3]]]),
    ],
)
def test_a_node_stays_on_one_gpu_host_if_it_fits(host_of_device, sizes, expected):
    devices = [Gpu(i, i, host) for i, host in enumerate(host_of_device)]
    assert nodes.make_mesh(**sizes, devices=devices).device_ids.tolist() == expected


TWO_SLICES = """
from jax.experimental import topologies
from jaxdec import nodes
from jaxdec.planning.audit import targets

targets.find("tpu:v5e:4x4")  # keeps libtpu from looking for a metadata server
devices = topologies.get_topology_desc("v5e:4x4", "tpu", num_slices=2).devices
for model in (1, 2, 4, 16, 32):
    mesh = nodes.make_mesh(32 // model, model=model, devices=devices)
    assert len(set(mesh.devices.flat)) == 32
    rows = mesh.devices.reshape(-1, model)
    slices = max(len({d.slice_index for d in row}) for row in rows)
    hosts = max(len({(d.slice_index, d.process_index) for d in row}) for row in rows)
    print(slices, hosts)
"""


@pytest.mark.slow
@pytest.mark.skipif(not importlib.util.find_spec("libtpu"), reason="libtpu is not installed")
def test_a_node_stays_on_one_tpu_host_or_slice_if_it_fits():
    command = [sys.executable, "-c", TWO_SLICES]
    printed = subprocess.check_output(command, text=True, timeout=runs.HANGS)
    assert printed.splitlines() == ["1 1", "1 1", "1 1", "1 4", "2 8"]


EVERY_SIZE = """
import itertools
from jaxdec import nodes
from jaxdec.planning.audit import targets

SLICES = {
    "v5e": ("2x2", "2x4", "4x4", "4x8"),
    "v5p": ("2x2x1", "2x2x2", "2x4x4", "4x4x4"),
    "v6e": ("2x2", "2x4", "4x4", "8x8"),
}
for name in (f"tpu:{kind}:{shape}" for kind, shapes in SLICES.items() for shape in shapes):
    target = targets.find(name)
    chips, hosts = len(target.devices), len(set(target.hosts))
    for local, data, model in itertools.product((1, 2, 4), (1, 2, 3), (1, 2, 3, 4, 5, 8, 16)):
        for node in range(1, chips // (local * data * model) + 1):
            case = name, node, local, data, model
            mesh = nodes.make_mesh(*case[1:], devices=target.devices)
            assert len(set(mesh.devices.flat)) == node * local * data * model, case
            for block in (local * data * model, data * model, model):
                if chips // hosts // block * hosts * block >= mesh.size:
                    rows = mesh.devices.reshape(-1, block)
                    assert all(len({d.process_index for d in row}) == 1 for row in rows), case
                    break

# Twelve chips of this slice are not a cuboid, but consecutive nodes are mostly neighbours.
path = [d.coords for d in nodes.make_mesh(12, devices=targets.find("tpu:v6e:4x4").devices).devices]
hops = [sum(abs(a - b) for a, b in zip(*pair)) for pair in itertools.pairwise(path)]
assert hops == [1] * 11, hops
"""


@pytest.mark.slow
@pytest.mark.skipif(not importlib.util.find_spec("libtpu"), reason="libtpu is not installed")
def test_a_tpu_mesh_can_have_any_axis_sizes():
    subprocess.run([sys.executable, "-c", EVERY_SIZE], check=True, timeout=runs.HANGS)
