"""Runs decentralized Adam, its accumulated variant and all-reduce for K steps."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import jaxdec
from experiments import logistic

NODES = 8
SPLITS = {"IID": False, "by label": True}
TOPOLOGIES: dict[str, dict[str, Any]] = {"ring": {}, "one_peer_exponential": {"symmetric": True}}
METHODS: dict[str, dict[str, Any]] = {
    "decentralized_adamw": {},
    "accumulated_adamw": {"window": 4},
    "allreduce": {"optimizer": "adamw"},
}
SCALE = 0.3  # γ = SCALE / √K


def lines(horizons: Sequence[int], seeds: Sequence[int]) -> Iterator[dict[str, Any]]:
    for method, (graph, fields), split, K, seed in itertools.product(
        METHODS, TOPOLOGIES.items(), SPLITS, horizons, seeds
    ):
        topology = jaxdec.topology.by_name(graph, NODES, **fields)
        if method == "allreduce" and graph != "ring":
            continue  # All-reduce does not depend on the graph.
        tx = jaxdec.algorithms.by_name(
            method, jaxdec.Gossip(topology), learning_rate=SCALE / K**0.5, **METHODS[method]
        )
        data = logistic.examples(NODES, seed, by_label=SPLITS[split])
        steps = K // topology.period * topology.period
        yield {
            "method": method,
            "topology": graph,
            "split": split,
            "steps": K,
            "seed": seed,
            "gradient": logistic.mean_squared_gradient(tx, data, steps, seed, topology.period),
        }
