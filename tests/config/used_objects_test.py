"""A function's description changes with the code and values that it reaches, and not with state."""

import dataclasses
import os
import subprocess
import sys
import threading
import types

import pytest

from jaxdec.config import used_objects
from jaxdec.config.used_objects import describe
from jaxdec.identity import functions

HEAD = """import argparse, collections, dataclasses, datetime, functools, re, time
import flax.linen as nn, jax, jaxdec, numpy as np, pandas
from flax import nnx
"""
# Each defines `f`, and has a K that an edit changes.
EDITS = {
    "constant": "def f(p): return p > K",
    "global": "LIMIT = K\nf = lambda p: p > LIMIT",
    "helper": "def g(): return [x * K for x in range(3)]\ndef f(p): return g()",
    "closure": "f = (lambda k: lambda p: p > k)(K)",
    "default": "def f(p, *, k=K): return k",
    "partial": "f = functools.partial(max, K)",
    "array": "X = np.full(9, K)\ndef f(p): return X",
    "flags": "args = argparse.Namespace(k=K)\ndef f(p): return args.k",
    "long list": "X = [0] * 99 + [{'a': K}]\ndef f(p): return X",
    "jitted": "g = jax.jit(lambda x: x * K)\ndef f(p): return g(p)",
    "attribute": "class A:\n def __call__(self, p): return self.k\nf = A()\nf.k = K",
    "base class": "class A:\n def g(self): return K\nclass B(A):\n def h(self): ...\nf = B().h",
    "built in": "f = jaxdec.EarlyStopping(patience=K)",
}
# Each is the value of the variable `x` that `f` reads.
VALUES = {
    "near the clock": "int(time.time() / 1e6) * 1e6 + K / 7",
    "one of many": "['no' if i == K else 'yes' for i in range(3000)]",
    "long dict": "{str(i): np.full(2, i == K) for i in range(99)}",
    "long set": "{str(i) for i in range(K, 99 + K)}",
    "tuple keys": "{('a', K): 0}",
    "order of keys": "dict.fromkeys('aba'[K - 1 :])",
    "set of tuples": "{('a', 'b'), ('c', K), frozenset('xyz')}",
    "table": "pandas.DataFrame({'y': [K, 5], 'text': ['a', 'b']})",
    "objects": "np.array([[K], 'a'], object)",
    "mask": "np.ma.array([5, 6], mask=[K == 1, False])",
    "pattern": "re.compile('a' * 300 + 'K')",
    "date": "datetime.date(2020, 1, K)",
    "generator": "np.random.default_rng(K)",
    "key": "jax.random.key(K)",
    "setting of a layer": "nnx.Dropout(0.K, rngs=nnx.Rngs(0))",
    "nnx": "nnx.Sequential(nnx.Linear(2, 2, rngs=nnx.Rngs(K)), nnx.relu)",
    "linen": "nn.Sequential([nn.Dense(K), nn.relu])",
}
EDITS |= {name: f"x = {value}\ndef f(p): return x" for name, value in VALUES.items()}


def made(source, **scope):
    exec(compile(HEAD + source, "script.py", "exec"), scope := scope | {"__name__": "script"})
    return scope["f"]


def digests():
    return [functions.stored(describe(made(x.replace("K", "1")))) for x in EDITS.values()]


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_is_noticed(name):
    one, again, two = (describe(made(EDITS[name].replace("K", k))) for k in "112")
    assert functions.change(functions.stored(one), again) is None
    change = functions.change(functions.stored(one), two)
    assert change.startswith("variable x" if name in VALUES else "")


@pytest.mark.slow
def test_another_process_has_the_same_digests():
    program = f"from {__name__} import digests; print(digests())"
    env = os.environ | {"PYTHONHASHSEED": "7"}
    printed = subprocess.check_output([sys.executable, "-c", program], env=env, text=True)
    assert printed.strip() == str(digests())


def test_layout_names_and_unused_code_do_not_count():
    plain = made("def f(p): return p in {'a', 'b'}")
    other = made("unused = 3\n\ndef g(p):\n  'A docstring.'\n  return p in {'b', 'a'}\nf = g")
    assert functions.stored(describe(plain)) == functions.stored(describe(other))


def test_what_cannot_be_hashed_is_named():
    found = describe(made("def f(p): return x", x=types.SimpleNamespace(lock=threading.Lock())))
    assert functions.change(functions.stored(found), found) == "variable x.lock cannot be hashed"


@pytest.mark.parametrize(
    "source",
    [
        "seen, n, k = [], 0, K\ndef f(p):\n  global n\n  n += k\n  seen.append(p)",
        "class A:\n  def __call__(self, p): self.last = p * K\nf = A()",
    ],
)
def test_what_a_call_changes_is_state_and_hides_no_edit(source):
    before = describe(f := made(source.replace("K", "1")))
    f(3)
    state = functions.state(before, describe(f))
    saved = functions.stored(functions.without(before, state))
    others = f, *(made(source.replace("K", k)) for k in "12")
    changes = [functions.change(saved, functions.without(describe(x), state)) for x in others]
    assert list(map(bool, changes)) == [False, False, True]


def test_an_imported_module_counts_by_its_file(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    f, found = made("def f(p):\n  from later import g\n  return g()"), []
    for text in ("1", "1  # A comment.", "2"):
        (tmp_path / "later.py").write_text(f"def g(): return {text}")
        found.append(functions.stored(describe(f)))
    assert found[0] == found[1] != found[2]


def test_a_source_that_may_hide_code_has_no_digest():
    source = "def rows():\n  while True: yield K\nf = rows()"
    one, again, two = (used_objects.of_source(made(source.replace("K", k))) for k in "112")
    assert one == again != two
    assert used_objects.of_source(map(abs, memoryview(b"a"))) is None


def test_the_fields_of_an_annotated_class_count():
    @dataclasses.dataclass
    class Above:
        limit: float

        def __call__(self, x: float) -> bool:
            return x > self.limit

    before, now = (describe(Above(limit)) for limit in (1, 2))
    assert all(x.digest is not None for x in now.values())
    assert [path for path in now if now[path].digest != before[path].digest] == [(".limit",)]
