"""Schedules of faults that have broken the protocol before. Each is named for what must hold."""

from tests.contrib.peers.simulation.schedules import Fault, Schedule, Traits

REGRESSIONS = {
    "no round is closed again on a hub that has lost its store": Schedule(
        dict(kind="exact", lengths=(2, 2), delay=0),
        [
            Traits(2, 1.99, True, 0.001, 40_000),
            Traits(5, 0.78, False, 0.1, 40_000, min_peers=3),
            Traits(1, 0.66, True, 0.001, 2_000_000, min_peers=3),
        ],
        [
            Fault(23.3, "hang", 1, 6.18),
            Fault(28.97, "hang", 0, 74.36),
            Fault(40.17, "kill", 1, 141.37),
            Fault(50.7, "crash", 2, 66.69),
            Fault(58.84, "crash", 2, 56.84),
            Fault(75.19, "kill", 1, 68.06),
            Fault(95.29, "lose_store", 2, 81.97),
        ],
    ),
    "a peer that takes no steps does not shut out the others": Schedule(
        dict(kind="sparse", lengths=(2, 2), delay=0, limit=1277706),
        [
            Traits(0.7, 0.89, True, 0.001, 10_000, min_peers=2),
            Traits(1, 1.13, True, 0.1, 40_000),
        ],
        [
            Fault(29.74, "hang", 0, 14.8),
            Fault(39.56, "kill", 1, 2),
            Fault(56.94, "sleep", 1, 126.46),
        ],
    ),
    "a peer that measures its link can stop without a hub": Schedule(
        dict(kind="sparse", lengths=(4,), delay=4, measures=True),
        [
            Traits(1, 1.36, True, 0.1, 40_000),
            Traits(1, 0.99, True, 0.02, 40_000),
            Traits(0.7, 1.00, True, 0.02, 40_000, min_peers=4),
            Traits(0.7, 1.98, False, 0.1, 2_000_000, min_peers=4),
            Traits(1, 0.59, True, 0.1, 10_000),
        ],
        [
            Fault(29.83, "blip", 3, 53.92),
            Fault(35.26, "lose_store", 3, 97.75),
            Fault(57.02, "join", 4, 1.92),
            Fault(84.91, "sleep", 3, 24.49),
            Fault(87.3, "crash", 1, 10.83),
            Fault(101.55, "lose_store", 4, 2.84),
            Fault(104.23, "kill", 0, 10),
            Fault(104.23, "kill", 1, 10),
            Fault(104.23, "kill", 2, 10),
            Fault(104.23, "kill", 4, 10),
            Fault(122.06, "crash", 4, 8.65),
        ],
    ),
    "a late update is added once, although the hub has lost the lease that lists it": Schedule(
        dict(kind="gossip", seed=10004, lengths=(2, 2), delay=4),
        [
            Traits(1, 1.31, True, 0.001, 400_000, min_peers=4),
            Traits(1, 1.82, True, 0.001, 4000, min_peers=4),
            Traits(1, 1.12, True, 0.1, 4000),
            Traits(3, 0.90, False, 0.02, 400_000),
        ],
        [Fault(12.89, "leave", 2, 125.64), Fault(18.25, "fill_disk", 3, 1.37)],
    ),
    "a withdrawn update is not taken for the one that its peer sends after joining again": Schedule(
        dict(
            kind="sparse",
            seed=30774,
            lengths=(4,),
            delay=0,
            limit=794031,
            join_warmup_steps=3,
            checkpoint_seconds=25.0,
        ),
        [
            Traits(1, 1.21, True, 0.1, 10_000, min_peers=2),
            Traits(0.7, 1.82, True, 0.1, 40_000, min_peers=2),
        ],
        [
            Fault(10.81, "cut", 1, 88.94),
            Fault(22.45, "slow", 0, 33.58),
            Fault(44.46, "cut", 0, 95.16),
            Fault(70.74, "slow", 0, 59.80),
        ],
    ),
    "joiners that retry do not jam a slow uplink": Schedule(
        dict(kind="sparse", lengths=(2, 2), delay=4),
        [
            Traits(1, 1.13, True, 0.1, 10_000),
            Traits(2, 0.74, False, 0.001, 10_000),
            Traits(1, 1.55, True, 0.1, 40_000),
        ],
        [
            Fault(15.98, "sleep", 1, 7.99),
            Fault(20.73, "kill", 0, 2),
            Fault(20.73, "kill", 2, 2),
            Fault(20.88, "slow", 1, 73.17),
            Fault(46.21, "hang", 0, 60.84),
        ],
    ),
}
