"""Audits the step of a user's own trainer, as `jaxdec audit` does that of a config."""

import re
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec.console import screen
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip, feedback, references
from jaxdec.nodes.nodes import Step
from jaxdec.planning.audit import Audit, analyze, least_messages, report, targets
from jaxdec.topology import complete


def audit_step(
    build: Callable[[np.ndarray], Sequence[Any]],
    target: str,
    link: str | None = None,
    compute_seconds: float | None = None,
) -> dict[str, Any]:
    """Compiles a step from `Nodes.jit` for a cluster, and prints the report of `jaxdec audit`.

    Nothing runs, so the hardware is not needed. Times come from a roofline model.

    Args:
      build: A function from the target's devices, ordered by host, to `(step, state, *args)`. The
        devices cannot hold data, so the stacked state consists of `jax.ShapeDtypeStruct`s. If the
        function calls `jax.set_mesh`, that mesh stays set until the audit ends.
      target: The cluster, such as "cuda:h100:4x8" for four hosts with eight H100s each.
      link: The outgoing bandwidth per host, such as "25Gbit/s".
      compute_seconds: The measured time of a step without communication. The default is the time
        of the compiled FLOPs at 45 % of the device's peak, and at least that of the roofline.

    Returns:
      The results that `jaxdec audit --json` writes, without an all-reduce baseline. Transfers
      between nodes that are not gossip count as "stray_bytes", and get a table of their own.

    Raises:
      ConfigError: The target or the link is unknown, or the step is not on the target's devices.

    Examples:
      >>> import jax, jaxdec
      >>> def build(devices):
      ...     nodes = jaxdec.Nodes(jax.sharding.Mesh(devices, "node"), jaxdec.topology.ring(4))
      ...     w = nodes.stack(jax.ShapeDtypeStruct((8, 8), "float32"))
      ...     return nodes.jit(lambda w: w @ w, params=lambda w: w), w
      >>> print("Report:"); found = jaxdec.audit_step(build, "cpu:4")
      Report:...
      >>> int(found["phases"][0]["gossip_bytes"])
      512
    """
    cluster = targets.find(target).measured(link, compute_seconds)
    with jax.set_mesh(None):
        step, state, *args = build(np.array(cluster.devices))
        if not isinstance(step, Step) or {*step.nodes.mesh.devices.flat} != {*cluster.devices}:
            raise ConfigError(
                f"build returns no step on the {len(cluster.devices)} devices of {target=}; make "
                "the mesh from its argument, and return (nodes.jit(...), state, *args)"
            )
        topology = step.nodes.gossip.topology
        lowered = {t: step.lower(state, *args, phase=t) for t in topology.distinct_phases}
    if re.search(r"(dot_general|convolution).*xf16>", next(iter(lowered.values())).as_text()):
        cluster = cluster.in_float16()
    found = Audit(
        target=cluster,
        options=step.options,
        phases={t: analyze(x, step.nodes.mesh, cluster, marked=True) for t, x in lowered.items()},
        least_host_bytes={t: _least_host_bytes(step, t, cluster) for t in lowered},
        allreduce=None,
        cycle=tuple(map(topology.phase, range(topology.period))),
    )
    for table in report.tables(found):
        screen().print(table, "")
    results = report.to_json(found)
    screen().print(results["verdict"], soft_wrap=True)
    return results


def _least_host_bytes(step: Step, phase: int, cluster: targets.Target) -> float:
    """Returns a lower bound on the bytes that the busiest host sends to other nodes."""
    gossip, mesh = step.nodes.gossip, step.nodes.mesh
    topology = gossip.topology
    host_of = dict(zip(cluster.devices, cluster.hosts, strict=True))
    by_node = np.moveaxis(mesh.devices, mesh.axis_names.index("node"), 0).reshape(topology.n, -1)
    hosts = tuple(host_of[devices[0]] for devices in by_node)
    hosts_per_node = len({host_of[device] for device in by_node[0]})
    if step.kind == "all-reduce":
        return feedback.bytes_sent(step.sent, len(set(hosts))) / hosts_per_node
    has_references = step.kind == "references"
    if references.is_exact(topology, phase) if has_references else topology.is_mean(phase):
        wire_dtype = None if has_references else gossip.wire_dtype
        between = Gossip(complete(len(set(hosts))), wire_dtype=wire_dtype)
        return between.bytes_sent(step.sent, 0) / hosts_per_node
    count = references.bytes_sent if has_references else Gossip.bytes_sent
    model = count(gossip, step.sent, phase) * topology.n / max(topology.messages(phase), 1)
    return model * least_messages(topology, phase, hosts) / hosts_per_node
