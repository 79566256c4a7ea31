"""Fits Muon to a run's model, and describes which parameters it updates."""

import dataclasses
import math
import re
from collections.abc import Iterator

from jaxdec._typing import PyTree
from jaxdec.algorithms.matrices import NO_MATRIX
from jaxdec.algorithms.muon import EMBEDDINGS_AND_HEADS, LOCAL_MUON, Choice, Chosen
from jaxdec.config import factories
from jaxdec.config.settings import AlgorithmSettings
from jaxdec.errors import first_few
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.tasks.objective import Objective

_SHOWN = 12  # Kinds of parameters in a line.


def name_of(settings: AlgorithmSettings) -> str | None:
    """Returns "muon" or "muon_adamw" if that is the algorithm, or an all-reduce's optimizer."""
    name = settings.options.get("optimizer") if settings.name == "allreduce" else settings.name
    return name if name in LOCAL_MUON else None


def choice(settings: AlgorithmSettings) -> Choice:
    """Returns how an algorithm with Muon chooses between Muon and Adam."""
    default = None if name_of(settings) == "muon" else EMBEDDINGS_AND_HEADS
    options = settings.options
    return Choice(options.get("adam_for", default), options.get("matrix_axes", ""))


def for_model(algorithm: Algorithm, objective: Objective) -> Algorithm:
    """Returns a run's Muon, which by default multiplies in bfloat16 if the model does.

    The optimizer cannot see that by itself, because it gets float32 copies of the parameters.

    Raises:
      ConfigError: `config.algorithm.matrix_axes` does not fit the model.
    """
    named = algorithm.settings.algorithm
    with factories.as_config_error():
        choice(named)(objective.pure.params)
    if "dtype" in named.options or "bfloat16" not in objective.product_dtypes:
        return algorithm
    named = dataclasses.replace(named, options={**named.options, "dtype": "bfloat16"})
    settings = dataclasses.replace(algorithm.settings, algorithm=named)
    return dataclasses.replace(algorithm, settings=settings)


def describe(algorithm: Algorithm, params: PyTree) -> Iterator[str]:
    """Yields a line each on the parameters of Muon and of Adam, if the algorithm has both."""
    named = algorithm.settings.algorithm
    if name_of(named) is None:
        return
    chosen = choice(named)(params)
    muon = f"Muon in {named.options['dtype']}" if "dtype" in named.options else "Muon"
    yield _line(muon, [each for each in chosen if each.layout != NO_MATRIX])
    yield _line("Adam", [each for each in chosen if each.layout == NO_MATRIX])


def _line(optimizer: str, chosen: list[Chosen]) -> str:
    kinds = list(dict.fromkeys(map(_kind, chosen)))
    count = sum(math.prod(each.shape) for each in chosen)
    listed = f": {first_few(kinds, _SHOWN)}" if kinds else ""
    return f"{optimizer} updates {count:,} parameters{listed}"


def _kind(chosen: Chosen) -> str:
    """Returns the end of a parameter's name, without the numbers of layers."""
    name = re.sub(r"(?<=[._])\d+(?=\.)", "*", chosen.name.removesuffix(".value"))
    name = ".".join(name.split(".")[-2:])
    return name if chosen.layout in (NO_MATRIX, "io") else f"{name} ({chosen.layout})"
