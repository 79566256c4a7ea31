"""Trains many runs of the small_batches recipe quickly, by vmapping over hyperparameters."""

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
from jaxdec.data.text import stdlib

TOGETHER = 4  # Runs per vmapped batch. More would not fit in the CPU cache.
TESTED = 40_000  # The number of validation sequences, and of test sequences.


class Text(NamedTuple):
    """The source code of Python's standard library, as training, validation and test data."""

    train: jax.Array  # uint8 [characters]
    valid: jax.Array  # uint8 [TESTED, CONTEXT + 1]; the first half of the test files
    test: jax.Array  # The same shape, from the second half.


@functools.cache
def text() -> Text:
    """Loads and splits the same files as `jaxdec data prepare stdlib`."""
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
    """Returns the recipe's next-character loss on a batch of sequences."""
    return loss(params, {"inputs": windows[:, :-1], "labels": windows[:, 1:]})


def schedule(rate: jax.Array, steps: int) -> optax.Schedule:
    """Returns a schedule with 10 % warm-up and cosine decay to 10 % of the peak rate."""
    shape = optax.warmup_cosine_decay_schedule(0.0, 1.0, steps // 10, steps, 0.1)
    return lambda step: rate * shape(step)


@functools.cache
def program(name: str, graph: str, nodes: int, batch: int, steps: int) -> Callable[..., jax.Array]:
    """Compiles a batch of runs that differ only in seed, learning rate, β₂ and window.

    Args:
      name: The name of the algorithm.
      graph: The name of the topology.
      nodes: The number of nodes.
      batch: The per-node batch size. Examples are sampled from the whole text.
      steps: The number of steps, which is rounded up to a multiple of the graph's period.

    Returns:
      A function from (seeds, rates, β₂ values, windows, text) to the validation and test losses of
      the mean models, in nats, with shape [runs, 2].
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
    """Trains the runs that are missing from `folder`/results.jsonl and appends their losses.

    Args:
      added: Each run's config overrides: nodes, batch_size, steps, seed, and the algorithm's name,
        learning_rate, b2 and window.
      folder: The directory of the results file.
    """
    done = Results(folder)
    missing = sorted((each for each in added if each not in done), key=_program)
    programs = [
        (which, each)
        for which, alike in itertools.groupby(missing, _program)
        for each in _few(alike)
    ]
    for which, runs in track(programs, "programs", transient=True):
        # Pad the batch with repeated runs to avoid compiling another shape.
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
    """Returns the arguments of `program` for a run."""
    nodes = overrides["nodes"]
    batch = overrides["batch_size"] // nodes
    graph = overrides.get("topology.name", "one_peer_exponential")
    return overrides["algorithm.name"], graph, nodes, batch, overrides["steps"]


def _few(runs: Iterable[Any]) -> Iterator[list[Any]]:
    """Yields the runs in lists of at most `TOGETHER`."""
    runs = iter(runs)
    while chunk := list(itertools.islice(runs, TOGETHER)):
        yield chunk
