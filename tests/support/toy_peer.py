"""A peer with a trivial model, which speaks the real protocol."""

import threading
import time

import numpy as np

from jaxdec.contrib.peers.protocol.messenger import LeavingError
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.rounds import PeerLoop
from tests.support import runs

PLAN = Plan(steps=100, nodes=3, node_batch_size=1, lengths=(5,), delay=2, checkpoint_every=20)


class Toy(threading.Thread):
    """A peer whose x moves towards its own target, and is averaged with its partners'."""

    def __init__(self, options, target=0.0, plan=PLAN, poisons=False, initial=(0.0, 0.0, 0.0)):
        super().__init__(daemon=True)
        self.options, self.target, self.plan = options, target, plan
        self.x, self.poisons, self.leaves = np.array(initial), poisons, False
        self.events, self.notes, self.entries, self.outcome = [], [], [], None
        self.start()

    def run(self):
        try:
            with Peer(self.options) as self.peer:
                rounds = PeerLoop(self.peer, self.plan, self, self)
                try:
                    self.outcome = rounds.run()
                except LeavingError as error:
                    rounds.leave()
                    self.outcome = error
        except Exception as error:
            self.outcome = error

    def finish(self):
        self.join(runs.HANGS)
        assert not self.is_alive(), self.notes
        return self.outcome

    def of(self, kind):
        return [fields for event, fields in self.events if event == kind]

    def train(self, node, index, step, scale):
        self.x += 0.01 * (self.target - self.x)
        time.sleep(0.002)

    def outer_rates(self, plan):
        return 1.0, 0.0

    def late_update(self, round_, fragment):
        return [0 * self.x]

    def start_exchange(self, round_, fragment, momentum):
        return [self.x * np.nan if self.poisons else self.x]

    def update_size(self, fragment):
        return 1.0

    def distance(self, fragment, own, theirs):
        return float(np.linalg.norm(theirs[0] - own[0]))

    def mix(self, fragment, own, theirs, weight):
        self.x += weight * (theirs[0] - own[0])

    def load_state(self, arrays):
        self.x = np.array(arrays[0])

    def reached(self, step):
        return False

    def should_leave(self):
        return self.leaves

    def journal(self, event, **fields):
        self.events.append((event, fields))

    def warm_up(self): ...
    def settle(self, fragment): ...
    def settle_all(self): ...
    def metrics(self):
        return {"loss": float(self.x[0])}

    def state_parts(self):
        return ["outer"]

    def state(self, parts=None):
        return [self.x]

    model = state

    def statistics(self):
        return []

    def note(self, text):
        self.notes.append(text)

    warn = note

    def log(self, entry):
        self.entries.append(entry)
