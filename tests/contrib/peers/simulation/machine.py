"""A simulated machine: the real loop and side process, with a model that knows its own age."""

import asyncio
import collections
import contextlib
import dataclasses
import hashlib
import pathlib
import random
import types
from concurrent.futures import Future
from unittest import mock

import numpy as np

from jaxdec.contrib.peers.protocol import events, pacing, sidecar, survey
from jaxdec.contrib.peers.protocol.dense import DenseCodec
from jaxdec.contrib.peers.protocol.learner import PARTS, Encoded
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messenger import LeavingError
from jaxdec.contrib.peers.protocol.options import Options
from jaxdec.contrib.peers.protocol.peer import EXIT_SECONDS, Peer
from jaxdec.contrib.peers.protocol.records import Speed
from jaxdec.contrib.peers.protocol.rounds import PeerLoop
from jaxdec.contrib.peers.protocol.tasks import now
from jaxdec.errors import ConfigError, HostsError
from tests.contrib.peers.simulation.audit import Audit
from tests.contrib.peers.simulation.clock import Thread
from tests.contrib.peers.simulation.memory_hub import Link

WIDTH = 2500  # Values per fragment. A message then has two pieces.
IDENTITY = types.SimpleNamespace(certificate="A" * 396)  # As long as most real ones.


class Killed(BaseException):
    pass


class SimulatedPeer(Peer):
    def __init__(self, options, machine):
        super().__init__(options)
        self._machine, self.random = machine, random.Random(machine.world.random.random())

    def now(self):
        return now()

    def wake(self):
        self._machine.thread.wake()

    def _start(self):
        self._queue = asyncio.Queue()
        self._task = asyncio.create_task(self._serve())

    async def _serve(self):
        # The length of a real certificate is random, and would change how long a lease travels.
        with mock.patch(
            "jaxdec.contrib.peers.protocol.certificates.KeyAndCertificate", return_value=IDENTITY
        ):
            member = Member(self.options, self._machine.link, self._folder, self._emit, self.random)
        try:
            await sidecar.serve(member, self._queue.get, self._emit, None)
        except Exception as error:
            self._emit(events.Failed(error))

    def _emit(self, event):
        self._receive(event)
        if self.record and self.record.result:
            self.ended_generation = self.record.generation
        if not isinstance(event, events.RoundTrip):
            self._machine.thread.wake()

    def _stop(self):
        self._send(None)
        self._machine.is_ending = True
        deadline = now() + EXIT_SECONDS
        while not self._task.done():
            assert now() < deadline, "the side process does not end"
            self._machine.thread.sleep(0.1)

    def _send(self, call):
        if call is not None and call.kwargs.get("phase") == "joining":
            self._machine.begin_join()
        self._queue.put_nowait(call)

    def _sleep(self):
        self._machine.thread.sleep(0.25, is_light=True)
        self._machine.stall()


