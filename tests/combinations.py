"""Chooses which combinations of a cross product are in the fast tests."""

import itertools
import math

import pytest


def covering(cases, *factors, each=1):
    """Returns every combination of a case and the factors, for `pytest.mark.parametrize`.

    Each case is fast with `each` settings of the factors, and the settings take turns. The other
    combinations are marked slow. A case that is a tuple gives several arguments.
    """
    settings = list(itertools.product(*factors))
    # Consecutive turns differ in every factor, and reach all settings.
    strides = itertools.count(len(factors[-1]) + 1)
    stride = next(x for x in strides if math.gcd(x, len(settings)) == 1)
    found = []
    for i, case in enumerate(cases):
        fast = {turn * stride % len(settings) for turn in range(i * each, (i + 1) * each)}
        for j, setting in enumerate(settings):
            arguments = *(case if isinstance(case, tuple) else [case]), *setting
            found.append(pytest.param(*arguments, marks=() if j in fast else pytest.mark.slow))
    return found
