"""The parsers of everything that another machine writes, and the parts that need no server."""

import asyncio
import contextlib
import dataclasses
import functools
import json
import os
import tempfile
import types
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxdec.contrib.peers.protocol import (
    final_model,
    invitation,
    messages,
    messenger,
    options,
    outliers,
    records,
    transfers,
)
from jaxdec.contrib.peers.protocol.gossip_averaging import GossipAveraging, partner_of
from jaxdec.contrib.peers.protocol.messages import Header
from jaxdec.contrib.peers.protocol.offers import Offers
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import (
    HistoryEntry,
    MessageError,
    PeerLease,
    RunState,
    Stored,
)
from jaxdec.contrib.peers.protocol.work import Account
from jaxdec.errors import CheckpointError, ConfigError
from tests.support import runs

fuzzed = settings(max_examples=150, deadline=None, derandomize=True, database=None)
PEER = "ada.0123abcd"
ENTRY = HistoryEntry(3, 1.5, (0,), ({"loss": 2.0},))
DOCUMENTS = [
    PeerLease(PEER, "a", "b", metrics={"loss": 1.0}),
    RunState(9, 3, 1, -2, 4, PEER, (PEER,), entry=ENTRY, checkpoints=(Stored("a", 1),)),
]
ARRAYS = [np.float32(2), np.arange(6, dtype="f").reshape(2, 3), np.zeros(0, "f"), np.ones(3, bool)]
values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=4,
)


@fuzzed
@given(st.sampled_from(DOCUMENTS), st.data())
def test_a_document_is_refused_or_well_formed(document, data):
    fields = json.loads(records.encode(document))
    assert records.parse(type(document), records.encode(fields)) == document
    fields[data.draw(st.sampled_from(sorted(fields)))] = data.draw(values)
    with contextlib.suppress(MessageError):
        found = records.parse(type(document), json.dumps(fields).encode())
        assert records.parse(type(document), records.encode(found)) == found
        assert all(x.isprintable() for x in vars(found).values() if isinstance(x, str))
        assert type(found.round) is int
        assert found.round >= 0


def test_a_document_of_protocol_1_gets_the_defaults_of_later_fields():
    assert records.parse(Stored, b'{"name": "a", "step": 1}') == Stored("a", 1, 0, 0, None)
    with pytest.raises(MessageError, match="a field is missing"):
        records.parse(Stored, b'{"name": "a"}')


@fuzzed
@given(st.binary(max_size=40) | st.sampled_from([b"[" * 10**5, b"1" * 10**5, b"a.b c", b"{}"]))
def test_arbitrary_bytes_are_refused(content):
    for parse in (transfers.parse_greeting, lambda x: records.parse(RunState, x)):
        with pytest.raises(MessageError):
            parse(content)
    with contextlib.suppress(MessageError):
        assert messages.BytesRequest.parse(content).encode()[3:] == content[3:]


@fuzzed
@given(st.integers(0, 255), st.integers(0, 8), st.binary(max_size=8))
def test_a_damaged_message_is_refused_or_has_finite_arrays_of_the_right_shapes(at, cut, insert):
    with tempfile.TemporaryDirectory() as folder:
        specs = messages.write(path := os.path.join(folder, "message"), Header(5), ARRAYS)
        with open(path, "rb") as file:
            content = file.read()
        with open(path, "wb") as file:
            file.write(damaged := content[:at] + insert + content[at + cut :])
        try:
            header, arrays = messages.read(path, specs)
        except MessageError:
            assert damaged != content
            return
    assert (len(damaged), damaged[:8]) == (len(content), content[:8])
    assert [(x.shape, x.dtype) for x in arrays] == [(x.shape, x.dtype) for x in ARRAYS]
    assert all(np.isfinite(x).all() for x in arrays)
    if damaged == content:
        assert header == (5, 0)
        assert all(map(np.array_equal, arrays, ARRAYS))


