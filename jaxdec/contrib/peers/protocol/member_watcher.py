"""Tells the user about the other peers: how their data counts, and whose work is dropped."""

from collections.abc import Sequence
from concurrent.futures import Future

from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messenger import Messenger
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import PeerLease, RunState

SHOWN = 8  # The most peers that a message lists.


class MemberWatcher:
    """Watches the records of a run for news about its members. `examples` is as in `PeerLease`."""

    def __init__(self, messenger: Messenger, plan: Plan, examples: int):
        self._messenger = messenger
        self._plan = plan
        self._examples = examples
        self._known = {messenger.peer.id}
        self._sizes = {examples}
        self._leases: Future[list[PeerLease]] | None = None

    def notice(self, record: RunState) -> None:
        """Reads the record of a new round."""
        if self._leases is not None and self._leases.done():
            self._compare_data(self._leases.result())
            self._leases = None
        if self._leases is None and not self._known.issuperset(record.members):
            self._known.update(record.members)
            self._leases = self._messenger.peer.call(Member.others)
        for peer in record.dropping:
            self._messenger.warn(
                f"most work of {self._messenger.name(peer)} is dropped, because it "
                f"{_REASONS[self._plan.kind == 'gossip']}"
            )

    def _compare_data(self, others: Sequence[PeerLease]) -> None:
        sizes = [("this peer", self._examples), *((x.name, x.examples) for x in others)]
        sizes = [(name, size) for name, size in sizes if size]
        found = {size for _, size in sizes}
        if len(found) > 1 and not found <= self._sizes:
            self._sizes |= found
            self._messenger.say_once(describe_data(self._plan, sizes))


_REASONS = {  # By whether the peers gossip.
    True: "misses rounds, and its late updates do not arrive; give it a faster link, or stop it, "
    "and the run goes on",
    False: "falls behind the rounds that the hub keeps; restart the hub with a larger --budget, "
    "or give that peer a faster link, and the run goes on",
}


def describe_data(plan: Plan, sizes: Sequence[tuple[str, int]]) -> str:
    """Says how peers count whose datasets have these sizes.

    >>> plan = Plan(9, 2, 1, (3,), is_exact=True, counts_work=False, counts_examples=True)
    >>> describe_data(plan, [("ada", 300), ("bob", 100)])
    "the peers' data differ (ada: 300 examples, bob: 100 examples), and count by size: 75%, 25%"
    """
    listed = ", ".join(f"{name}: {size:,} examples" for name, size in sizes[:SHOWN])
    start = f"the peers' data differ ({listed}{', ...' * (len(sizes) > SHOWN)})"
    if plan.counts_examples:
        total = sum(size for _, size in sizes)
        shares = ", ".join(f"{size / total:.0%}" for _, size in sizes[:SHOWN])
        return f"{start}, and count by size: {shares}"
    if plan.kind == "gossip":
        return f"{start}, but all peers count equally"
    how = "each peer counts by its steps" if plan.counts_work else "all peers count equally"
    return f"{start}, but {how}; a run with outer.weights='examples' counts them by size"
