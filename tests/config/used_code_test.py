"""An edit changes the identity of exactly the runs that it can affect, or else of more."""

import pytest

import jaxdec
from jaxdec.config import serialization, task, used_code

FILE = """
import jaxdec, helpers, helpers as h
from helpers import scaled as times
BETA, SIZE = 0.9, 8
RATES = dict(a=1)
def mine(gossip, rate): return times(BETA)
def other(gossip, rate): return 1
jaxdec.algorithms.register("mine", mine)
jaxdec.algorithms.register("other", other)
def task(config): return helpers.load()
def sweep(add): add(RATES)
"""
HELPERS = "def scaled(x): return 2 * x\ndef load(): return 3\n"
ALL = ["dsgd", "mine", "other"]


def digest(name, source, helpers):
    config = jaxdec.default_config()
    config.update(task={"file": "a.py", "source": source}, algorithm={"name": name})
    return used_code.digest(config, {"helpers": helpers})


@pytest.mark.parametrize(
    ("old", "new", "affected"),
    [
        ("0.9", "0.5", ["mine"]),
        ("2 * x", "3 * x", ["mine"]),
        ("return 1", "return mine", ["other"]),
        ("return 3", "return 4", ALL),
        ("a=1", "a=2", []),
        ("def task", "import optax\njaxdec.algorithms.register('new', optax.sgd)\ndef task", []),
        ("def task", "X = draw()\ndef task", ALL),
        ("def task", "@patch\ndef unused(): ...\ndef task", ALL),
        ("def task", "helpers.N = 1\ndef task", ALL),
        ("def task", "import plugin\ndef task", ALL),
        ("def task", "for x in 'ab': jaxdec.algorithms.register(x, mine)\ndef task", ALL),
    ],
)
def test_an_edit_affects_the_runs_that_use_it(old, new, affected):
    edited = FILE.replace(old, new), HELPERS.replace(old, new)
    assert [x for x in ALL if digest(x, FILE, HELPERS) != digest(x, *edited)] == affected


@pytest.mark.parametrize(
    "template",
    [
        "{}\ndef task(config): return 1",
        "def task(config):\n  {}\n  return 1",
        "def task(config):\n  class A:\n    x = 1\n    {}\n  return A",
        "def task(config):\n  async def f():\n    {}\n    pass\n  return f",
    ],
)
def test_comments_and_docstrings_are_no_edit(template):
    def digests(line):
        source = template.format(line)
        label = task.label({"file": "a.py", "source": source})
        return label, digest("dsgd", source, ""), digest("dsgd", "from helpers import task", source)

    assert digests("'Eror.'") == digests("'Error.'  # A comment.") == digests("")
    assert not set(digests("print('Error.')")) & set(digests(""))


@pytest.mark.parametrize("scope", ["", "get_config.<locals>."])
def test_a_class_that_the_config_holds_counts(scope):
    config = jaxdec.default_config()
    config.model.head = type("Head", (), {"__qualname__": f"{scope}Head"})
    code = "def get_config():\n  " * bool(scope) + "class Head: size = {}"
    found = set()
    for size in (1, 2):
        config.task.update(file="a.py", source=FILE + code.format(size))
        found |= {used_code.digest(x) for x in (config, serialization.fields_of(config))}
    assert len(found) == 2


def test_a_function_named_sweep_counts_if_a_method_calls_it():
    source, helpers = FILE.replace("times(", "helpers.sweep("), f"{HELPERS}def sweep(x): return 5"
    assert digest("mine", source, helpers) != digest("mine", source, helpers.replace("5", "6"))


@pytest.mark.parametrize("call", ["getattr(jaxdec, x)", "run(helpers)", "run(h)", "globals()[x]"])
def test_code_that_may_reach_any_name_depends_on_all(call):
    source = FILE.replace("helpers.load()", call)
    assert digest("dsgd", source, HELPERS) != digest("dsgd", source, HELPERS.replace("2", "5"))
    assert digest("dsgd", source, HELPERS) == digest(
        "dsgd", source.replace("add(R", "f(R"), HELPERS
    )
