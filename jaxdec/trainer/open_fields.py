"""Gives the fields that a config leaves open the values that its workdir's run has chosen."""

from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import automatic, factories
from jaxdec.config.completion import with_overrides
from jaxdec.config.defaults import USUAL_GRAPH
from jaxdec.errors import ConfigError, flag, print_warning
from jaxdec.migration import momentum
from jaxdec.run.processes import JAX_PROCESSES, Processes
from jaxdec.workdir import workdir


def config_for_workdir(
    config: ConfigDict, folder: storage.Path | None, processes: Processes = JAX_PROCESSES
) -> ConfigDict:
    """Fills in what a config leaves open as a workdir's run chose it. All processes call this."""
    if folder is not None and factories.leaves_momentum_open(config.algorithm):
        config = _with_saved_momentum(config, folder, processes)
    usual = config.topology.to_dict() | {"name": USUAL_GRAPH}
    chosen = factories.with_graph(config).topology.to_dict()
    is_replaced = config.topology.name is None and chosen != usual
    if folder is None or not (automatic.is_open(config) or is_replaced):
        return config

    def read() -> dict[str, Any] | None:
        if workdir.read_if_exists(folder / "config.json") is None:
            return None
        saved = workdir.read_config(folder, f"{flag('workdir')}={folder}")
        return {name: saved[name] for name in ("local_steps", "outer", "algorithm", "topology")}

    saved = processes.on_first(read, ConfigError)
    is_same_method = saved and saved["algorithm"]["name"] == config.algorithm.name
    if is_replaced and is_same_method and saved["topology"] == usual:
        config = with_overrides(config, topology=usual)
    return automatic.as_saved(config, saved)


def _with_saved_momentum(
    config: ConfigDict, folder: storage.Path, processes: Processes
) -> ConfigDict:
    if not processes.on_first(lambda: momentum.has_former_default(folder), ConfigError):
        return config
    if processes.is_first:
        print_warning(f"{folder} {momentum.KEPT}")
    return momentum.with_former_default(config)
