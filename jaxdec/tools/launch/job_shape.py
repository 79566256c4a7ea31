"""Derives the hosts, GPUs and processes of a job from the config that it is to train."""

import contextlib
import sys
from collections.abc import Sequence

from ml_collections import ConfigDict

from jaxdec.config import factories, spanning
from jaxdec.config.settings import resolve_mesh
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError, warn
from jaxdec.tools import command
from jaxdec.tools.launch.job_files import JobShape

_MOST_GPUS = 8  # Few hosts have more,
_USUAL_GPUS = 4  # and few in a cluster have fewer.


def parse(flags: Sequence[str]) -> ConfigDict:
    """Returns the config of --config and its overrides, or exits with a one-line error."""
    if not any(flag.startswith("--config=") for flag in flags):
        raise ConfigError(f"{flags[0]} needs a config; add --config=NAME")
    with contextlib.redirect_stdout(sys.stderr):  # Standard output is the job file.
        command.parse(["jaxdec", *flags], "", (command.CONFIG,))
    return command.CONFIG.value


def shape_of_job(config: ConfigDict, hosts: int | None = None, gpus: int | None = None) -> JobShape:
    """Returns the shape of a job that gives each node its devices. No device is needed for this.

    Args:
      config: The config.
      hosts: The number of hosts, if the user has chosen it.
      gpus: The GPUs per host, likewise.

    Raises:
      ConfigError: The config is invalid, or does not fit `hosts` and `gpus`.

    >>> from configs import gpt2_small
    >>> shape_of_job(gpt2_small.get_config(), gpus=8)
    JobShape(hosts=2, gpus=8, per_host=1, engine='spmd')
    """
    engine = engine_table.row(config.engine)
    each = resolve_mesh(config).devices_per_node
    if engine.uses_hub:  # Peers do not divide the GPUs of a host, and any number may take part.
        return JobShape(hosts or config.nodes, gpus or each, 1, config.engine)
    factories.make_topology(config)  # Checks that topology.local divides the nodes.
    nodes = config.nodes
    if engine.is_one_program and config.lift == "simulate":
        nodes = each = 1
    total = nodes * each
    if gpus is None and hosts is not None and not config.elastic:
        gpus = max(total // hosts, 1)
    gpus = gpus or _gpus_per_host(config, nodes, each)
    hosts = hosts or max(total // gpus, 1)
    has_whole_nodes = gpus % each == 0 or (engine.is_one_program and each % gpus == 0)
    is_used = hosts * gpus % each == 0 if config.elastic else hosts * gpus == total
    is_used |= engine.is_one_program and each == 1 and nodes % (hosts * gpus) == 0
    spans = spanning.problem(config, [gpus] * hosts)
    if not (has_whole_nodes and is_used):
        remedy = spans or "change --processes, --devices or --config.nodes"
        raise ConfigError(
            f"{hosts} hosts with {gpus} GPUs each do not fit config.nodes={config.nodes}, which "
            f"need {nodes} × {each} GPUs; {remedy}"
        )
    if spans:
        warn(spans)
    return JobShape(hosts, gpus, gpus // each if engine.uses_mpi else 1, config.engine)


def _gpus_per_host(config: ConfigDict, nodes: int, each: int) -> int:
    """Returns the GPUs of a host for `nodes` nodes with `each` devices."""
    local = max(config.topology.local or 1, config.mesh.local or 1)
    if 1 < local <= nodes:
        return local * each
    if nodes * each <= _MOST_GPUS:
        return nodes * each
    if each > _MOST_GPUS and engine_table.row(config.engine).is_one_program:
        return _largest_divisor(each, _MOST_GPUS)
    return each * _largest_divisor(nodes, max(_USUAL_GPUS // each, 1))


def _largest_divisor(number: int, limit: int) -> int:
    return max(divisor for divisor in range(1, limit + 1) if number % divisor == 0)
