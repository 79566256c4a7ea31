"""Predicts the exchanges of peers with `peers.pacing`, as `local_steps="auto"` chooses them."""

import copy
import dataclasses
import math

import jax
from ml_collections import ConfigDict

from jaxdec._typing import PyTree
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.contrib.peers.engine import fragments
from jaxdec.contrib.peers.protocol import pacing
from jaxdec.contrib.peers.protocol.plan import ROUND_TRIPS, Kind
from jaxdec.contrib.peers.protocol.records import Speed
from jaxdec.planning.runtime.profile import Profile
from jaxdec.runtime_model.network import Link


@dataclasses.dataclass(frozen=True)
class Peers:
    """Equal peers that all start together.

    Attributes:
      config: Their config, in which "auto" is not yet replaced.
      params: The shapes of their trained parameters.
      kind: How they average.
    """

    config: ConfigDict
    params: PyTree
    kind: Kind

    def work(self, profile: Profile, nodes: int, wire: float) -> pacing.Workload:
        """Returns what they exchange if a message has `wire` times the model's bytes."""
        config = copy.deepcopy(self.config)
        config.nodes = nodes  # A recipe's steps may follow it.
        shares = fragments.shares(self.params, self.kind == "exact", config.outer.fragments)
        return pacing.Workload(
            self.kind, nodes, config.steps, int(wire * profile.model.bytes), shares
        )

    def speed(self, profile: Profile, link: Link) -> Speed:
        """Returns what they would measure, given their link to the hub."""
        parameters = sum(x.size for x in jax.tree.leaves(self.params))
        blocked, background = pacing.host_seconds(self.kind, parameters)
        return Speed(
            step_seconds=profile.compute.mean + profile.update,
            exchange_seconds=blocked,
            uplink=link.permute * link.bandwidth,
            downlink=link.permute * (profile.downlink or link.bandwidth),
            round_trip=2 * link.latency,
            background_seconds=background,
        )

    def pace(self, profile: Profile, work: pacing.Workload) -> pacing.ExchangePace:
        """Returns what "auto" would choose."""
        outer = self.config.outer
        limit = 1e9 * (outer.hub_gb_per_hour or math.inf)
        speed = self.speed(profile, profile.between)
        return pacing.choose(work, speed, limit, outer.delay, outer.fragments)


def step_seconds(work: pacing.Workload, speed: Speed, sync: SyncSchedule) -> float:
    """Returns the mean time of a step, including the waits for exchanges and for the hub."""
    step = speed.step_seconds
    busy, lasts = pacing.exchange_seconds(work, speed, sync.fragments)
    # A wait for one fragment also gives time to the others that are on their way.
    waits = min(sync.fragments, sync.every / sync.delay) if sync.delay else sync.fragments
    waiting = waits * max(lasts - sync.delay * step, 0)
    cycle = max(sync.every * step + speed.exchange_seconds + waiting, busy)
    # Peers ask early for the next round, which hides up to half of a round.
    opening = ROUND_TRIPS * speed.round_trip * sync.fragments / sync.every
    return cycle / sync.every + max(opening - step / 2, 0)
