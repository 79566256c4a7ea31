"""Converts a saved momentum that includes the learning rate, for a run that keeps it otherwise."""

from typing import Any

from ml_collections import ConfigDict

from jaxdec.algorithms import rescaling
from jaxdec.config import factories
from jaxdec.workdir import workdir

Config = dict[str, Any]
_WITH_VELOCITY = ("decentlam", "qg_dmsgd")


def last_rate(before: Config, step: int) -> float:
    """Returns the rate of a saved run's last step, or 0 if its config does not determine that."""
    return factories.named_rate(ConfigDict(before), step - 1) or 0.0


def factors(before: Config, now: Config, step: int) -> dict[str, float]:
    """Returns the factor between a "velocity" and an all-reduce's "trace", by the one to fill.

    It is empty unless a run switches between the two, and the configs determine the rates.
    """
    if not workdir.is_switch(before, now):
        return {}
    last = factories.named_rate(ConfigDict(before), step - 1)
    rate = factories.named_rate(ConfigDict(now), step)
    if rate is None:
        return {}
    if now["algorithm"]["name"] in _WITH_VELOCITY:
        return {"velocity": rate}
    if before["algorithm"]["name"] in _WITH_VELOCITY and last:
        return {"trace": 1 / max(last, rate / rescaling.LARGEST_FACTOR)}
    return {}
