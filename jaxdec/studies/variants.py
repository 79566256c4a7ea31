"""Builds the `fit` arguments for each configuration, seed and learning rate of a comparison."""

import copy
import dataclasses
import functools
import inspect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from ml_collections import ConfigDict

from jaxdec.config.task import VALIDATION
from jaxdec.data.sources import EachNode
from jaxdec.errors import ConfigError
from jaxdec.loop import batched
from jaxdec.models import builders
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.program import Program
from jaxdec.studies.merging import merge_arguments
from jaxdec.trainer import arguments
from jaxdec.trainer.experiment import Experiment

_Tee = type(itertools.tee([0])[0])


class Variant:
    """One configuration in a comparison: the arguments of `fit`, except seed and learning rate.

    For `counts_held_out`, see `Experiment`. `as_begun` is the result of `repeats.as_begun`.

    Attributes:
      rates: The learning rates to try, sorted from smallest to largest, or [None] if the learning
        rate is not tuned.
      builds_model: Whether the model is given as a function, which each run calls with its seed.
      has_validation: Whether the runs evaluate the argument `validation`.
      restore: The argument `restore`, or None.
    """

    def __init__(
        self,
        shared: Mapping[str, Any],
        overrides: Mapping[str, Any],
        *,
        counts_held_out: bool = False,
        as_begun: Callable[[ConfigDict], ConfigDict] = lambda config: config,
    ):
        given = merge_arguments(shared, overrides)
        for name, instead in {"seed": "seeds", "workdir": "workdir", "verbose": "verbose"}.items():
            if name in given:
                raise ConfigError(
                    f"{name}={given[name]!r} is not allowed, because compare sets {name} for each "
                    f"run; use compare's {instead} argument"
                )
        if given.get("mode", "train") != "train":
            raise ConfigError(
                f"mode={given['mode']!r} is not allowed; remove it, because compare scores its "
                "finished runs again whenever their metrics or test data have changed"
            )
        if (validation := given.pop(VALIDATION)) is not None:
            test = {} if given["test"] is None else {"": given["test"]}
            given["test"] = test | {VALIDATION: validation}
        self.has_validation = validation is not None
        self.rates = _grid(given.pop("learning_rates"))
        self.builds_model = builders.is_builder(given["model"])
        self.restore = given.get("restore")
        self._arguments, self._counts_held_out = given, counts_held_out
        self._as_begun = as_begun

    def experiment(self, seed: int, rate: Any, **others: Any) -> Experiment:
        """Returns the parsed `fit` arguments of a run. `others` replace some of the variant's."""
        given = self._arguments | others
        given |= {name: _rewind_iterators(given[name]) for name in ("train", "test")}
        optimizer, options = given["optimizer"], given.get("algorithm") or {}
        if rate is not None and isinstance(optimizer, str | None):
            options = {"name": options} if isinstance(options, str) else options
            given["algorithm"] = {**options, "learning_rate": rate}
        elif rate is not None:
            given["optimizer"] = _with_rate(optimizer, rate)
        parsed = arguments.parse(**given, seed=seed)
        config = self._as_begun(parsed.config)
        return dataclasses.replace(parsed, config=config, counts_held_out=self._counts_held_out)

    def with_rate(self, program: Program, rate: Any) -> Algorithm:
        """Returns the algorithm of a run with another learning rate, which may be a JAX tracer."""
        if isinstance(self._arguments["optimizer"], str | None):
            return batched.with_named_rate(program, rate)
        return program.algorithm.with_optimizer(self.experiment(0, rate).optimizer)


def replayable(given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the `fit` arguments `given`, with data iterators wrapped to cache their batches.

    Every run of a comparison can then read the same batches, even from a generator.
    """

    def keep(data: Any) -> Any:
        if isinstance(data, EachNode):
            return EachNode(functools.cache(lambda node: keep(data.load(node))))
        if type(data) is dict:
            return {name: keep(each) for name, each in data.items()}
        # The batches are copied because a loader may reuse its buffers.
        return itertools.tee(map(copy.deepcopy, data), 1)[0] if isinstance(data, Iterator) else data

    return {k: keep(v) if k in ("train", "test", VALIDATION) else v for k, v in given.items()}


def _rewind_iterators(data: Any) -> Any:
    """Returns `data` with each cached iterator replaced by a copy that starts at the first batch.

    The cached iterators are the `itertools.tee` objects that `replayable` creates. Any other data
    is returned unchanged.
    """
    if isinstance(data, EachNode):
        return EachNode(lambda node: _rewind_iterators(data.load(node)))
    if type(data) is dict:
        rewound = {name: _rewind_iterators(each) for name, each in data.items()}
        return data if all(rewound[name] is data[name] for name in data) else rewound
    return copy.copy(data) if isinstance(data, _Tee) else data


def _grid(rates: Iterable[float] | None) -> list[float] | list[None]:
    if rates is None:
        return [None]
    try:
        grid = sorted(set(map(float, rates)))
    except (TypeError, ValueError):
        grid = []
    if not grid or not all(0 <= rate < math.inf for rate in grid):
        raise ConfigError(f"learning_rates={rates!r} must list rates, such as [1e-3, 3e-3, 1e-2]")
    return grid


def _with_rate(optimizer: Any, rate: Any) -> Any:
    """Passes the learning rate to a factory, `optimizer(rate)` or `optimizer(gossip, rate)`.

    Returns the optimizer in the first case, and a function of `gossip` in the second.
    """
    if not callable(optimizer):
        raise ConfigError(
            "cannot try learning_rates, because optimizer is already built; pass a function of the "
            "learning rate, such as optimizer=optax.adamw rather than optax.adamw(1e-3)"
        )
    parameters = inspect.signature(optimizer).parameters
    required = [
        x for x in parameters.values() if x.default is x.empty and x.kind < x.VAR_POSITIONAL
    ]
    if "gossip" in parameters or len(required) == 2:
        return lambda gossip: optimizer(gossip, rate)
    return optimizer(rate)
