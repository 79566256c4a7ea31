"""Seeds the random generators from which a dataset draws in a worker process."""

import functools
import gc
import random
import sys
import types
from collections.abc import Iterator
from typing import Any

import numpy as np


class Generators:
    """The global generators of Python, NumPy and PyTorch, and those that `source` refers to."""

    def __init__(self, source: Any):
        self._seeders: list[Any] = [random.seed, np.random.seed]
        if torch := sys.modules.get("torch"):
            self._seeders.append(torch.default_generator.manual_seed)
        for x in _reachable(source):
            if type(x) in (random.Random, np.random.RandomState):
                self._seeders.append(x.seed)
            elif isinstance(x, np.random.Generator):
                self._seeders.append(functools.partial(_seed_bits, x.bit_generator))
            elif torch and isinstance(x, torch.Generator):
                self._seeders.append(x.manual_seed)

    def seed(self, seed: int) -> None:
        """Gives each generator its own stream, which depends only on `seed`."""
        seeds = np.random.SeedSequence(seed).generate_state(len(self._seeders))
        for seeder, own in zip(self._seeders, seeds.tolist(), strict=True):
            seeder(own)


def _seed_bits(bits: Any, seed: int) -> None:
    bits.state = type(bits)(seed).state


def _reachable(source: Any) -> Iterator[Any]:
    """Yields an object, its attributes and methods, the globals that those name, and so on."""
    pending, seen = [source], set()
    while pending:
        x = pending.pop()
        if type(x) in (int, float, str) or id(x) in seen:
            continue
        seen.add(id(x))
        yield x
        is_code = isinstance(x, type | types.FunctionType)
        if isinstance(x, types.ModuleType) or (is_code and _is_installed(x.__module__)):
            continue
        if isinstance(x, types.FunctionType):
            pending += [x.__closure__, x.__defaults__, *map(x.__globals__.get, x.__code__.co_names)]
        else:
            pending += gc.get_referents(x)


@functools.cache
def _is_installed(module: str | None) -> bool:
    """Returns whether a module is a library, whose own generators are not for augmentation."""
    path = getattr(sys.modules.get(str(module)), "__file__", None) or ""
    return "-packages" in path or str(module).partition(".")[0] in sys.stdlib_module_names