@pytest.mark.parametrize(
    "given",
    [
        "nats://ada:hunter2@example.org",
        "tls://hunter2@example.org",
        "ada:hunter2@example.org",
        invitation.Invitation(("tls://a:1",), "ada", "hunter2", None).line()[:-9],
    ],
)
def test_an_invalid_invitation_is_not_quoted(given):
    done = runs.call("status", given)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "hunter2" not in done.stderr
    assert given not in done.stderr


@pytest.mark.parametrize(
    "variables",
    [
        {"JAXDEC_RUN": "a.b"},
        {"JAXDEC_NODE": "-1"},
        {"JAXDEC_LISTEN": "7000"},
        {"JAXDEC_ADDRESS": "example.org"},
    ],
)
def test_an_invalid_variable_is_named(variables):
    with pytest.raises(ConfigError, match=next(iter(variables))):
        options.from_environment(None, variables)


@pytest.mark.parametrize("count", [2, 3, 64])
def test_each_member_is_fetched_from_once(count):
    members = [str(i) for i in range(count)]
    partners = [partner_of(each, members, 7) for each in members]
    assert sorted(partners) == sorted(members)
    assert all(map(str.__ne__, partners, members))


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="this needs Linux")
def test_a_full_disk_is_an_error_that_names_tmpdir():
    with pytest.raises(CheckpointError, match="No space left on device; set TMPDIR"):
        messages.write("/dev/full", Header(0), ARRAYS)


