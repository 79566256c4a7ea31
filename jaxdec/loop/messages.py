"""Records how a registered algorithm or graph communicates, for tools that execute no code."""

from collections.abc import Mapping
from typing import Any

from ml_collections import ConfigDict

from jaxdec import algorithms, storage, topology
from jaxdec.config import factories, used_code
from jaxdec.config.defaults import default_config
from jaxdec.errors import ConfigError
from jaxdec.run.program import Program
from jaxdec.topology import serialization
from jaxdec.workdir import workdir

FILE = "messages.json"


def save(program: Program, folder: storage.Path) -> None:
    """Writes the file, unless the config alone describes the run's messages."""
    settings = program.settings
    if names := used_code.registered_in_config(settings.config):
        found: dict[str, Any] = {"waits_for_gradient": settings.algorithm.waits_for_gradient}
        if names & {settings.topology_name, settings.config.topology.outer}:
            found["graph"] = serialization.to_json(settings.topology)
        workdir.write_json(folder / FILE, found)


def without_code(config: ConfigDict, recorded: Mapping[str, Any]) -> ConfigDict:
    """Returns a config with the same pattern of messages, which names no unknown function."""
    names, config = used_code.registered_in_config(config), config.copy_and_resolve_references()
    if config.algorithm.name in names - algorithms.NAMES.keys():
        config.algorithm.name = factories.DECENTRALIZED
        config.algorithm.order = "atc" if recorded.get("waits_for_gradient", True) else "awc"
    if "graph" in recorded:
        config.topology = default_config().topology
        config.topology.update(name=factories.CUSTOM, graph=recorded["graph"])
    elif unknown := names & {config.topology.name, config.topology.outer} - topology.NAMES.keys():
        raise ConfigError(
            f"x='seconds' needs the graph {unknown.pop()!r}, which a run has not recorded; use "
            "x='bytes', or wait until the run has finished"
        )
    return config
