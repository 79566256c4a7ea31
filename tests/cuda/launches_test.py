"""Counts the transfers in steps that are compiled for NVIDIA GPUs. No GPU is needed."""

import pytest

from configs import cifar10, imagenet_decentlam
from jaxdec.config.variants import with_allreduce
from jaxdec.planning.audit import audit, targets
from jaxdec.xla import compiler
from tests.support.cuda_steps import as_in_training, overlap  # noqa: F401

pytestmark = pytest.mark.cuda


def schedule_of(config):
    found = audit(config, targets.find(f"cuda:a100:1x{config.nodes}"), phases=[0], compares=False)
    return found.phases[0].schedule


def test_decentlam_sends_a_small_model_to_each_neighbour_at_once():
    config = cifar10.get_config("resnet20")
    config.update(nodes=4, model={"count": 1})
    assert len(schedule_of(config).gossip) <= 3


def test_the_packed_state_does_not_delay_gossip(monkeypatch):
    monkeypatch.setattr(compiler, "SMALLEST", 1e4)  # It is sent in parts, like a large model.
    config = cifar10.get_config("resnet20")
    config.update(nodes=2, batch_size=64, algorithm={"name": "decentralized_adamw"})
    config.update(topology={"name": "one_peer_exponential"})
    config.model.update(count=1, dtype="bfloat16")
    assert overlap(schedule_of(config)) == 1


def test_the_packed_state_does_not_split_an_all_reduce():
    config = cifar10.get_config("resnet20")
    config.update(nodes=2, batch_size=64, algorithm={"name": "decentralized_adamw"})
    config.model.update(count=2, dtype="bfloat16")
    assert len([x for x in schedule_of(with_allreduce(config)).gossip if x.bytes > 4]) == 1


@pytest.mark.weekly("atc-bfloat16-*", "*-1-*", "awc-int8-*")
@pytest.mark.parametrize(
    ("order", "wire_dtype", "data", "least"),
    [
        ("atc", "bfloat16", 2, 0.3),
        ("atc", "int4", 2, 0.3),
        ("atc", "int4", 1, 0.3),
        ("awc", "int8", 2, 0.95),
        ("awc", "int4", 2, 0.95),
        ("awc", "int4", 1, 0.95),
    ],
)
def test_decentlam_overlaps_a_resnet(order, wire_dtype, data, least, monkeypatch):
    monkeypatch.setattr(compiler, "SMALLEST", 1e4)  # It is sent like a large model.
    config = cifar10.get_config("resnet20")
    config.update(nodes=4, batch_size=256, wire_dtype=wire_dtype, mesh={"data": data})
    config.update(topology=imagenet_decentlam.get_config("fast").topology.to_dict())
    config.update(algorithm={"order": order}, model={"count": 1, "dtype": "bfloat16"})
    found = audit(config, targets.find(f"cuda:a100:4x{data}"), phases=[0], compares=False)
    assert overlap(found.phases[0].schedule) >= least
