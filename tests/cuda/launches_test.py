"""Counts the transfers in steps that are compiled for NVIDIA GPUs. No GPU is needed."""

import pytest

from configs import cifar10
from jaxdec.config.variants import with_allreduce
from jaxdec.planning.audit import audit, targets
from tests.support.cuda_steps import as_in_training  # noqa: F401

pytestmark = pytest.mark.cuda


def gossip_of(config):
    found = audit(config, targets.find(f"cuda:a100:1x{config.nodes}"), phases=[0], compares=False)
    return found.phases[0].schedule.gossip


def test_decentlam_sends_a_small_model_to_each_neighbour_at_once():
    config = cifar10.get_config("resnet20")
    config.update(nodes=4, model={"count": 1})
    assert len(gossip_of(config)) <= 3


def test_the_packed_state_does_not_split_an_all_reduce():
    config = cifar10.get_config("resnet20")
    config.update(nodes=2, batch_size=64, algorithm={"name": "decentralized_adamw"})
    config.model.update(count=2, dtype="bfloat16")
    assert len([each for each in gossip_of(with_allreduce(config)) if each.bytes > 4]) == 1
