"""Communication graphs, which define the nodes that average with each other at each step.

Row i of a mixing matrix W holds the weights of node i's average, and sums to one. (In
column-stochastic topologies, the columns sum to one instead.) Each constructor returns a
`Topology`. `by_name` creates one from the name and fields of a config.
"""

import inspect
from collections.abc import Callable
from typing import Any

from jaxdec import errors
from jaxdec.topology import schedules
from jaxdec.topology.base_k import base_k
from jaxdec.topology.core import Exchange, Round, Topology, check_nodes, is_connected
from jaxdec.topology.directed import column_stochastic, drop_links, random_directed
from jaxdec.topology.equitopo import equi_dynamic, equi_static
from jaxdec.topology.graph_files import from_file, read_graph
from jaxdec.topology.schedules import (
    alternating_exponential_ring,
    from_matrices,
    hierarchical,
    lazy,
    one_peer_exponential,
    one_peer_ring,
    random_matching,
    with_mean,
)
from jaxdec.topology.static import (
    complete,
    complete_bipartite,
    erdos_renyi,
    exponential,
    from_networkx,
    grid,
    hypercube,
    isolated,
    odd_hops,
    ring,
    star,
    symmetric_exponential,
    torus,
)
from jaxdec.topology.trees import binary_tree, chain


