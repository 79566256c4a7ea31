"""Follows one process's steps by its journal and the hub's tallies, apart from its own account."""

import collections


class Audit:
    """Checks that every step of a peer has either counted, or is reported as dropped.

    Attributes:
      repeats: The steps on batches that the peer has had before.
    """

    def __init__(self, peer):
        self._peer, self.steps, self.repeats = peer, 0, 0
        self._unsent = collections.Counter()  # By fragment.
        self._updates = {}  # The steps in each update, by its generation, round and fragment.
        self._latest = {}  # The key of each fragment's latest update.
        self._late = set()  # The keys of the gossiping peer's late updates.
        self._round = self._replaced = self._generation = 0
        self._before_ends = 0  # The unsent steps at the ends of runs that the hub has lost.

    def note(self, event, fields, generation, world):
        fragment = fields.get("fragment")
        if event == "step":
            self.steps += 1
            self._generation = generation
            self._unsent.update(range(world.plan.fragments))
        elif event == "encoded":
            self._latest[fragment] = generation, fields["round"], fragment
            self._updates[self._latest[fragment]] = self._unsent.pop(fragment, 0)
        elif event == "outer_step":
            self._updates[generation, self._round, fragment] = self._unsent.pop(fragment, 0)
        elif event == "late":
            self._late.add((generation, fields["round"], fragment))
            world.late_generations[fields["round"], self._peer] = generation
        elif event == "mixed" and fields["weight"] == 1:
            if (key := (generation, fields["round"], fragment)) not in self._late:
                self._replaced += self._updates[key]
        elif event == "added":
            update = fields["round"], fields["partner"]
            world.note_counted(world.late_generations[update], *update)
        elif event == "round":
            self._round = fields["round"]
        elif event == "returned":
            self._unsent[fragment] += self._updates.pop(self._latest[fragment])
        elif event in ("joined", "revived", "matched"):
            if self._generation in world.ended:
                self._before_ends += self._unsent.total()
            self._unsent.clear()

    def steps_of(self, generation, fields):
        """Returns the steps in the update of an event's round and fragment."""
        return self._updates[generation, fields["round"], fields["fragment"]]

    def tallied(self, world):
        """Returns the steps that the hub's tallies have counted, or that a partner has added."""
        counted = (x for key, x in self._updates.items() if (*key[:2], self._peer) in world.tallied)
        return sum(counted) / world.plan.fragments

    def check(self, account, world):
        """Checks the account of a peer that has reached the run's end."""
        most = self.steps - self._replaced / world.plan.fragments  # Gossip has no tallies.
        if world.kind != "gossip":  # The final model of sparse updates has the unsent steps.
            unsent = (self._unsent.total() + self._before_ends) / world.plan.fragments
            most = self.tallied(world) + unsent * (world.kind == "sparse")
        if (
            account.counted > most + 1e-6
            or abs(account.counted + account.dropped - self.steps) > 1e-6
        ):
            world.errors.append(
                AssertionError(
                    f"of {self.steps} steps of {self._peer}, at most {most} have counted, but it "
                    f"reports {account.counted} as counted and {account.dropped} as dropped"
                )
            )