class Model:
    """Moves towards a target. Its age is the run's step up to which it was trained without a gap.

    The rows of `x` are the parameters, the anchor and the error buffer, each with all fragments.
    """

    def __init__(self, machine):
        self.machine, self.plan, self.width = machine, machine.world.plan, machine.world.width
        self.x, self.ages = (
            np.zeros((3, self.plan.fragments, self.width)),
            np.zeros(self.plan.fragments),
        )
        self._prepared = {}
        self._lags = {}  # Of the fragments that were replaced since the last step, when requested.
        self._pending, self._step, self._busy_until = {}, 0, 0.0
        self.x[:2] = machine.initial
        self.momentum = np.zeros((self.plan.fragments, self.width * bool(machine.world.outer[1])))
        self.ballast = np.arange(
            machine.world.ballast * self.width * self.plan.fragments, dtype=float
        )
        self.codec, self.anchor_ages = DenseCodec(machine.world.wire), np.zeros(self.plan.fragments)

    @property
    def age(self):
        return self.ages.min()

    def warm_up(self):
        self.machine.work(self.machine.step_seconds)
        self.machine.disturb()

    def train(self, node, index, step, scale):
        self.machine.trains(node, index)
        self._lags = {}
        self.x[0] += scale * self.machine.gain * (self.machine.target - self.x[0])
        self._step, is_current = step, step <= self.ages + self.machine.world.gap
        self.ages = np.where(is_current, np.maximum(self.ages, step), self.ages)
        self.machine.work(self.machine.step_seconds)

    def metrics(self):
        return {"loss": float(self.x[0, 0, 0])}

    def update_size(self, fragment):
        x, z, unsent = self.x[:, fragment]
        return float(np.linalg.norm(unsent + z - x))

    def late_update(self, round_, fragment):
        return [self.x[0, fragment] - self.x[1, fragment], self.ages[fragment], np.int64(0)]

    def start_exchange(self, round_, fragment, momentum=None):
        x, z, unsent = self.x[:, fragment]
        if not (self.plan.is_sparse or self.plan.is_exact):
            z[:], self._pending[fragment] = x, 0
            return [z, self.ages[fragment], np.int64(self.machine.rounds._round.opened_at)]
        self._pending[fragment] = z - x
        update, unsent[:] = unsent + z - x, 0
        if self.plan.is_exact:  # The age travels as the difference from that of the anchor.
            wanted = np.r_[update, self.ages[fragment] - self.anchor_ages[fragment]]
            message = self.codec.encode(wanted)
            unsent[:] = update - self.codec.decode(message)[: self.width]
            return message
        return [np.r_[update, self.ages[fragment]].view(np.uint8)]

    def _beside(self, work):
        """Completes a future as a thread would that takes the machine's `host_seconds` for it."""
        future, peer = Future(), self.machine.peer

        def end():
            if self.machine.peer is peer and not self.machine.is_ending:
                future.set_result(work())

        if self.machine.host_seconds:
            self._busy_until = max(self._busy_until, now()) + self.machine.host_seconds
            asyncio.get_running_loop().call_at(self._busy_until, end)
        else:
            end()
        return future

    def send(self, round_, fragments, path):
        found = [Encoded(self.update_size(x), self.anchor_digest(x)) for x in fragments]
        content = b"".join(self.start_exchange(round_, x).tobytes() for x in fragments)

        def write():
            with contextlib.suppress(FileNotFoundError):  # The peer has joined again meanwhile.
                pathlib.Path(path).write_bytes(content)
            return found

        return self._beside(write)

    def settle(self, fragment, is_counted=True):
        self.x[0, fragment] += self._pending.pop(fragment)
        self.x[2, fragment] *= is_counted

    def distance(self, fragment, own, theirs):
        return float(np.linalg.norm(theirs[0] - own[0]))

    def mix(self, fragment, own, theirs, weight):
        self.machine.require(theirs[1], own[2], "mixed in a model")
        self.x[:2, fragment] += weight * (theirs[0] - own[0])
        if weight == 1:  # The time that the transfers of all fragments take is not held against it.
            self._lags[fragment] = own[2] - theirs[1]
            for each, lag in self._lags.items():
                self.ages[each] = max(self.machine.rounds._round.opened_at - lag, self._step)

    def update_bytes(self, fragment):
        return (
            self.codec.encode(np.zeros(self.width + 1)).size
            if self.plan.is_exact
            else 8 * (self.width + 1)
        )

    def take_back(self, fragment, path):
        self.settle(fragment)
        self.add_unsent(fragment, [(0, self.codec.decode(pathlib.Path(path).read_bytes()))])

    def add_unsent(self, fragment, parts):
        for start, values in parts:
            unsent = self.x[2, fragment, start : start + values.size]
            unsent += values[: unsent.size]

    def preparer(self, fragment):
        anchor = self.anchor_digest(fragment)

        def prepare(step, settles):
            self._prepared[id(step)] = step, anchor, settles and fragment in self._pending
            return self._beside(lambda: None)

        return prepare

    def apply_mean(self, fragment, outer_step):
        _, anchor, settles = self._prepared.pop(id(outer_step), (None, None, False))
        assert anchor in (None, self.anchor_digest(fragment)), "it was prepared for another anchor"
        assert not (settles and fragment in self._pending), "its update was to be settled first"
        mean, start, momentum, is_last = outer_step
        mean = mean.values(start, start + self.width + 1)
        step = mean[: self.width]
        if momentum and not is_last:
            self.momentum[fragment] = momentum * self.momentum[fragment] + step
            step = self.machine.world.outer[0] * (step + momentum * self.momentum[fragment])
        self.x[:2, fragment] -= step
        if is_last:
            self.x[0, fragment] = self.x[1, fragment]
        self.anchor_ages[fragment] += mean[self.width]
        self.ages[fragment] = max(self.ages[fragment], self.anchor_ages[fragment])

    def outer_rates(self, plan):
        return self.machine.world.outer

    def check_update(self, fragment, update): ...

    def apply_updates(self, fragment, counted, weights):
        if counted:
            updates = np.array([each.view(float) for each in counted])
            self.x[:2, fragment] -= np.average(updates[:, :-1], 0, weights)
            self.ages[fragment] = max(self.ages[fragment], *updates[:, -1])

    def anchor_digest(self, fragment):
        return hashlib.sha256(self.x[1, fragment]).hexdigest()[:16]

    def _settled(self):
        x = self.x[0].copy()
        for fragment, correction in self._pending.items():
            x[fragment] += correction
        return x

    def settle_all(self):
        self.x[0], self._pending = self._settled(), {}

    def state_parts(self):
        equal = "outer" if self.plan.kind == "gossip" else "common"
        return ["inner", equal, equal, equal, equal, "outer", "inner", "inner"]

    def state(self, parts=PARTS):
        """The ballast depends on the anchor, which shows if shares of several rounds are mixed."""
        _, z, unsent = self.x.copy()
        common, inner = np.split(self.ballast + z.sum(), [self.ballast.size * 5 // 6])
        outer = z, self.anchor_ages.copy(), self.momentum.copy(), common, self.ages.copy()
        arrays = self._settled(), *outer, unsent, inner
        return [x for x, part in zip(arrays, self.state_parts(), strict=True) if part in parts]

    def load_state(self, arrays):
        x, *outer, unsent, inner = arrays
        self.load_outer_state(outer)
        assert np.array_equal(inner, self.ballast[outer[3].size :] + outer[0].sum())
        self.x[0], self.x[2] = x, unsent

    def load_outer_state(self, arrays):
        z, self.anchor_ages, self.momentum, common, ages = map(np.array, arrays)
        assert np.array_equal(common, self.ballast[: common.size] + z.sum())
        self.machine.require(ages.min(), self.age, "replaced its state by one")
        self.x, self.ages, self._pending = np.array([z, z, 0 * z]), ages, {}

    def model(self):
        return [self._settled(), self.ages]

    def statistics(self):
        return [self.ages]


class Machine:
    """Runs a peer as `jaxdec.contrib.peers.engine.trainer` does, and is its observer.

    Attributes:
      outcome: Of its latest process: the final model, an error, or None while it runs.
      saved: The step and the state of the checkpoint in its workdir.
      host_seconds: The time for encoding a dense update, or for preparing its outer step.
      calm_since: The time from which it has been running and online, and at full speed.
    """

    def __init__(
        self,
        world,
        name,
        step_seconds=1.0,
        target=1.0,
        has_workdir=True,
        examples=0,
        initial=0.0,
        gain=0.05,
        host_seconds=0.0,
        **link,
    ):
        self.examples, self.gain, self.host_seconds = examples, gain, host_seconds
        self.world, self.name, self.step_seconds, self.target = world, name, step_seconds, target
        self.initial = initial
        self.link, self.has_workdir = Link(world.hub, **link), has_workdir
        self.options = Options(name=name, place=name if has_workdir else None)
        self.saved = self.outcome = self.model = self._goal = self.speeds = self.pace = None
        self.is_running = self.is_ending = self.leaves = self.is_restored = False
        self.hangs = self.calm_since = 0
        self.is_slowed = False
        self.notes, self.events = [], []
        self._awaited = collections.deque(maxlen=8)

    def start(self, **options):
        if not self.is_running:
            self.options = dataclasses.replace(self.options, **options)
            self.is_running, self.is_ending, self.leaves, self.outcome = True, False, False, None
            self.model, self._goal, self.calm_since = Model(self), None, float("inf")
            self.thread = Thread(self._main)
        return self

    def _main(self):
        try:
            with SimulatedPeer(self.options, self) as self.peer:
                self._take_part()
        except (Killed, LeavingError, ConfigError, HostsError) as error:
            self.outcome = error
        except Exception as error:
            self.outcome = error
            self.world.errors.append(error)
        self.is_running = False
        self.world.log(self.name, "has ended:", repr(self.outcome)[:80])

    def _measure(self):
        """Agrees on the exchanges, as with local_steps="auto". The run starts with its plan's."""
        own, plan, proposed = Speed(self.step_seconds, 0.0), self.world.plan, None
        size = plan.fragments * self.model.update_bytes(0)
        if speeds := survey.speeds(self.peer, own, size, self.note):
            shares = [1 / (count + 1) for count in range(plan.fragments)]
            work = pacing.Workload(self.world.kind, plan.nodes, plan.steps, size, shares)
            self.speeds, proposed = speeds, {"seen": True}
            self.pace = pacing.choose(work, pacing.typical(speeds), fragments=plan.fragments)
        elif plan.tuning:
            survey.announce(self.peer, plan.tuning)
        self.peer.result(self.peer.call(Member.shared_settings, proposed))

    def _take_part(self):
        if self.world.measures:
            self._measure()
        step, state = self.saved or (0, self.model.state())
        self.model.load_state(state)
        if self.has_workdir:
            known = {"run_id": self.peer.run_id, "former_node": self.peer.node}
            self.options = dataclasses.replace(self.options, **known)
        self.rounds = PeerLoop(
            self.peer, self.world.plan, self.model, self, step, self.is_restored, self.examples
        )
        self.audit = Audit(self.peer.id)
        try:
            self.outcome = self.rounds.run()
        except LeavingError:
            if self.rounds.has_joined:
                self.save(self.rounds.step)
            self.rounds.leave()
            raise
        self.shares = self.rounds.shares()
        self.world.finished(self)

    def kill(self):
        if self.is_running and not self.is_ending:
            self.is_ending = True
            self.thread.interrupt(Killed())

    def work(self, seconds):
        self.thread.sleep(seconds)
        self.stall()

    def stall(self):
        while self.hangs:
            self.thread.sleep(1)

    def disturb(self, seconds=0.0):
        """Notes that others cannot rely on this machine for that long, and a little longer."""
        if self.is_running and (self.calm_since < float("inf") or not seconds):
            earlier = self.calm_since if self.calm_since < float("inf") else 0
            self.calm_since = max(earlier, now() + seconds + 10)

    def is_calm(self, since):
        is_well = self.is_running and not (self.is_ending or self.leaves or self.hangs)
        return is_well and not self.link.cuts and self.calm_since <= since

    def require(self, age, least, what):
        if age < least - self.world.gap:
            self.world.errors.append(
                AssertionError(f"{self.name} {what} of step {age:.0f}, where {least:.0f} was due")
            )

    def require_current(self, step, what):
        """Excuses others' late updates, which their peers may apply a few steps before this one."""
        self._awaited.append(self.world.steps_on_their_way(self))
        self.require(self.model.age, step - max(self._awaited), what)

    def begin_join(self):
        if self._goal is None:
            ages = {x: x.model.age for x in self.world.machines if x.is_calm(now())}
            self._goal = now(), ages, self.world.newest_checkpoint()

    def trains(self, node, index):
        batch = self.rounds.generation, node, index
        trainer = self.world.batches.get(batch)
        self.audit.repeats += trainer is self.audit
        owed = self.rounds.account.dropped
        if trainer not in (None, self.audit) or self.audit.repeats > owed:
            self.world.errors.append(AssertionError(f"{self.name} trained on {batch} again"))
        self.world.batches[batch] = self.audit

    def save(self, step):
        self.require_current(step, "saved a model")
        if self.has_workdir and step > (self.saved or [0])[0]:
            self.saved = step, self.model.state()

    def should_leave(self):
        return self.leaves

    def note(self, text):
        self.notes.append(text)
        self.world.log(self.name, text)

    def warn(self, text):
        self.note(f"warning: {text}")

    def journal(self, event, **fields):
        self.events.append((event, fields))
        self.world.log(self.name, event, fields)
        self.audit.note(event, fields, self.rounds.generation, self.world)
        if event == "applied":
            anchor = self.model.anchor_digest(fields["fragment"])
            key = self.rounds.generation, fields["round"], fields["fragment"]
            if self.world.anchors.setdefault(key, anchor) != anchor:
                self.world.errors.append(AssertionError(f"{self.name} has another anchor"))
        if event in ("joined", "revived", "matched"):
            (began, ages, stored), self._goal = self._goal, None
            reachable = [age for x, age in ages.items() if x.is_calm(began)]
            stored = min(stored, self.world.newest_checkpoint())
            latest = self.world.record.round if self.world.record else 0
            if event != "matched" or latest <= 1:  # Otherwise it has yet to apply the rounds.
                self.require(self.model.age, max([stored, *reachable]), f"{event} with a state")

    def log(self, entry): ...

    def reached(self, step):
        self.require_current(step, "evaluated a model")
        if step // 20 > (self.saved or [0])[0] // 20:
            self.save(step)
        return False
