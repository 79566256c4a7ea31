"""Rescales Adam's saved moments for another algorithm, so that its steps keep their size."""

from typing import Any

from jaxdec.algorithms import table
from jaxdec.config import factories
from jaxdec.workdir import workdir

Config = dict[str, Any]


def factors(before: Config, now: Config, step: int) -> dict[str, float]:
    """Returns the factors on the fields "mu" and "nu", for a run that starts from another's `step`.

    A moment has the bias of its decay rate and of its number of updates. Under `scale_to_nodes`,
    the second one also follows the noise of a gradient, and so its number of examples.
    """
    has_rule = any(config["algorithm"]["scale_to_nodes"] for config in (before, now))
    if not (has_rule or workdir.is_switch(before, now)):
        return {}
    found = {}
    for field, decay in ("mu", "b1"), ("nu", "b2"):
        old, new = _bias(before, decay, step), _bias(now, decay, step)
        found[field] = new / old if old and new is not None else 1.0
    if has_rule:
        found["nu"] *= _examples(before) / _examples(now)
    return {field: factor for field, factor in found.items() if factor != 1}


def _bias(config: Config, beta_field: str, step: int) -> float | None:
    """Returns 1 − βᵗ after `step` steps, or None if the optimizer is the user's own."""
    algorithm = config["algorithm"]
    if algorithm["name"] not in table.BUILTIN:
        return None
    beta = algorithm[beta_field]
    if beta is None:  # All built-in variants of Adam have the same defaults.
        beta = table.default_of("decentralized_adamw", beta_field)
    # Accumulated Adam updates its moments once per window of steps.
    window = algorithm["window"] or table.default_of(algorithm["name"], "window") or 1
    return 1 - beta ** (step // window)


def _examples(config: Config) -> float:
    """Returns the size of the batch whose noise the stored second moment describes."""
    algorithm = config["algorithm"]
    is_global = algorithm["name"] in factories.ALL_REDUCING or algorithm["scale_to_nodes"]
    return config["batch_size"] / (1 if is_global else config["nodes"])
