"""The recipe small_batches, many runs in one program: a thousand take minutes."""

import functools
import itertools
import json
import pathlib
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.progress import track

import jaxdec
from configs.small_batches import CHARACTERS, CONTEXT, initial, loss
from experiments.study import Results
from jaxdec import algorithms
from jaxdec._typing import PyTree
from jaxdec.data import stdlib

TOGETHER = 4  # runs a program; more no longer fit a core's cache
TESTED = 40_000  # windows of either half of the test files


class Text(NamedTuple):
    """Python's own source as characters; windows of CONTEXT + 1 for validation and test."""

    train: jax.Array  # uint8 [characters]
    valid: jax.Array  # uint8 [TESTED, CONTEXT + 1]; the first half of the test files
    test: jax.Array  # likewise, the second


@functools.cache
def text() -> Text:
    """The files that `jaxdec data prepare stdlib` takes, divided as there."""
    files = list(stdlib.source_files(pathlib.Path(sysconfig.get_path("stdlib"))).values())
    held = stdlib.divide(np.array([len(file) for file in files]))
    train, test = (
        np.minimum(np.concatenate(list(itertools.compress(files, part))), CHARACTERS - 1)
        for part in (~held, held)
    )

    def windows(half: np.ndarray) -> jax.Array:
        starts = np.linspace(0, len(half) - CONTEXT - 1, TESTED).astype(int)
        return jnp.asarray(half[starts[:, None] + np.arange(CONTEXT + 1)])

    return Text(jnp.asarray(train), *map(windows, np.array_split(test, 2)))


def of_windows(params: PyTree, windows: jax.Array) -> jax.Array:
    """The recipe's loss."""
    return loss(params, {"inputs": windows[:, :-1], "labels": windows[:, 1:]})


def schedule(rate: jax.Array, steps: int) -> optax.Schedule:
    """A warm-up over a tenth of the steps, then a cosine to a tenth of the rate."""
    shape = optax.warmup_cosine_decay_schedule(0.0, 1.0, steps // 10, steps, 0.1)
    return lambda step: rate * shape(step)


@functools.cache
def program(name: str, graph: str, nodes: int, batch: int, steps: int) -> Callable[..., jax.Array]:
    """Train runs that differ in seed, rate, β₂ and window alone.

    Args:
      name: of the algorithm.
      graph: the name of a topology.
      nodes: how many.
      batch: examples a node and step, drawn anew from the whole text.
      steps: at least so many are taken, a multiple of the graph's period.

    Returns:
      (seeds, rates, β₂s, windows, text) → losses [runs, 2] of the mean models, in nats.
    """
    topology = jaxdec.topology.by_name(graph, nodes)
    gossip = jaxdec.Gossip(topology)
    make = {
        "allreduce": lambda rate, b2, _: algorithms.allreduce(gossip, rate, "adamw", b2=b2),
        "decentralized_adamw": lambda rate, b2, _: algorithms.decentralized_adamw(
            gossip, rate, b2=b2
        ),
        "accumulated_adamw": lambda rate, b2, window: algorithms.accumulated_adamw(
            gossip, rate, window, b2=b2
        ),
    }[name]

    def train(
        node: jax.Array, seed: jax.Array, rate: Any, b2: Any, window: Any, characters: jax.Array
    ) -> PyTree:
        tx = make(schedule(rate, steps), b2, window)
        key = jax.random.fold_in(jax.random.key(seed), node)

        def period(first: jax.Array, carry: Any) -> Any:
            params, state = carry
            for phase in range(topology.period):
                draw = jax.random.fold_in(key, first * topology.period + phase)
                starts = jax.random.randint(draw, (batch,), 0, len(characters) - CONTEXT)
                windows = characters[starts[:, None] + jnp.arange(CONTEXT + 1)]
                gradient = jax.grad(of_windows)(params, windows)
                updates, state = tx.update(gradient, state, params, phase=phase)
                params = optax.apply_updates(params, updates)
            return params, state

        params = initial(jax.random.key(seed))
        periods = -(-steps // topology.period)
        params, _ = jax.lax.fori_loop(0, periods, period, (params, tx.init(params)))
        return jax.lax.pmean(params, "node")

    def run(seed: Any, rate: Any, b2: Any, window: Any, text: Text) -> jax.Array:
        every = jax.vmap(train, (0, *[None] * 5), None, axis_name="node")
        params = every(jnp.arange(nodes), seed, rate, b2, window, text.train)
        return jnp.stack([of_windows(params, text.valid), of_windows(params, text.test)])

    return jax.jit(jax.vmap(run, (0, 0, 0, 0, None)))


def train(added: Iterable[dict[str, Any]], folder: pathlib.Path) -> None:
    """Do the runs that folder/results.jsonl lacks.

    Args:
      added: what each overrides of a config: nodes, batch_size, steps, seed, and the algorithm's
        name, learning_rate, b2 and window.
      folder: gets a line of results.jsonl for each, with valid/loss and eval/loss.
    """
    done = Results(folder)
    missing = sorted((each for each in added if each not in done), key=_program)
    programs = [
        (which, each)
        for which, alike in itertools.groupby(missing, _program)
        for each in _few(alike)
    ]
    for which, runs in track(programs, "programs", transient=True):
        # What is missing to TOGETHER is done twice: one shape, one compilation.
        filled = (runs * TOGETHER)[:TOGETHER]
        columns = [
            np.array([each[field] for each in filled])
            for field in ("seed", "algorithm.learning_rate", "algorithm.b2")
        ]
        columns.append(np.array([each.get("algorithm.window") or 1 for each in filled]))
        losses = program(*which)(*columns, text())
        with (folder / "results.jsonl").open("a") as file:
            for overrides, (valid, test) in zip(runs, losses.tolist(), strict=False):
                line = {"overrides": overrides, "valid/loss": valid, "eval/loss": test}
                file.write(json.dumps(line) + "\n")


def _program(overrides: dict[str, Any]) -> tuple[str, str, int, int, int]:
    """What `program` compiles for a run."""
    nodes = overrides["nodes"]
    batch = overrides["batch_size"] // nodes
    graph = overrides.get("topology.name", "one_peer_exponential")
    return overrides["algorithm.name"], graph, nodes, batch, overrides["steps"]


def _few(runs: Iterable[Any]) -> Iterator[list[Any]]:
    """TOGETHER at a time."""
    runs = iter(runs)
    while chunk := list(itertools.islice(runs, TOGETHER)):
        yield chunk
