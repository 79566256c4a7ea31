"""However a step observes its number, it never runs the program of a step that differs."""

import copy
import decimal
import fractions
import json
import math
import operator
import pickle
import random
import struct
import zlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.xla.calls.watched_step import steps_like

STEPS = 6


def _method(name):
    """Returns a use of an attribute of `int`, with the first arguments that it accepts."""

    def use(x):
        found = getattr(x, name, None)
        if not callable(found):
            return found
        for args in ((), (3,), ("03d",), (b"a",), ("real",)):
            try:
                return found(*args)
            except (TypeError, ValueError):
                continue
            except ZeroDivisionError:
                return "infinite"
        raise AssertionError(f"int.{name} needs other arguments")

    return use


def _or_default(x):
    try:
        return 1 // x
    except ZeroDivisionError:
        return "infinite"


_OF_CLASS = {"__new__", "__doc__", "__getattribute__"}
METHODS = {name: _method(name) for name in sorted(vars(int).keys() - _OF_CLASS)}
_FUNCTIONS = (
    *(abs, ascii, bin, bool, bytearray, bytes, chr, complex, float, format, hash, hex, int, oct),
    *(range, repr, round, str, copy.copy, copy.deepcopy, decimal.Decimal, fractions.Fraction),
    *(math.ceil, math.factorial, math.sqrt, math.trunc, operator.index, np.float32, np.sqrt),
)
BUILT_INS = (
    {f.__name__: f for f in _FUNCTIONS}
    | {
        "f-string": lambda x: f"epoch_{x // 2}",
        "padded": lambda x: f"{x % 3:02d}",
        "%s": lambda x: "%s" % x,  # noqa: UP031
        "%d": lambda x: "%d" % x,  # noqa: UP031
        "in a list": lambda x: str([x]),
        "json": lambda x: json.dumps(x, default=str),
        "pickle": lambda x: pickle.loads(pickle.dumps(x)),
        "struct": lambda x: struct.pack("i", x),
        "random": lambda x: random.Random(x).random(),
        "divmod": lambda x: divmod(x, 4),
        "pow": lambda x: (pow(x, 2, 5), pow(2, x)),
        "min": lambda x: (min(x, 2), max(x, 4)),
        "sum": lambda x: sum([x], x),
        "sorted": lambda x: sorted([x, 2])[0] == 2,
        "slice": lambda x: "abcdefgh"[:x],
        "repeat": lambda x: "a" * x,
        "enumerate": lambda x: list(enumerate("a", x)),
        "dict": lambda x: {2: "a"}.get(x),
        "in a range": lambda x: x in range(2, 4),
        "by zero": lambda x: _or_default(x) == 0,
        "overflow": lambda x: (x + (2**63 - 3)) % 5,
    }
)
USES = METHODS | BUILT_INS


def _number(value):
    """Returns a number in [0, 1) that tells the values of a use apart."""
    return zlib.crc32(repr(value).encode()) % 4093 / 4096


@pytest.mark.parametrize("name", USES)
def test_steps_are_alike_only_if_they_observe_the_same(name):
    expected = np.array([_number(USES[name](t)) for t in range(STEPS)])
    for t in range(STEPS):
        # Unlike `_number`, a comparison is no read of its own unless the use returns a stand-in.
        alike = steps_like(lambda x, t=t: USES[name](x) == USES[name](t), np.arange(STEPS), t)
        assert alike is None or (alike[t] and (expected[alike] == expected[t]).all())


def test_text_shares_the_steps_that_have_the_same():
    alike = steps_like(BUILT_INS["f-string"], np.arange(STEPS), 1)
    assert alike.tolist() == [True] * 2 + [False] * 4


def _late(use, phase):
    """Uses a number that is equal in the first steps, which are all that `Lifted` verifies."""
    return _number(use(phase // 2 % 3))


@pytest.mark.weekly("__[!fr]*", "__r[!e]*", "[!_f]*", "f[!-]*")
@pytest.mark.parametrize("name", USES)
def test_simulate_equals_itself_without_sharing(name):
    def results(**options):
        step = jaxdec.nodes.simulate(lambda x, *, phase: x + _late(USES[name], phase), **options)
        return [step(np.zeros(1, "f"), phase=t).item() for t in range(STEPS)]

    expected = [_late(USES[name], t) for t in range(STEPS)]
    assert results() == results(disable_passes="shared_executables") == expected


def _fit(rate, steps=STEPS, **options):
    """Returns the sum of `rate(phase)` over the steps of a run."""

    def method(gossip):
        def update(grads, state, params, *, phase, **_):
            return jax.tree.map(lambda d: d + rate(phase), gossip(params, phase)), state

        return optax.GradientTransformationExtraArgs(lambda params: (), update)

    options |= dict(nodes=2, steps=steps, batch_size=2, lift="simulate", verbose=False)
    train = np.zeros(8, "f")
    loss = lambda w, x: jnp.mean(w * x)  # noqa: E731
    return float(jaxdec.fit(jnp.zeros(()), loss, train=train, optimizer=method, **options).model)


@pytest.mark.slow
@pytest.mark.weekly("[!f]*", "f[!-]*")
@pytest.mark.parametrize("name", USES)
def test_fit_equals_itself_without_sharing(name):
    def rate(phase):
        return _late(USES[name], phase)

    expected = sum(map(rate, range(STEPS)))
    assert _fit(rate) == _fit(rate, disable_passes="shared_executables") == expected


@pytest.mark.slow
def test_text_keys_need_to_cover_only_the_run():
    rates = {"epoch_0": 0.5, "epoch_1": 0.25, "epoch_2": 2.0}
    assert _fit(lambda phase: rates[f"epoch_{phase // 2}"]) == 5.5


@pytest.mark.slow
def test_text_that_needs_too_many_programs_warns():
    with pytest.warns(UserWarning, match="turns phase into text"):
        _fit(lambda phase: {"3": 1.0}.get(str(phase), 0.0), max_executables=2)


@pytest.mark.slow
def test_a_method_that_only_prints_the_step_keeps_its_branches():
    def rate(phase):
        print("tracing", phase)
        return 1.0 if phase % 2 == 0 else 0.0

    with pytest.warns(UserWarning, match="turns phase into text"):
        assert _fit(rate, max_executables=2) == STEPS / 2
