"""A function's description changes with the code and values that it reaches, and not with state."""

import time

import pytest

from jaxdec.config import used_objects
from jaxdec.config.used_objects import describe, is_same, stored

HEAD = "import argparse, dataclasses, functools, jax, jaxdec, numpy as np\n"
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


def made(source, **scope):
    exec(compile(HEAD + source, "script.py", "exec"), scope := scope | {"__name__": "script"})
    return scope["f"]


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_is_noticed(name):
    one, again, two = (describe(made(EDITS[name].replace("K", k))) for k in "112")
    assert is_same(stored(one), again)
    assert not is_same(stored(one), two)


def test_layout_names_unused_code_and_the_time_do_not_count():
    plain = made("def f(p): return p in {'a', 'b'} or p > START", START=time.time() - 9.87654)
    source = (
        "unused = 3\n\ndef g(p):\n  'A docstring.'\n  return p in {'b', 'a'} or p > START\nf = g"
    )
    assert is_same(stored(describe(plain)), describe(made(source, START=time.time() - 0.12345)))


def test_what_a_call_changes_is_state():
    source = "seen, n, k = [], 0, K\ndef f(p):\n  global n\n  n += k\n  seen.append(p)"
    f = made(source.replace("K", "1"))
    f("an earlier run")
    before = describe(f)
    f("this run")
    saved = stored(used_objects.without_state(before, describe(f)))
    assert [is_same(saved, describe(made(source.replace("K", k)))) for k in "12"] == [True, False]
    assert is_same(saved, describe(f))


def test_an_attribute_that_a_call_adds_hides_no_edit():
    source = "class A:\n  def __call__(self, p): self.last = p * K\nf = A()"
    before = describe(f := made(source.replace("K", "1")))
    f(3)
    saved = stored(used_objects.without_state(before, describe(f)))
    assert [is_same(saved, describe(made(source.replace("K", k)))) for k in "12"] == [True, False]


def test_an_imported_module_counts_by_its_file(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    f, found = made("def f(p):\n  from later import g\n  return g()"), []
    for text in ("1", "1  # A comment.", "2"):
        (tmp_path / "later.py").write_text(f"def g(): return {text}")
        found.append(describe(f))
    assert found[0] == found[1] != found[2]


def test_a_source_that_may_hide_code_has_no_digest():
    source = "def rows():\n  while True: yield K\nf = rows()"
    one, again, two = (used_objects.of_source(made(source.replace("K", k))) for k in "112")
    assert one == again != two
    assert used_objects.of_source(map(abs, [1])) is None
