"""The EquiTopo graphs of Song et al. (arXiv 2210.07881), built from random cyclic shifts."""

import math

import numpy as np

from jaxdec.topology.core import Topology, check_neighbours, check_random, offsets_round
from jaxdec.topology.static import at_least


def equi_static(n: int, k: int | None = None, seed: int = 0, symmetric: bool = False) -> Topology:
    """Creates a static graph whose spectral gap stays about constant as n grows.

    The mixing matrix W is the mean of k matrices I/n + (1 − 1/n) S, where each S is the permutation
    matrix of a random cyclic shift of the nodes.

    Args:
      n: The number of nodes, at least 2.
      k: The number of shifts. Defaults to ⌈log₂ n⌉.
      seed: The seed of the random choices.
      symmetric: Whether to average W with its transpose, which doubles the neighbours.

    Returns:
      The topology.

    Raises:
      ValueError: If an argument is out of range.

    Examples:
      >>> from jaxdec import topology
      >>> topology.equi_static(16).name
      'equi_static(16, 4, seed=0)'
    """
    k = (n - 1).bit_length() if k is None else k
    check_neighbours(f"equi_static with {k=}", k)
    check_random("equi_static", 1, n * min(k, n))
    shifts = _shifts("equi_static", n, k, "k", seed)
    shifts += [n - shift for shift in shifts] if symmetric else []
    weight = (1 - 1 / n) / len(shifts)
    exchanges = (offsets_round(n, [s], shifts.count(s) * weight)[0] for s in sorted(set(shifts)))
    return Topology(
        f"equi_static({n}, {k}, {seed=}{', symmetric=True' * symmetric})", n, (tuple(exchanges),)
    )


def equi_dynamic(n: int, period: int = 8, seed: int = 0) -> Topology:
    """Creates a directed one-peer graph for any n, with a random cyclic shift in each round.

    The mixing matrix of a round is ½ I + ½ (I/n + (1 − 1/n) S), where S is the permutation matrix
    of the shift. Each node thus gives its one peer the weight ½ (1 − 1/n).

    This is the authors' OD-EquiDyn with η = ½, except that they draw a new shift at every step. A
    short period mixes more slowly as n grows, so raise `period` for hundreds of nodes.

    Args:
      n: The number of nodes, at least 2.
      period: The number of rounds after which the sequence of shifts repeats.
      seed: The seed of the random choices.

    Returns:
      The topology.

    Raises:
      ValueError: If an argument is out of range.

    Examples:
      >>> from jaxdec import topology
      >>> topology.equi_dynamic(4).rounds[0][0].weight
      0.375
    """
    check_random("equi_dynamic", period, n)
    shifts = _shifts("equi_dynamic", n, period, "period", seed)
    rounds = tuple(offsets_round(n, [shift], (1 - 1 / n) / 2) for shift in shifts)
    return Topology(f"equi_dynamic({n}, {period}, {seed=})", n, rounds)


def _shifts(name: str, n: int, count: int, field: str, seed: int) -> list[int]:
    """Samples `count` cyclic shifts, and resamples until their edges connect all `n` nodes.

    A shift s links nodes that are s apart, modulo `n`. For error messages, `name` is the topology's
    name and `field` the argument that set `count`.
    """
    at_least(name, n, 2)
    at_least(name, count, 1, field)
    at_least(name, seed, 0, "seed")
    rng = np.random.default_rng(seed)
    while True:
        shifts = rng.integers(1, n, count).tolist()
        if math.gcd(n, *shifts) == 1:
            return shifts
