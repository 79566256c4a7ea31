"""Counts the transfers in steps that are compiled for NVIDIA GPUs. No GPU is needed."""

import pytest

from configs import cifar10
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
