"""Tests that each interface spells the fields in a message, and leaves the user's text alone."""

import ast
import re
from concurrent import futures

import numpy as np
import pytest

import jaxdec
from jaxdec import errors
from jaxdec.config.validate import validate
from jaxdec.errors import ConfigError
from tests import ROOT

PACKAGE = ROOT / "jaxdec"
# They serve only commands, or quote a command or a line of a config file.
LITERAL = (
    "cli.py",
    "config/reads.py",
    "config/variants.py",
    "contrib/finetuning/preview.py",
    "data/vision/imagenet_files.py",
    "distributed/launchers.py",
    "planning/",
    "studies/sweep",
    "tools/",
    "trainer/epochs.py",
    "workdir/remedies.py",
)


def fit(**options):
    jaxdec.fit(np.ones(()), lambda w, x: w * x.sum(), train=np.ones(128), steps=1, **options)


def test_fit_names_a_keyword_and_a_config_its_field():
    with pytest.raises(ConfigError, match=r"^batch_size=9 is not divisible by nodes=2;"):
        fit(nodes=2, batch_size=9)
    config = jaxdec.default_config()
    config.update(nodes=2, batch_size=9)
    with pytest.raises(ConfigError, match=r"^config.batch_size=9 .* by config.nodes=2;"):
        validate(config)


@pytest.mark.parametrize(
    ("options", "start"),
    [
        ({"lift": "config.v2 --workdir"}, "lift='config.v2 --workdir' is unknown"),
        ({"workdir": "s3://a config.v2"}, "workdir=s3://a config.v2 is not a supported URL"),
        ({"outer": {"optimizer"}}, "outer must be an optax transform .* got {'optimizer'}"),
    ],
)
def test_a_value_is_quoted_as_it_was_given(options, start):
    with pytest.raises(ConfigError, match=f"^{start}"):
        fit(**options)


def test_a_spelling_reaches_other_threads():
    with errors.spelling(errors.as_keyword), futures.ThreadPoolExecutor(1) as thread:
        assert thread.submit(errors.setting, "nodes").result() == "nodes"


def _at_import(node):
    """Yields the nodes that are evaluated when a module is imported."""
    yield node
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
    for child in [node.args] if is_function else ast.iter_child_nodes(node):
        yield from _at_import(child)


def test_messages_leave_the_spelling_to_the_interface():
    named = re.compile(r"(?<![\w./])config\.(?!json|py\b)\w|--workdir")
    found = []
    for path in PACKAGE.rglob("*.py"):
        name, tree = path.relative_to(PACKAGE).as_posix(), ast.parse(path.read_text())
        calls = (x for x in _at_import(tree) if isinstance(x, ast.Call))
        found += [
            (name, x.lineno) for x in calls if ast.unparse(x.func) in ("flag", "setting", "spelled")
        ]
        if not name.startswith(LITERAL):
            docstrings = {x.value for x in ast.walk(tree) if isinstance(x, ast.Expr)}
            texts = (x for x in ast.walk(tree) if isinstance(x, ast.Constant))
            found += [
                (name, x.lineno)
                for x in texts
                if x not in docstrings and named.search(str(x.value))
            ]
    assert found == []