def _hierarchical_by_name(
    n: int, outer: str = "ring", local: int = 1, seed: int | None = None
) -> Topology:
    if local < 1 or n % local:
        raise ValueError(f"topology hierarchical: {local=} must be at least 1 and divide {n=}")
    return hierarchical(by_name(outer, n // local, seed=seed), local)


def _from_matrices_by_name(n: int, matrices: Any) -> Topology:
    topology = from_matrices(matrices)
    if topology.n != n:
        raise ValueError(
            f"topology from_matrices: matrices={matrices!r} are for n={topology.n} nodes, not {n}; "
            "use matrices with one row per node"
        )
    return topology


def _from_file_by_name(
    n: int, file: str, directed: bool | None = None, weighted: bool | None = None
) -> Topology:
    for field, value in (("directed", directed), ("weighted", weighted)):
        if value not in (None, False, True):
            raise ValueError(f"topology.{field}={value!r} must be True, False or None")
    topology = from_file(file, directed, weighted)
    if topology.n != n:
        raise ValueError(
            f"topology.file={file!r} has {topology.n} nodes, not {n}; set nodes={topology.n}"
        )
    return topology


NAMES: dict[str, Callable[..., Topology]] = {
    "alternating_exponential_ring": alternating_exponential_ring,
    "base_k": base_k,
    "binary_tree": binary_tree,
    "chain": chain,
    "complete": complete,
    "complete_bipartite": complete_bipartite,
    "equi_dynamic": equi_dynamic,
    "equi_static": equi_static,
    "erdos_renyi": erdos_renyi,
    "exponential": exponential,
    "from_file": _from_file_by_name,
    "from_matrices": _from_matrices_by_name,
    "grid": grid,
    "hierarchical": _hierarchical_by_name,
    "hypercube": hypercube,
    "isolated": isolated,
    "odd_hops": odd_hops,
    "one_peer_exponential": one_peer_exponential,
    "one_peer_ring": one_peer_ring,
    "random_directed": random_directed,
    "random_matching": random_matching,
    "ring": ring,
    "star": star,
    "symmetric_exponential": symmetric_exponential,
    "torus": torus,
}
BUILTIN = set(NAMES)  # Without those that the user has replaced.
REPLACEABLE = frozenset({"from_file"})  # Programs could register these before jaxdec had them.


def register(name: str, factory: Callable[..., Topology]) -> None:
    """Makes your own topology available by name, to `fit`, `compare` and all commands.

    The example registers a wheel graph, and counts the messages that its 5 nodes send in step 0.

    Args:
      name: The name. Registering it again replaces the earlier definition.
      factory: A function `(n, **options)` that returns a `Topology` of n nodes.

    Raises:
      ValueError: If the name belongs to a built-in topology other than "from_file".

    Examples:
      >>> import networkx
      >>> from jaxdec import topology
      >>> topology.register("wheel", lambda n: topology.from_networkx(networkx.wheel_graph(n)))
      >>> topology.by_name("wheel", 5).messages(0)
      16
    """
    if name in BUILTIN - REPLACEABLE:
        raise ValueError(f"topology {name!r} is built in; register yours under another name")
    NAMES[name] = factory
    BUILTIN.discard(name)


def file_field(name: str | None) -> str | None:
    """Returns the option that names the file of a built-in topology, if it reads one."""
    fields = {"from_file": "file", "from_matrices": "matrices"}
    return fields.get(name) if name in BUILTIN else None


def takes(name: str, field: str, outer: str | None = None) -> bool:
    """Returns whether the topology of this name has an option, such as "seed"."""
    if name not in NAMES or field not in inspect.signature(NAMES[name]).parameters:
        return False
    return (name, field) != ("hierarchical", "seed") or takes(outer or "ring", field)


def by_name(
    name: str,
    n: int,
    *,
    lazy: bool = False,
    mean_every: int | None = None,
    drop_probability: float | None = None,
    **fields: Any,
) -> Topology:
    """Creates a topology from its name.

    Args:
      name: A key of `NAMES`, such as "ring".
      n: The number of nodes.
      lazy: Whether to replace each mixing matrix W by (I + W)/2.
      mean_every: If set, the number of steps between global averages. `lazy` does not affect these
        averages.
      drop_probability: If set, links fail at random with this probability. See `drop_links`.
      **fields: Further arguments of the topology's constructor, `NAMES[name]`. Values of None are
        ignored. With `drop_probability`, any topology takes `seed` and `period` for its failures.

    Returns:
      The topology.

    Raises:
      ValueError: If the name is unknown, or the topology does not support `n` or one of the fields.

    Examples:
      >>> from jaxdec.topology import by_name
      >>> by_name("random_matching", 4, lazy=True, period=2, seed=None).matrix(0).max()
      np.float64(0.75)
    """
    given = {field: value for field, value in fields.items() if value is not None}
    failures = {
        x: given[x] for x in ("seed", "period") if x in given and drop_probability is not None
    }
    for field in failures:
        if not takes(name, field, given.get("outer")):
            del given[field]
    if "seed" in given and "seed" in failures:
        # The graph's own random stream would fail exactly the links that it chose.
        failures["seed"] = int(given["seed"]) << 32
    factory = errors.lookup("topology", NAMES, name, given, given=1)
    check_nodes(name, n)
    topology = factory(n, **given)
    if not isinstance(topology, Topology) or topology.n != n:
        raise ValueError(
            f"topology {name!r} must return a Topology of {n} nodes; see from_matrices"
        )
    if drop_probability:
        topology = drop_links(topology, drop_probability, **failures)
    if lazy:
        topology = schedules.lazy(topology)
    return topology if mean_every is None else with_mean(topology, mean_every)


__all__ = [
    "NAMES",
    "Exchange",
    "Round",
    "Topology",
    "alternating_exponential_ring",
    "base_k",
    "binary_tree",
    "by_name",
    "chain",
    "column_stochastic",
    "complete",
    "complete_bipartite",
    "drop_links",
    "equi_dynamic",
    "equi_static",
    "erdos_renyi",
    "exponential",
    "from_file",
    "from_matrices",
    "from_networkx",
    "grid",
    "hierarchical",
    "hypercube",
    "is_connected",
    "isolated",
    "lazy",
    "odd_hops",
    "one_peer_exponential",
    "one_peer_ring",
    "random_directed",
    "random_matching",
    "read_graph",
    "register",
    "ring",
    "star",
    "symmetric_exponential",
    "torus",
    "with_mean",
]
