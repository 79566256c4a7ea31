"""Warns of settings that have no effect with the engine of a run."""

from collections.abc import Iterator

from jaxdec import errors
from jaxdec.training.configuration.defaults import default_config
from jaxdec.training.configuration.settings import Settings

_ON_CLOCK = "pass clock={...} to fit or compare, or use jaxdec simulate"


def warn(settings: Settings) -> None:
    """Warns of the fields that differ from their defaults, and that the run does not read."""
    config, default = settings.config, default_config()
    reader = f"engine={settings.engine!r}"
    if config.clock.enabled:
        reader = f"clock.method={config.clock.method!r}"
    for names, remedy in _unread(settings):
        if given := [f"{x}={config[x]!r}" for x in names if config[x] != default[x]]:
            errors.warn(f"{reader} ignores {', '.join(given)}; {remedy}")


def _unread(settings: Settings) -> Iterator[tuple[list[str], str]]:
    """Yields groups of fields that the run does not read, each with a remedy."""
    clock, engine = settings.config.clock, settings.traits
    if not clock.enabled:
        yield [f"clock.{name}" for name in default_config().clock], _ON_CLOCK
    if not (clock.enabled or engine.has_workers):
        yield ["asynchronous.slow_factor"], f"to simulate a straggler, {_ON_CLOCK}"
    if engine.has_workers:
        yield ["topology.lazy"], "remove it, because two workers always take their plain mean"
    else:
        has_server = clock.enabled and clock.method == "parameter_server"
        schedule = [] if has_server else ["asynchronous.schedule"]
        yield ["asynchronous.mode", *schedule], "remove it, or use engine='async'"
    if not engine.is_one_program:
        lift = ["lift"] if settings.config.lift == "mesh" else []
        yield [*lift, "vmapped"], "remove it, or use engine='spmd'"
