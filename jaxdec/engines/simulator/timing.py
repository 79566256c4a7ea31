"""Simulates the timing of a run on the virtual clock, without training it."""

from typing import Any

import jax
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.engines.simulator import methods
from jaxdec.engines.simulator.check import resolve_config
from jaxdec.engines.simulator.statistics import GradientStatistics
from jaxdec.loop import introduction


def simulate_timing(config: ConfigDict, folder: storage.Path | None = None) -> dict[str, Any]:
    """Simulates timing without training, and returns throughput, staleness and traffic.

    `folder` receives AD-PSGD's mean mixing matrix.

    Raises:
      ConfigError: the config cannot run.

    In the example, the workers together could compute 80 gradients per simulated second. The
    parameter server's network link limits them to 10.

    >>> from configs import default
    >>> config = default.get_config()
    >>> config.clock.method, config.algorithm.name = "parameter_server", "dsgd"
    >>> config.clock.model_bytes = 1.25e8
    >>> rate = simulate_timing(config)["gradients_per_virtual_second"]
    >>> round(rate, 1)  # not 80: the server is congested
    10.0
    """
    config = resolve_config(config)
    method, throughput = methods.make(config, None), GradientStatistics(config.nodes)
    for _ in throughput.steps(method.events):
        pass
    if folder is not None:
        method.save_mixing(folder)
    found = method.summary()
    found = throughput.summary(found.get("exchanges")) | found
    return {
        "method": config.clock.method,
        "algorithm": config.algorithm.name,
        "topology": introduction.topology(config),
        "nodes": config.nodes,
        "steps": config.steps,
        "seed": config.seed,
        **found,
        "bytes_per_gradient": found["bytes_sent"] / throughput.gradients,
        "jax": jax.__version__,
    }
