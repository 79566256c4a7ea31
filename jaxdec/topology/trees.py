"""Tree topologies, which the RelaySGD algorithm requires.

Their mixing matrices have Metropolis weights, so other algorithms can use them too.
"""

import numpy as np

from jaxdec.topology.core import Topology, check_dense, is_connected, metropolis_round
from jaxdec.topology.static import at_least


def chain(n: int) -> Topology:
    """Creates a path, in which node i is linked to nodes i − 1 and i + 1.

    Args:
      n: The number of nodes, at least 2.

    Returns:
      The topology.

    Raises:
      ValueError: If `n` is below 2.

    Examples:
      >>> from jaxdec import topology
      >>> topology.chain(4).messages(0)
      6
    """
    return _tree("chain", n, children=1)


def binary_tree(n: int) -> Topology:
    """Creates a balanced binary tree, in which node i has the children 2i + 1 and 2i + 2.

    Args:
      n: The number of nodes, at least 2.

    Returns:
      The topology.

    Raises:
      ValueError: If `n` is below 2.

    Examples:
      >>> from jaxdec import topology
      >>> topology.binary_tree(5).matrix(0)[1].tolist()
      [0.25, 0.25, 0.0, 0.25, 0.25]
    """
    return _tree("binary_tree", n, children=2)


def _tree(name: str, n: int, children: int) -> Topology:
    at_least(name, n, 2)
    check_dense(name, n)
    edges = ((child, (child - 1) // children) for child in range(1, n))
    return Topology(f"{name}({n})", n, (metropolis_round(n, edges),))


def _links(topology: Topology) -> np.ndarray:
    return (topology.matrix(0) > 0) & ~np.eye(topology.n, dtype=bool)


def is_tree(topology: Topology) -> bool:
    """Returns whether a topology is a static undirected tree."""
    links = _links(topology)
    return (
        len(topology.distinct_phases) == 1
        and topology.messages(0) == 2 * (topology.n - 1)
        and np.array_equal(links, links.T)
        and is_connected(links)
    )


def branch_sizes(tree: Topology) -> np.ndarray:
    """Returns a matrix with the number of nodes in each branch of a tree.

    Entry [i, j] counts the nodes that node i reaches through its neighbour j. It is 0 if i and j
    are not neighbours.
    """
    links, sizes = _links(tree), np.zeros((tree.n, tree.n), int)
    for _ in range(tree.n - 1):  # Remove one leaf at a time.
        leaf = np.argmax(links.sum(axis=1) == 1)
        parent, size = links[leaf].argmax(), 1 + sizes[leaf].sum()
        sizes[parent, leaf], sizes[leaf, parent] = size, tree.n - size
        links[parent, leaf] = links[leaf, parent] = False
    return sizes
