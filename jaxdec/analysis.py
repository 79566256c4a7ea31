"""Measures how fast a topology reaches consensus, and whether an algorithm is stable on it."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from jaxdec import algorithms
from jaxdec.algorithms import linear, stability
from jaxdec.algorithms.linear import Step
from jaxdec.topology import Topology, by_name, iteration, lazy, spectrum, trees
from jaxdec.topology.blocks import is_row_stochastic_only
from jaxdec.topology.consensus import check_columns, check_connected
from jaxdec.topology.core import TOLERANCE

__all__ = [
    "check",
    "check_outer",
    "consensus_factor",
    "largest_stable_momentum",
    "spectral_gap",
    "spectral_radius",
]

_COUPLED_OUTER = ("noloco", "gasloc")  # The outer optimizers whose momentum depends on gossip.


def consensus_factor(topology: Topology) -> float:
    """Computes the worst-case fraction of the nodes' disagreement left after a period of gossip.

    Args:
      topology: The communication graph, whose n nodes cycle through the mixing matrices W_0, …,
        W_{p−1}. These p steps are one period.

    Returns:
      ‖P − 11ᵀ/n‖₂, where P = W_{p−1} … W_0. This is zero if one period computes the global average.
      If the topology is not doubly stochastic, that norm can exceed one although the nodes reach
      consensus, so the result is instead the second largest |eigenvalue| of P.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.analysis import consensus_factor
      >>> round(consensus_factor(jaxdec.topology.one_peer_ring(8)), 3)
      0.707
    """
    if topology.column_stochastic or is_row_stochastic_only(topology):
        return float(np.sort(np.abs(np.linalg.eigvals(topology.period_matrix())))[-2])
    return spectrum.norm(topology)


def spectral_gap(topology: Topology) -> float:
    """Computes the spectral gap per step. A larger gap means faster consensus.

    Args:
      topology: The communication graph.

    Returns:
      1 − c^(1/p). The topology repeats every p steps, and c (`consensus_factor`) is the largest
      fraction of a deviation from the mean that remains after p steps. For a static, doubly
      stochastic graph, the gap is one minus the second largest singular value of the mixing matrix.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.analysis import spectral_gap
      >>> round(spectral_gap(jaxdec.topology.exponential(16)), 3)
      0.4
    """
    return 1 - consensus_factor(topology) ** (1 / topology.period)


def spectral_radius(
    algorithm: str,
    topology: Topology,
    momentum: float | None = None,
    *,
    mu: float | None = None,
    nesterov: bool = False,
) -> float:
    """Computes the factor by which differences between nodes grow per step, at zero gradient.

    Without gradients, an algorithm is a linear map of the nodes' parameters and optimizer states.
    This function composes the maps of one period, the number of steps after which the topology
    repeats. It considers only the nodes' deviations from their mean.

    Args:
      algorithm: A key of `jaxdec.algorithms.NAMES`.
      topology: The communication graph.
      momentum: The momentum coefficient, or None for the algorithm's default.
      mu: The second coefficient of `qg_dmsgd` (quasi-global momentum), which is the decay rate of
        its buffer. It defaults to `momentum`.
      nesterov: Whether Nesterov momentum is used, for `decentlam`.

    Returns:
      The largest |eigenvalue|^(1/period) of the composed map. The algorithm is stable for small
      enough learning rates if and only if this is below one.

    Raises:
      ValueError: If the algorithm does not gossip, as with "allreduce", or if the topology is only
        column-stochastic and the algorithm is not push-sum.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.analysis import spectral_radius
      >>> ring, directed = jaxdec.topology.ring(8), jaxdec.topology.exponential(8)
      >>> round(spectral_radius("decentlam", ring, 0.9), 3)
      0.949
      >>> round(spectral_radius("decentlam", directed, 0.9), 3)
      1.237
    """
    if momentum is None:
        momentum = _default_momentum(algorithm)
    return _radii(algorithm, topology, mu, nesterov)(momentum)


def _radii(
    algorithm: str, topology: Topology, mu: float | None, nesterov: bool
) -> Callable[[float], float]:
    """Returns a function from the momentum coefficient to the spectral radius."""
    if topology.column_stochastic and algorithm in algorithms.having(push_sum=True):
        mixing = 1 - spectral_gap(topology)
        return lambda momentum: max(momentum, mixing)
    step = _step(algorithm, nesterov)
    _check_rows(algorithm, topology)
    return stability.radii(step, topology, mu)


def _step(algorithm: str, nesterov: bool) -> Step:
    row = algorithms.TABLE.get(algorithm)
    step = None if row is None else row.nesterov if nesterov else row.zero_gradient
    if step is None:
        name = f"{algorithm} with nesterov=True" if nesterov else algorithm
        choices = [name for name, row in algorithms.TABLE.items() if row.zero_gradient is not None]
        raise ValueError(f"{name!r} is not a gossip algorithm; choices: {', '.join(choices)}")
    return step


def _default_momentum(algorithm: str) -> float:
    return algorithms.default_of(algorithm, "momentum") or 0.0


def largest_stable_momentum(
    algorithm: str, topology: Topology, *, mu: float | None = None, nesterov: bool = False
) -> float:
    """Finds the largest momentum with which an algorithm is stable on a topology, by bisection.

    Args:
      algorithm: A key of `jaxdec.algorithms.NAMES`.
      topology: The communication graph.
      mu: The decay rate of the momentum buffer of `qg_dmsgd`. If None, it equals each momentum
        coefficient that the bisection tries.
      nesterov: Whether Nesterov momentum is used, for `decentlam`.

    Returns:
      The largest stable momentum coefficient in [0, 1), to within 0.001. Stable means that
      differences between nodes decay, so that `spectral_radius` returns less than one.

    Raises:
      ValueError: If the algorithm does not gossip, as with "allreduce", or if the topology is only
        column-stochastic and the algorithm is not push-sum.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.analysis import largest_stable_momentum
      >>> round(largest_stable_momentum("decentlam", jaxdec.topology.one_peer_exponential(8)), 2)
      0.71
    """
    return stability.largest_stable(_radii(algorithm, topology, mu, nesterov))


def check(
    algorithm: str,
    topology: Topology,
    momentum: float | None = None,
    *,
    mu: float | None = None,
    nesterov: bool = False,
) -> None:
    """Checks that an algorithm can be used on a topology.

    Args:
      algorithm: A key of `jaxdec.algorithms.NAMES`.
      topology: The communication graph.
      momentum: The momentum coefficient, or None for the algorithm's default.
      mu: The second coefficient of `qg_dmsgd` (quasi-global momentum), which is the decay rate of
        its buffer. It defaults to `momentum`.
      nesterov: Whether Nesterov momentum is used, for `decentlam`.

    Raises:
      ValueError: If the topology is not connected or not doubly stochastic, lacks a property that
        the algorithm requires, or makes the algorithm unstable. The message suggests an
        alternative.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.analysis import check
      >>> check("decentlam", jaxdec.topology.ring(8), momentum=0.9)
      >>> try:
      ...     check("decentlam", jaxdec.topology.one_peer_exponential(8), momentum=0.9)
      ... except ValueError as error:
      ...     print(error)
      decentlam with momentum=0.9 is unstable on one_peer_exponential(8): ...
    """
    if problem := instability(algorithm, topology, momentum, mu, nesterov):
        momentum = _default_momentum(algorithm) if momentum is None else momentum
        raise ValueError(f"{problem}; {_remedy(algorithm, topology, momentum, mu, nesterov)}")


def instability(
    algorithm: str, topology: Topology, momentum: float | None, mu: float | None, nesterov: bool
) -> str | None:
    """Like `check`, but returns the message for an unstable algorithm, without its slow remedy."""
    row = algorithms.TABLE[algorithm]
    if row.needs_tree and not trees.is_tree(topology):
        raise ValueError(f"{algorithm} needs a tree, but got {topology.name}; use binary_tree")
    # A registered algorithm is refused by `Gossip` unless it pushes.
    may_push = row.push_sum or algorithm not in algorithms.table.BUILTIN
    if may_push and topology.column_stochastic and not row.needs_static_symmetric:
        check_connected(topology)
        return None
    if row.zero_gradient is None or topology.n == 1:
        return None
    _check_mixing(algorithm, topology)
    if row.needs_static_symmetric:
        _check_static_symmetric(algorithm, topology)
    if algorithm == "d2_dmsgd":
        _check_d2(topology)
    if momentum is None:
        momentum = _default_momentum(algorithm)
    map_, iterates = (
        stability.bind_momentum(_step(algorithm, nesterov), momentum, mu),
        iteration.is_faster(topology),
    )
    if iterates and iteration.surely_decays(topology, map_):
        return None
    radius = spectral_radius(algorithm, topology, momentum, mu=mu, nesterov=nesterov)
    if iterates and radius < 1 - TOLERANCE:  # The iterative estimate may be too low.
        radius = iteration.exact_radius(map_, spectrum.disagreement(topology))
    if radius < 1 - TOLERANCE:
        return None
    return (
        f"{algorithm} with momentum={momentum:g} is unstable on {topology.name}: the spectral "
        f"radius is {radius:.4f}, and must be below 1"
    )


def check_outer(
    name: str, topology: Topology, learning_rate: float | None = None, momentum: float | None = None
) -> None:
    """Checks that an outer optimizer of `local_steps` can be used on a topology.

    With `local_steps`, nodes train alone for several steps, and then the outer optimizer combines
    their progress. Like `check`, this function tests whether differences between nodes decay when
    all gradients are zero.

    Args:
      name: A key of `jaxdec.algorithms.outer.NAMES` or `jaxdec.algorithms.NAMES`.
      topology: The communication graph.
      learning_rate: The outer learning rate, or None for the optimizer's default.
      momentum: The outer momentum coefficient, or None for the optimizer's default.

    Raises:
      ValueError: If the topology is unsuitable, or the momentum is unstable on it.

    Examples:
      >>> import jaxdec
      >>> jaxdec.analysis.check_outer("noloco", jaxdec.topology.random_matching(8), momentum=0.5)
    """
    if name not in algorithms.outer.NAMES:
        check(name, topology, momentum)
        return
    _check_mixing(name, topology)
    if name not in _COUPLED_OUTER or topology.n == 1:
        return
    step, momentum = _outer_step(name, learning_rate, momentum)
    radius = stability.radii(step, topology, None)
    if (growth := radius(momentum)) >= 1 - TOLERANCE:
        largest = int(100 * stability.largest_stable(radius)) / 100
        lower = f"an outer momentum up to {largest:g}, or " if 0 < largest < momentum else ""
        raise ValueError(
            f"{name} with momentum={momentum:g} is unstable on {topology.name}: the spectral "
            f"radius is {growth:.4f}, and must be below 1; use {lower}the outer optimizer nesterov"
        )


def _outer_step(name: str, rate: float | None, momentum: float | None) -> tuple[Step, float]:
    """Returns the transition of an outer optimizer in `_COUPLED_OUTER`, and its momentum."""
    defaults = inspect.signature(algorithms.outer.NAMES[name]).parameters
    rate = defaults["learning_rate"].default if rate is None else rate
    momentum = defaults["momentum"].default if momentum is None else momentum
    # At zero gradient, GASLoC is DecentLaM.
    return linear.noloco(rate) if name == "noloco" else linear.decentlam, momentum


def transition(name: str, fields: Mapping[str, Any]) -> iteration.Step | None:
    """Returns the map from a mixing matrix to a method's transition matrix, if it has one.

    `fields` are those of `config.algorithm` or `config.outer`.
    """
    momentum = fields["momentum"]
    if name in _COUPLED_OUTER:
        return stability.bind_momentum(*_outer_step(name, fields["learning_rate"], momentum), None)
    if name not in algorithms.TABLE or algorithms.TABLE[name].zero_gradient is None:
        return None
    momentum = _default_momentum(name) if momentum is None else momentum
    step = _step(name, bool(fields.get("nesterov")))
    return stability.bind_momentum(step, momentum, fields.get("mu"))


def _check_mixing(algorithm: str, topology: Topology) -> None:
    """Raises ValueError unless the graph is connected and doubly stochastic."""
    check_connected(topology)
    _check_rows(algorithm, topology)
    check_columns(algorithm, topology)


def _check_rows(algorithm: str, topology: Topology) -> None:
    if topology.column_stochastic:
        raise ValueError(
            f"{topology.name} is only column-stochastic, so {algorithm} would not preserve the "
            "mean model; use the algorithm sgp, or a doubly stochastic graph"
        )


def _check_static_symmetric(algorithm: str, topology: Topology) -> None:
    remedy = "use a static symmetric graph such as lazy ring, grid or symmetric_exponential"
    if len(topology.distinct_phases) > 1:
        raise ValueError(
            f"{algorithm} needs a static graph; {topology.name} changes over {topology.period} "
            f"steps; {remedy}"
        )
    if not spectrum.is_symmetric(topology):
        raise ValueError(f"{algorithm} needs a symmetric graph; {topology.name} is not; {remedy}")


def _check_d2(topology: Topology) -> None:
    smallest = min(modes.min() for modes in spectrum.disagreement(topology))
    if smallest <= -1 / 3 + TOLERANCE:
        raise ValueError(
            "d2_dmsgd needs a mixing matrix with smallest eigenvalue λ_min > -1/3; "
            f"{topology.name} has {smallest:.4f}; use its lazy version (topology.lazy=True)"
        )


def _remedy(
    algorithm: str, topology: Topology, momentum: float, mu: float | None, nesterov: bool
) -> str:
    def is_stable(other: Topology) -> bool:
        radius = spectral_radius(algorithm, other, momentum, mu=mu, nesterov=nesterov)
        return radius < 1 - TOLERANCE

    remedies = []
    if momentum > 0.01:
        largest = largest_stable_momentum(algorithm, topology, mu=mu, nesterov=nesterov)
        if 0.01 < largest < momentum:
            remedies.append(f"momentum up to {int(largest * 100) / 100:g}")
    if topology.n > 2 and topology.n.bit_count() == 1:
        pairs = lazy(by_name("one_peer_exponential", topology.n, symmetric=True))
        if algorithm == "decentlam" and is_stable(pairs):
            remedies.append(
                "lazy pairs (topology one_peer_exponential with symmetric=True and lazy=True, "
                "which sends less than all-reduce)"
            )
    for name in ("ring", "symmetric_exponential"):
        if topology.n < 3:
            break
        for other in (by_name(name, topology.n), lazy(by_name(name, topology.n))):
            if is_stable(other):
                remedies.append(f"topology {other.name}")
                break
    return "use " + " or ".join(remedies) if remedies else "use another topology"