def test_blocks_hold_each_batch_of_the_simulated_run_once():
    plan = Plan(steps=23, nodes=3, node_batch_size=1, lengths=(2, 3))
    found = [(plan.node(block), i) for block in range(99) for i in plan.batches(block)]
    assert sorted(found) == [(node, i) for node in range(3) for i in range(23)]
    for block in range(15):
        steps = [plan.step(block, i, members=3) for i in range(len(plan.batches(block)))]
        assert steps == list(plan.batches(block))
    alone = [plan.step(b, i, members=1) for b in range(15) for i in range(len(plan.batches(b)))]
    assert alone == [i // 3 for i in range(69)]
    assert dataclasses.replace(plan, delay=5).delay_rounds == 2


@pytest.mark.parametrize(("was_prompt", "is_final"), [(False, False), (True, False), (False, True)])
def test_only_a_slow_uplink_refuses_a_third_reader(was_prompt, is_final, tmp_path, monkeypatch):
    monkeypatch.setattr("jaxdec.contrib.peers.protocol.offers.now", lambda: 0.0)
    offers = Offers(print)
    for number in range(1, 5):
        (path := tmp_path / str(number)).write_bytes(b"ab")
        offers.offer((False, number), str(path))
        if number in (2, 3) or (number == 1 and was_prompt):
            offers.read(messages.BytesRequest(False, number, 0, 2 if number == 1 else 1))
    offers.is_final = is_final
    reply = asyncio.run(offers.answer(messages.BytesRequest(False, 4, 0, 1)))
    assert reply == (messages.Reply.DATA if was_prompt or is_final else messages.Reply.BUSY)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["2", "3", "4"]


class _Partners:
    """Stands in for the messenger, the learner and the observer of `GossipAveraging`."""

    def __init__(self, folder):
        self.peer, self._folder = types.SimpleNamespace(id="a", call=mock.Mock()), folder
        self.fetches, self.weights, self.partners = [], [], []

    def write(self, header, arrays):
        path = str(self._folder / str(header.round))
        return path, messages.write(path, header, [np.zeros(1)])

    def update_size(self, fragment):
        return 0.0

    def outer_rates(self, plan):
        return 1.0, 0.0

    def distance(self, fragment, own, theirs):
        return 0.0

    def fetch(self, partner, *_):
        self.partners.append(partner)
        self.fetches.append(
            mock.Mock(has_ended=False, has_arrived=False, read=lambda: (Header(0), []))
        )
        return self.fetches[-1]

    def deliver(self, index):
        self.fetches[index].has_ended = self.fetches[index].has_arrived = True

    def mix(self, fragment, own, theirs, weight):
        self.weights.append(weight)

    def __getattr__(self, name):
        return mock.Mock()


def test_only_repeatedly_late_models_are_awaited_and_late_ones_weigh_less(tmp_path):
    fake = _Partners(tmp_path)
    exchanges = GossipAveraging(
        fake, Plan(100, 4, 1, lengths=(10,), delay=5), fake, fake, outliers.Sizes(), Account(2)
    )

    def waits(round_, partner, is_in_time):
        record = records.RunState(100, 0, 1, 0, round_, "a", ("a", partner))
        exchanges.apply(record, 10 * round_)
        exchanges.start(record, 10 * round_, patience=1)
        assert not exchanges.holds_up(10 * round_ + 4)
        if is_in_time:
            fake.deliver(-1)
        exchanges.apply(record, 10 * round_ + 5)
        return exchanges.holds_up(10 * round_ + 5)

    assert [waits(2, "b", True), waits(3, "c", False), waits(4, "d", False)] == [False, False, True]
    fake.deliver(1)
    fake.deliver(2)
    waits(5, "b", True)
    assert fake.weights == [0.5, 0.25, 0.5, 0.5]


def test_one_slow_partner_does_not_keep_a_peer_from_the_others(tmp_path):
    fake = _Partners(tmp_path)
    exchanges = GossipAveraging(
        fake, Plan(100, 4, 1, lengths=(10,), delay=5), fake, fake, outliers.Sizes(), Account(2)
    )
    for round_, partner in enumerate(["slow", "slow", "b"], 2):
        record = records.RunState(100, 0, 1, 0, round_, "a", ("a", partner))
        exchanges.apply(record, 10 * round_)
        exchanges.start(record, 10 * round_, patience=1)
    assert fake.partners == ["slow", "b"]


@pytest.mark.parametrize(
    ("received", "arrival", "weights", "entered"),
    [(90, 7, [0.5], 7), (90, 99, [], 8), (40, 7, [], 6)],
    ids=["nearly there", "stalls", "slow"],
)
def test_an_outer_step_waits_briefly_for_a_model_that_is_nearly_there(
    received, arrival, weights, entered, tmp_path, monkeypatch
):
    """A model of 100 bytes begins to arrive after 2 s, and the round ends after 6."""
    clock, fake = types.SimpleNamespace(now=0), _Partners(tmp_path)
    fake.peer.now = lambda: clock.now
    monkeypatch.setattr(transfers, "now", fake.peer.now)
    download = transfers.Download((False, 2), 100, -1, patience=9)

    fetch = mock.Mock(done=lambda: clock.now >= arrival, result=lambda: None)
    fake.peer.call = lambda method, path, seconds: download.ends_within(seconds)
    fake.fetch = lambda partner, round_, specs, _: messenger.Fetch(
        fake, specs, fake.write(Header(0), [])[0], fetch
    )
    fake.result = lambda x: x if isinstance(x, bool) else None
    fake.wait = lambda: setattr(clock, "now", clock.now + 1)
    fake.peer.wait_for = functools.partial(Peer.wait_for, fake.peer)
    fake._tend_and_wait = fake.wait
    fake.pause = functools.partial(messenger.Messenger.pause, fake)
    exchanges = GossipAveraging(
        fake, Plan(100, 4, 1, lengths=(10,), delay=5), fake, fake, outliers.Sizes(), Account(2)
    )
    exchanges.start(record := RunState(100, 0, 1, 0, 2, "a", ("a", "b")), 10, patience=9)
    clock.now = 2
    download.is_ready(messages.Reply.DATA)
    clock.now, download.received = 6, received
    exchanges.prepare(dataclasses.replace(record, round=3), missed=0, taken=20)
    assert (fake.weights, clock.now) == (weights, entered)


def test_a_peer_that_has_missed_rounds_waits_for_its_partner_before_it_trains(tmp_path):
    fake, record = _Partners(tmp_path), RunState(100, 0, 1, 0, 9, "b", ("b",))
    exchanges = GossipAveraging(
        fake, Plan(100, 4, 1, lengths=(10,), delay=5), fake, fake, outliers.Sizes(), Account(2)
    )
    exchanges.prepare(record, missed=3, taken=10)
    exchanges.start(record, 10, patience=1)
    assert exchanges.holds_up(10)
    fake.deliver(0)
    exchanges.apply(record, 10)
    assert (fake.weights, exchanges.stale, exchanges.holds_up(10)) == ([1], set(), False)


def test_all_fragments_catch_up_if_each_fetch_lasts_longer_than_a_round(tmp_path):
    fake = _Partners(tmp_path)
    exchanges = GossipAveraging(
        fake, Plan(100, 4, 1, lengths=(5, 5), delay=2), fake, fake, outliers.Sizes(), Account(2)
    )
    for round_ in range(10, 16):
        earlier, record = len(fake.fetches), RunState(100, 0, 1, 0, round_, "b", ("b",))
        exchanges.prepare(record, missed=3 * (round_ == 10), taken=0)
        exchanges.start(record, 0, patience=1)
        for index in range(earlier):
            fake.deliver(index)
    assert not exchanges.stale


@pytest.mark.parametrize(
    ("is_state", "size", "lanes"), [(False, 10**6, 4), (True, 10**6, 1), (True, 10**8, 4)]
)
def test_a_small_state_takes_fewer_connections_than_a_model(is_state, size, lanes, monkeypatch):
    monkeypatch.setattr(transfers, "now", lambda: 0.0)
    assert len(transfers.Download((is_state, 1), size, -1, patience=1).missing) == lanes


def test_the_final_average_leaves_out_a_model_that_comes_much_later():
    """Each wait takes a second. Most models are there after 4, so the others have until 11."""
    arrivals = {"b": 3, "slow": 13, "c": 4, "d": 10}  # Also the values of the models.

    class Arriving(int):
        has_ended = property(lambda self: link.wait.call_count >= self)

        def read(self):
            return Header(0), [np.array([float(self)])]

    link = mock.Mock(fetch=lambda peer, *_: Arriving(arrivals[peer]), peer=mock.Mock(id="a"))
    link.peer.now = lambda: link.wait.call_count
    record = RunState(9, 9, 1, 0, 4, "a", ("a", *arrivals), is_last=True)
    (mean,), used = final_model.mean(
        link, record, [np.ones(1)], 1, 0, final_model.Statistics(0, {}, set())
    )
    assert (mean.tolist(), used) == ([4.5], ["a", "b", "c", "d"])
    assert link.complain.call_args.args[:2] == ("slow", "final model")


@pytest.mark.parametrize(("unchecked", "expected"), [(set(), 2.5), ({"c"}, 251.25)])
def test_batch_statistics_are_weighted_and_checked(unchecked, expected):
    found = {"b": 3.0, "c": 500.0}

    def fetch(peer, *_):
        return mock.Mock(read=lambda: (Header(0), [np.full(1, 4.0), np.full(1, found[peer])]))

    link = mock.Mock(fetch=fetch, peer=mock.Mock(id="a", now=lambda: 0))
    record = RunState(9, 9, 1, 0, 4, "a", ("a", *found), is_last=True)
    rule = final_model.Statistics(1, {"a": 1, "b": 3, "c": 4}, unchecked)
    mean, _ = final_model.mean(link, record, [np.ones(1), np.ones(1)], 1, 0, rule)
    np.testing.assert_allclose(mean, [[3.0], [expected]])
    assert link.leave_out.call_args_list == [mock.call("c", "batch statistics")] * (not unchecked)
