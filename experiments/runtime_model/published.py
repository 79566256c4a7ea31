"""Fits the runtime model to the step times of three clusters in arXiv 2410.11998.

The workload is a transformer with 25,000 tokens per step and hierarchical gossip. For each cluster,
three parameters are fitted to four of nine published times: the compute time of all tokens on one
GPU, a fixed cost per step, and the NIC bandwidth. The variation of gradient times is fitted once
for all clusters.

Run: python -m experiments.runtime_model.published   (a few minutes; writes published.jsonl)
"""

import pathlib
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from scipy import optimize

from experiments.study import markdown, read_lines, write_lines
from jaxdec import topology as topologies
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.model import Work, step_seconds
from jaxdec.runtime_model.network import Link, Network
from jaxdec.topology import Topology

# The size of Transformer-base with a shared vocabulary.
MODEL_BYTES = 4 * 63e6
HERE, FILE = pathlib.Path(__file__).parent, "published.jsonl"
STDS = (0.0, 0.05, 0.1, 0.15, 0.2)  # Candidate coefficients of variation of gradient times.
METHODS = ("all-reduce", "one-peer exponential", "alternating exponential ring")


class Cluster(NamedTuple):
    """The published data of one cluster.

    Attributes:
      devices: The number of GPUs per host.
      inside: The bytes per second between GPUs of one host, over PCIe or NVLink.
      rate: The nominal bytes per second of a host's NIC, from which the fit starts.
      milliseconds: For each GPU count, the step time of each of `METHODS`.
    """

    devices: int
    inside: float
    rate: float
    milliseconds: dict[int, tuple[float, float, float]]


CLUSTERS = {
    "T4, 100 Gb InfiniBand": Cluster(
        8,
        8e9,
        12.5e9,
        {16: (372.5, 314.8, 312.3), 32: (225.5, 178.8, 178.8), 64: (167.3, 123.1, 122.2)},
    ),
    "A100, 100 Gb InfiniBand": Cluster(
        4,
        200e9,
        12.5e9,
        {8: (73.0, 63.4, 61.7), 16: (54.8, 46.8, 45.8), 32: (51.5, 44.7, 43.7)},
    ),
    "A40, 25 Gb Ethernet": Cluster(
        4,
        16e9,
        3.125e9,
        {8: (166.1, 122.8, 122.0), 16: (195.5, 97.4, 78.9), 32: (188.5, 110.8, 67.9)},
    ),
}


class Figure(NamedTuple):
    """A published step time and the model's prediction of it."""

    cluster: str
    gpus: int
    method: str
    milliseconds: float
    predicted: float
    is_fitted: bool

    @property
    def error(self) -> float:
        """The relative error of the prediction."""
        return self.predicted / self.milliseconds - 1


def graph(method: str, gpus: int, devices: int) -> tuple[Topology, str]:
    """Returns a method's topology and overlap mode."""
    if method == "all-reduce":
        return topologies.complete(gpus), "backward"
    if method == "one-peer exponential":
        between = topologies.one_peer_exponential(gpus // devices, symmetric=True)
        return topologies.hierarchical(between, devices), "previous"
    return topologies.alternating_exponential_ring(gpus, local=devices), "previous"


def predict(cluster: Cluster, gpus: int, method: str, fitted: np.ndarray, std: float) -> float:
    """Predicts milliseconds per step from the fitted (compute time, fixed cost, NIC bandwidth)."""
    tokens, always, rate = fitted
    work = Work(Compute(tokens / gpus + always, std), MODEL_BYTES, buckets=6)
    network = Network(Link(rate, 2e-5), Link(cluster.inside, 1e-5), cluster.devices)
    topology, overlap = graph(method, gpus, cluster.devices)
    return 1e3 * float(step_seconds(work, network, topology, overlap, steps=50, draws=4).mean())


def is_fitted(cluster: Cluster, gpus: int, method: str) -> bool:
    """Returns whether a point is fitted: all-reduce or AER, at the smallest or largest size."""
    return gpus in (min(cluster.milliseconds), max(cluster.milliseconds)) and method != METHODS[1]


def fit(cluster: Cluster, std: float) -> tuple[np.ndarray, float]:
    """Returns the three least-squares parameters and the sum of squared log errors."""
    points = [
        (gpus, method, seen)
        for gpus, row in cluster.milliseconds.items()
        for method, seen in zip(METHODS, row, strict=True)
        if is_fitted(cluster, gpus, method)
    ]
    slowest = max(row[2] for row in cluster.milliseconds.values()) / 1e3
    start = np.array([slowest * min(cluster.milliseconds), slowest / 10, cluster.rate])

    def errors(logs: np.ndarray) -> np.ndarray:
        fitted = start * np.exp(logs)
        said = [predict(cluster, gpus, method, fitted, std) for gpus, method, _ in points]
        return np.log(np.array(said) / [seen for *_, seen in points])

    found = optimize.least_squares(errors, np.zeros(3), diff_step=0.02, max_nfev=12)
    return start * np.exp(found.x), 2 * found.cost


def figures() -> Iterator[Figure]:
    """Fits the model and yields all 27 published times with their predictions."""
    fits = {std: [fit(cluster, std) for cluster in CLUSTERS.values()] for std in STDS}
    std = min(fits, key=lambda std: sum(squares for _, squares in fits[std]))
    for (name, cluster), (fitted, _) in zip(CLUSTERS.items(), fits[std], strict=True):
        print(f"{name}: {fitted[0]:.3g} s, {fitted[1]:.3g} s, {fitted[2]:.3g} B/s, std {std:g}")
        for gpus, row in cluster.milliseconds.items():
            for method, seen in zip(METHODS, row, strict=True):
                predicted = predict(cluster, gpus, method, fitted, std)
                chosen = is_fitted(cluster, gpus, method)
                yield Figure(name, gpus, method, seen, predicted, chosen)


def read() -> list[Figure]:
    """Returns the stored predictions."""
    return [Figure(**line) for line in read_lines(HERE, FILE)]


def table() -> str:
    """Returns a table with one row per cluster and GPU count."""
    rows: dict[tuple[str, int], list[str]] = {}
    for each in read():
        how = "fitted" if each.is_fitted else f"{100 * each.error:+.0f} %"
        shown = f"{each.milliseconds:g} / {each.predicted:.1f} ({how})"
        rows.setdefault((each.cluster, each.gpus), []).append(shown)
    return markdown(
        ["cluster", "GPUs", *METHODS],
        [[cluster, str(gpus), *row] for (cluster, gpus), row in rows.items()],
    )


if __name__ == "__main__":
    write_lines(HERE, (each._asdict() for each in figures()), FILE)
    print(table())
    held_out = [abs(each.error) for each in read() if not each.is_fitted]
    print(f"held out: median {np.median(held_out):.3f}, worst {max(held_out):.3f}")
