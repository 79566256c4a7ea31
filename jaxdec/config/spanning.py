"""Notices a node whose devices are on several hosts, and finds a layout without such nodes."""

import math
from collections.abc import Collection
from typing import Any

from ml_collections import ConfigDict

from jaxdec.config.defaults import default_config
from jaxdec.config.settings import resolve_mesh
from jaxdec.distributed import engine_table
from jaxdec.errors import flag, setting


def problem(config: ConfigDict, hosts: Collection[int]) -> str | None:
    """Returns a message with a remedy if a node would span hosts with these numbers of devices."""
    mesh, size = resolve_mesh(config), math.gcd(*hosts)
    is_mesh = engine_table.row(config.engine).is_one_program and config.lift != "simulate"
    if not is_mesh or len(hosts) < 2 or size % mesh.devices_per_node == 0:
        return None
    fields = layout(config, sum(hosts) // size, size)
    axes = [
        f"{setting(f'mesh.{x}')}={mesh.sizes[x]}" for x in ("data", "model") if mesh.sizes[x] > 1
    ]
    batch = "same" if fields["batch_size"] == config.batch_size else "nearest"
    return (
        f"a node of {' × '.join(axes)} devices spans hosts, so its whole gradient crosses the "
        f"network at every step; for whole nodes on {len(hosts)} hosts at the {batch} global batch"
        f"{', if the model then fits' * ('mesh.model' in fields)}, pass "
        + " ".join(f"{flag(setting(name))}={value}" for name, value in fields.items())
    )


def layout(config: ConfigDict, nodes: int, size: int) -> dict[str, Any]:
    """Returns the fields that divide the config's batch among `nodes` nodes of `size` devices."""
    mesh = resolve_mesh(config)
    model = math.gcd(mesh.model, size)
    shards = size if "model" in mesh.batch_axes else size // model
    rows = max(1, round(config.batch_size / (nodes * shards)))
    # A device holds more of its node's state than before, so its microbatch must shrink.
    before = config.batch_size / (config.nodes * mesh.batch_shards * max(1, config.accumulate))
    accumulate = next((n for n in range(1, rows) if rows % n == 0 and rows / n < before), rows)
    fields = {
        "mesh.node": None,
        "mesh.local": 1,
        "mesh.data": size // model,
        "mesh.model": model,
        "accumulate": accumulate,
        "eval_batch": config.eval_batch and max(1, config.eval_batch // mesh.batch_shards) * shards,
    }
    if config.topology.local:  # No host has a group of nodes any more.
        fields |= {f"topology.{name}": x for name, x in default_config().topology.items()}
    # A config may derive its batch from the number of nodes, so both are always given.
    return {"nodes": nodes, "batch_size": rows * nodes * shards} | {
        name: value for name, value in fields.items() if value != config[name]
    }
