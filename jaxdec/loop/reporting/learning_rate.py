"""Computes the learning rate for a run's log.

The optax schedule would run on a device, and so wait for the steps that are queued there.
"""

import math

from ml_collections import ConfigDict

from jaxdec.algorithms import scaling
from jaxdec.config.settings import Settings


def rate_at_step(settings: Settings, step: int) -> float | None:
    """Returns the rate of the `step`-th update, or None if it is unknown or differs by node."""
    config, scaled, count = settings.config, settings.scaled, step - 1
    on_clock = config.clock.method in ("parameter_server", "wait_free")
    has_own_pace = on_clock or settings.traits.has_workers
    if settings.algorithm.is_custom or (has_own_pace and config.asynchronous.schedule == "local"):
        return None
    rate = config.algorithm.learning_rate * share_of_peak(config, count)
    if scaled is None:
        return rate
    if has_own_pace or settings.participation < 1:  # The factor follows a node's own updates.
        return None
    return rate * (1 + (scaled.factor - 1) * min(count / scaling.RAMP_STEPS, 1))


def share_of_peak(config: ConfigDict, count: int) -> float:
    """Equals `Settings.unit_schedule(count)`."""
    schedule = config.schedule
    if count < (warmup := schedule.warmup_steps):
        return count / warmup
    done = min((count - warmup) / (config.steps - warmup), 1)
    return {
        "constant": 1.0,
        "cosine": 1 - (1 - schedule.end) * math.sin(done * math.pi / 2) ** 2,
        "linear": 1 - (1 - schedule.end) * done,
        "inverse_sqrt": math.sqrt(warmup / max(count, 1)),
        "steps": 0.1 ** sum(count >= boundary for boundary in schedule.boundaries),
    }[schedule.name]
