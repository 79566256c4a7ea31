"""A mesh spans hosts and TPU slices, and keeps the devices of a node close together."""

import dataclasses
import importlib.util
import subprocess
import sys

import pytest

from jaxdec import nodes
from tests import runs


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
from jaxdec.tools.audit import targets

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
