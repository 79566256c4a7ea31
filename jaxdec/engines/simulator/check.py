"""Validates `config.clock`, which only the simulator uses."""

from ml_collections import ConfigDict

from jaxdec import algorithms
from jaxdec.config import factories
from jaxdec.config.factories import GOSSIPED_ONCE, as_config_error, make_topology
from jaxdec.config.settings import AlgorithmSettings
from jaxdec.config.validate import check_choice
from jaxdec.engines.simulator import clock
from jaxdec.engines.simulator.mailboxes import refuse
from jaxdec.errors import ConfigError, print_warning, setting
from jaxdec.gossip.gossip import FEW_BITS
from jaxdec.runtime_model.network import LEAST_USUAL_RATE
from jaxdec.topology import pairs as graph


def resolve_config(config: ConfigDict) -> ConfigDict:
    """Returns a copy of `config` that is ready to simulate.

    The scenario named by `config.clock.preset`, such as a slow worker, is applied, and
    `config.engine` is set to match `config.clock.method`.

    Raises:
      ConfigError: the preset is unknown, or `config.clock` is invalid.
    """
    config = config.copy_and_resolve_references()
    config.clock.method, preset = factories.clock_method(config), config.clock.preset
    if preset is not None:
        check_choice("clock.preset", preset, clock.PRESETS)
        config.update_from_flattened_dict(clock.PRESETS[preset])
    if config.topology.redraw == "step":
        raise ConfigError(
            f"the virtual clock does not support {setting('topology.redraw')}='step'; use 'run', "
            "with a long topology.period"
        )
    config.engine = "async" if config.clock.method == "ad_psgd" else "spmd"
    config.lift, config.wire_compression = "simulate", False
    check_clock(config)
    return config


def apply_preset(config: ConfigDict) -> ConfigDict:
    """Returns a copy of a config with its preset applied.

    Raises:
      ConfigError: The run cannot train on the virtual clock.
    """
    if config.topology.name == factories.FUNCTION:
        raise ConfigError(
            "the virtual clock does not support a function as topology; pass its matrices instead"
        )
    if not (factor := config.asynchronous.slow_factor) >= 1:
        raise ConfigError(f"{setting('asynchronous.slow_factor')}={factor} must be 1 or more")
    simulated = resolve_config(config)
    for field, needed in (
        ("engine", simulated.engine),
        ("lift", "auto" if config.lift == "auto" else "simulate"),
        ("participation", 1.0),
        ("weight_nodes", "equal"),
        ("scored_nodes", None),
        ("clock.timing_only", False),
    ):
        if config[field] != needed:
            raise ConfigError(
                f"{setting(field)}={config[field]!r} cannot be combined with training on the "
                f"virtual clock by {setting('clock.method')}={config.clock.method!r}; set it to "
                f"{needed!r}"
            )
    return simulated


def check_clock(config: ConfigDict) -> None:
    """Validates `config.clock` and its compatibility with the rest of the config.

    Raises:
      ConfigError: a field is invalid.
    """
    fields = config.clock
    check_choice("clock.method", fields.method, clock.METHODS)
    for field in ("seconds", "bandwidth", "traffic_seconds", "bucket_bytes"):
        if not fields[field] > 0:
            raise ConfigError(f"{setting(f'clock.{field}')}={fields[field]} must be above 0")
    if (rate := fields.bandwidth) < LEAST_USUAL_RATE:  # It is no error, since a model may be tiny.
        print_warning(
            f"{setting('clock.bandwidth')}={rate:g} is in bytes per second; for {rate:g}Gbit/s, "
            f"use {rate * 1e9 / 8:g}"
        )
    for field, least in (
        ("spread", 0),
        ("pause_seconds", 0),
        ("latency", 0),
        ("workers_per_host", 1),
        ("slow_link", 1),
        ("model_bytes", 0),
    ):
        if fields[field] is not None and not fields[field] >= least:
            raise ConfigError(
                f"{setting(f'clock.{field}')}={fields[field]} must be {least} or more"
            )
    if not 0 <= fields.pause_probability <= 1:
        raise ConfigError(
            f"{setting('clock.pause_probability')}={fields.pause_probability} must be in [0, 1]"
        )
    if not 0 <= fields.traffic_share < 1:
        raise ConfigError(
            f"{setting('clock.traffic_share')}={fields.traffic_share} must be in [0, 1)"
        )
    if fields.measured is not None:
        try:
            clock.read_gradient_times(fields.measured)
        except ValueError as error:
            raise ConfigError(f"{setting('clock.measured')}: {error}") from error
    if config.local_steps is not None:
        raise ConfigError(
            f"{setting('local_steps')}={config.local_steps} is not supported by the simulator; set "
            f"{setting('local_steps')}=None, or train without the virtual clock"
        )
    if config.skip_batches is not None and fields.method in ("parameter_server", "wait_free"):
        raise ConfigError(
            f"{setting('skip_batches')}={config.skip_batches} needs synchronous steps, which "
            f"{setting('clock.method')}={fields.method!r} lacks; set it to None"
        )
    of_method = {"allreduce": ("allreduce",), "dpsgd": GOSSIPED_ONCE}
    wanted = of_method.get(fields.method, algorithms.LOCAL)
    of_optax = factories.ALLREDUCED if fields.method == "allreduce" else factories.DECENTRALIZED
    is_wait_free = fields.method == "wait_free"
    is_own = is_wait_free and AlgorithmSettings(config.algorithm.name, {}).is_method
    if not is_own and config.algorithm.name not in (*wanted, of_optax):
        raise ConfigError(
            f"{setting('algorithm.name')}={config.algorithm.name!r} is not supported by "
            f"{setting('clock.method')}={fields.method!r}; use one of {', '.join(wanted)}, or an "
            "optax transform"
        )
    has_format = fields.method in ("ad_psgd", "wait_free") and config.wire_dtype not in FEW_BITS
    for field, value in (
        ("topology.mean_every", config.topology.mean_every),
        ("algorithm.delayed", config.algorithm.get("delayed") or None),
        ("wire_dtype", None if has_format else config.wire_dtype),
        ("gossip_momentum", None if fields.method == "dpsgd" else config.gossip_momentum),
    ):
        if value is not None:
            raise ConfigError(
                f"{setting(field)}={value!r} is not supported by "
                f"{setting('clock.method')}={fields.method!r}; set it to None"
            )
    with as_config_error():
        topology = make_topology(config)
        if fields.method == "ad_psgd":
            graph.pairs(topology)
    if is_wait_free and len(topology.distinct_phases) > 1:
        refuse(f"the changing graph {topology.name}", "use a static one, such as 'ring'")
    if is_wait_free and topology.column_stochastic:
        refuse(f"the column-stochastic graph {topology.name}", "use one whose rows sum to one")
    for axis in ("local", "data", "model"):
        if is_wait_free and config.mesh[axis] != 1:
            refuse(f"{setting(f'mesh.{axis}')}={config.mesh[axis]}", "set it to 1")
