"""Compiles a step of nodes that share NVIDIA GPUs. No GPU is needed."""

import pytest

from configs import cifar10
from jaxdec.planning.audit import AHEAD_OF_TIME, build_for, targets
from jaxdec.xla.compiled.footprint import buffers, peak
from tests.support.cuda_steps import as_in_training  # noqa: F401
from tests.support.hlo import collectives

pytestmark = pytest.mark.cuda


def test_eight_gpus_divide_the_memory_of_64_cnns_and_send_two_models_each():
    config = cifar10.get_config()
    config.update(nodes=64, batch_size=2048, topology={"name": "ring"}, model={"name": "cnn"})
    runs = [build_for(config, targets.find(f"cuda:a100:1x{gpus}")) for gpus in (1, 8)]
    one, eight = (run.program.lower(0).compile(AHEAD_OF_TIME["cuda"]) for run in runs)
    assert collectives(eight.as_text()) == {"collective-permute": 2 * runs[1].program.model.bytes}
    assert peak(buffers(eight)) < peak(buffers(one)) / 6
