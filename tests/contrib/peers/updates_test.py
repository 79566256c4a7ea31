"""Sparse updates between peers without JAX, in threads, against a real server."""

import dataclasses
import hashlib
import threading

import numpy as np
import pytest

from jaxdec.contrib.peers.protocol import tallied_averaging
from jaxdec.contrib.peers.protocol.records import MessageError
from tests.support.cluster import until
from tests.support.toy_peer import PLAN, Toy

pytestmark = pytest.mark.slow

ENDLESS = dataclasses.replace(PLAN, steps=10**6, checkpoint_every=10**6, is_sparse=True)
SIZE = 5000  # An update then has several pieces.


class Sparse(Toy):
    """The rows of `x` are the parameters, the anchor and the error buffer. Updates are dense."""

    def __init__(self, options, target=1.0, **fields):
        self.pending, self.stops, self.drifts = 0, False, False
        super().__init__(options, target, ENDLESS, initial=np.zeros((3, SIZE)), **fields)

    def train(self, node, index, step, scale):
        self.x[0] += 0.01 * (self.target - self.x[0])

    def start_exchange(self, round_, fragment):
        x, z, unsent = self.x
        self.pending = z - x
        update, unsent[:] = unsent + self.pending, 0
        return [(update * np.nan if self.poisons else update).view(np.uint8)]

    def settle(self, fragment):
        self.x[0] += self.pending

    def apply_updates(self, fragment, counted, weights):
        if counted:
            self.x[:2] -= np.mean([each.view(float) for each in counted], axis=0)
        if self.drifts:
            self.x[1, 0], self.drifts = np.nextafter(self.x[1, 0], np.inf), False

    def update_bytes(self, fragment):
        return 8 * SIZE

    def check_update(self, fragment, update):
        if not np.isfinite(update.view(float)).all():
            raise MessageError("it has values that are not finite")

    def anchor_digest(self, fragment):
        return hashlib.sha256(self.x[1]).hexdigest()

    def metrics(self):
        return {}

    def reached(self, step):
        return self.stops


def counts(toy, peers, times=3):
    """Waits until `toy` has applied that many more rounds in which that many peers counted."""
    before = len(toy.of("applied"))
    until(lambda: sum(len(x["peers"]) == peers for x in toy.of("applied")[before:]) >= times)


def finish(*toys):
    toys[0].stops = True
    (first,), *others = (toy.finish()[1] for toy in toys)
    assert all(np.array_equal(first, model) for (model,) in others)
    return first


def subjects(hub):
    found = hub.with_documents(
        lambda documents: documents.connection.run(lambda x: x.inspect(documents.updates, ">"))
    )
    return found.subjects


def test_peers_that_join_and_leave_apply_the_same_updates_to_equal_anchors(hub):
    toys = [Sparse(hub.options(min_peers=2), target) for target in (0.0, 3.0)]
    counts(toys[0], 2)
    toys.append(Sparse(hub.options(), 6.0))
    counts(toys[2], 3)
    toys[0].leaves = True
    counts(toys[2], 2)
    finish(*toys[1:])
    toys[0].finish()
    rounds = {}
    for toy in toys:
        numbers = [x["round"] for x in toy.of("applied")]
        assert numbers == list(range(numbers[0], numbers[-1] + 1))
        assert all(rounds.setdefault(x["round"], x) == x for x in toy.of("applied"))
    assert [len(toy.of("joined")) for toy in toys] == [0, 0, 1]
    assert subjects(hub) == []


def test_a_peer_whose_anchor_is_off_by_one_bit_copies_the_state_again(hub):
    toys = [Sparse(hub.options(min_peers=3), target) for target in (0.0, 3.0, 6.0)]
    counts(toys[0], 3)
    toys[1].drifts = True
    until(lambda: any(toy.of("joined") for toy in toys))
    counts(toys[1], 3)
    finish(*toys)
    assert any("anchor differs" in note for toy in toys for note in toy.notes)
    assert len({toy.of("applied")[-2]["digest"] for toy in toys}) == 1


def test_an_update_that_is_not_finite_is_ignored_by_all_and_named(hub):
    good = Sparse(hub.options(min_peers=2))
    bad = Sparse(hub.options(min_peers=2, name="broken"), poisons=True)
    until(lambda: any("update of broken" in x and "not finite" in x for x in good.notes))
    counts(bad, 1)
    bad.leaves = True
    bad.finish()
    assert np.isfinite(finish(good)).all()
    assert not good.of("joined") + bad.of("joined")


def test_the_hub_keeps_few_rounds_and_those_that_a_slow_peer_needs(hub, monkeypatch):
    monkeypatch.setattr(tallied_averaging, "KEPT_UPDATES", 0)
    monkeypatch.setattr(tallied_averaging, "MIN_KEPT", 6)
    fast, slow = (Sparse(hub.options(min_peers=2)) for _ in range(2))
    counts(fast, 2)
    has_missed = threading.Event()

    def miss_rounds(*_):
        del slow.train
        counts(fast, 1, times=12)
        has_missed.set()

    slow.train = miss_rounds
    until(has_missed.is_set)
    counts(slow, 2)
    assert not slow.of("joined")
    until(lambda: len({subject.split(".")[3] for subject in subjects(hub)}) <= 6 + 6)
    finish(fast, slow)
