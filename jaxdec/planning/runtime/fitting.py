"""Estimates network latency, bandwidth and the distribution of compute times from measurements."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy import optimize

from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Link

MOST_SAMPLES = 200
FAR = 0.03  # points with a larger relative residual are down-weighted as outliers


class Point(NamedTuple):
    """A transfer that was timed.

    Attributes:
      what: "permute" (each node sends and receives one message) or "all_reduce".
      nodes: the number of participating nodes.
      size: bytes of the message.
      seconds: the measured time.
    """

    what: str
    nodes: int
    size: float
    seconds: float

    @property
    def rounds(self) -> int:
        """The number of messages sent in sequence: 1, or 2(nodes − 1) for a ring all-reduce."""
        return 1 if self.what == "permute" else 2 * (self.nodes - 1)

    @property
    def sent(self) -> float:
        """The number of bytes that each node sends."""
        return self.size * self.rounds / (1 if self.what == "permute" else self.nodes)


class Line(NamedTuple):
    """A linear fit of transfer times: seconds = latency · k + bytes sent / rate.

    k is the number of messages that a transfer sends one after another. `error` is the typical
    relative error of the fitted times.
    """

    latency: float
    rate: float
    error: float

    def seconds(self, point: Point) -> float:
        """Returns the time that this fit predicts for a transfer."""
        return self.latency * point.rounds + point.sent / self.rate


def line(points: Sequence[Point]) -> Line:
    """Fits latency and bandwidth to timed transfers of one kind, such as all-reduces.

    The fit minimizes relative errors, with a loss that is robust to outliers. If larger messages
    took no longer, the rate is the lowest one that the times do not contradict.

    >>> points = [Point("permute", 4, size, 0.5 + size / 100) for size in (100, 200, 400, 800)]
    >>> found = line([*points, Point("permute", 4, 600, 20.0)])
    >>> round(found.latency, 2), round(found.rate, 1)
    (0.5, 100.0)
    """
    terms = np.array([[point.rounds, point.sent] for point in points])
    terms = terms / np.array([[point.seconds] for point in points])
    units = terms.mean(axis=0)  # scales both unknowns to about one

    def distances(x: np.ndarray) -> np.ndarray:
        return terms / units @ x - 1

    least = [0, FAR * units[1] / terms[:, 1].max()]  # The bytes take `FAR` of some transfer's time.
    found = optimize.least_squares(
        distances, [0.1, 0.9], bounds=(least, np.inf), loss="cauchy", f_scale=FAR
    )
    latency, each = found.x / units
    # A robust estimate: for normal residuals, 1.48 median |x| is the standard deviation.
    error = 1.48 * float(np.median(np.abs(distances(found.x))))
    return Line(float(latency), float(1 / each), error)


def link(points: Sequence[Point], bandwidth: float | None = None) -> tuple[Link, dict[str, Line]]:
    """Estimates the latency and bandwidth of a network link from timed transfers.

    Returns the resulting `Link`, and a dict with the linear fits of time against message size for
    "permute" (point-to-point) and "all_reduce" transfers. In the example, point-to-point transfers
    reach 0.8 of the link's bandwidth.

    Args:
      points: timings of both permutes and all-reduces.
      bandwidth: the nominal bandwidth in bytes/s; None uses the highest fitted rate.

    >>> points = [Point("permute", 2, size, size / 80) for size in (100, 200)]
    >>> points += [Point("all_reduce", 2, size, size / 100) for size in (100, 200)]
    >>> round(link(points)[0].permute, 6)
    0.8
    """
    kinds = ("permute", "all_reduce")
    lines = {kind: line([point for point in points if point.what == kind]) for kind in kinds}
    permutes, sums = lines.values()
    bandwidth = max(bandwidth or 0.0, permutes.rate, sums.rate)
    shares = permutes.rate / bandwidth, sums.rate / bandwidth
    return Link(bandwidth, permutes.latency, *shares, sums.latency), lines


def compute(seconds: np.ndarray) -> tuple[Compute, float]:
    """Fits a probability distribution to the measured durations of gradient computations.

    Returns the distribution, and the relative standard error of its mean. The distribution's `std`
    is a fraction of the mean. Its `correlation` is between the times of different nodes in the same
    step.

    Args:
      seconds: the measured times, [nodes, steps].

    >>> found, error = compute(np.array([[1.0, 2.0, 3.0], [1.0, 2.0, 3.0]]))
    >>> found.mean, round(found.std, 3), round(found.correlation, 3)
    (2.0, 0.408, 1.0)
    """
    mean, std = float(seconds.mean()), float(seconds.std())
    correlation = 0.0
    if len(seconds) > 1 and std:
        # The variance of the mean over nodes is σ² (ρ + (1 − ρ)/n).
        n, ratio = len(seconds), float(seconds.mean(axis=0).var()) / std**2
        correlation = float(np.clip((n * ratio - 1) / (n - 1), 0.0, 1.0))
    kept = np.quantile(seconds, (np.arange(MOST_SAMPLES) + 0.5) / MOST_SAMPLES)
    samples = seconds.ravel() if seconds.size <= MOST_SAMPLES else kept
    kind = "empirical" if std else "lognormal"
    found = Compute(mean, std / mean, kind, correlation, tuple(np.sort(samples).tolist()))
    return found, std / mean / seconds.size**0.5
