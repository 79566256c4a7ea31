"""A task: what is trained, on which data, and by which loss; as objects, or in a file."""

import ast
import dataclasses
import hashlib
import importlib.util
import pathlib
import sys
import types
from collections.abc import Callable
from typing import Any

from ml_collections import ConfigDict

from jaxdec.errors import ConfigError

# What config.task.file says of a run whose task no file defines.
OBJECTS = "jaxdec.fit"


@dataclasses.dataclass(frozen=True)
class Task:
    """A model, its loss and its data.

    Attributes:
      model: an `nnx.Module`, a Linen module, any pytree of arrays and NNX modules, or a
        `jaxdec.Stateful`.
      loss: `loss(model, batch)` of one node: a scalar, or (a scalar, a dict of metrics). One whose
        signature names `train` or `key` is given them; `key` is the node's, for this step. A metric
        called "weight" (tokens that count, say) weighs batches; without it, their examples do. One
        called "loss" is reported in place of what is minimized, such as a loss without penalties.
        With explicit state, it returns (a scalar, metrics, the new state).
      train: a dict of arrays, an indexable source, an iterator of batches, or
        `jaxdec.each_node(load)`.
      test: likewise, without `each_node`; None: nothing is tested.
      scores: of the final mean model, by name: `scores(model)`, such as {"bleu": ...}.
      trainable: an NNX filter of what is trained, such as `nnx.LoRAParam`; None: all parameters.
    """

    model: Any
    loss: Callable[..., Any]
    train: Any
    test: Any = None
    scores: Callable[[Any], dict[str, Any]] | None = None
    trainable: Any = None


def record_file(config: ConfigDict, path: str) -> None:
    """Note in a config that its file defines a task, if it does.

    Args:
      config: as the file's `get_config` made it.
      path: of the file.
    """
    source = _read(path)
    if config.task.file is None and hasattr(_module(path, source), "task"):
        config.task.file, config.task.source = path, source


def load(config: ConfigDict) -> Task:
    """The task of the file that a config names.

    Raises:
      ConfigError: the file fails, or its `task(config)` does, or gives something else.
    """
    path = config.task.file
    if path == OBJECTS:
        raise ConfigError(
            "this run was trained by jaxdec.fit, and no file defines its model; call "
            "jaxdec.load(workdir, model=...), or write its task(config) into a config file"
        )
    if config.task.source is None:
        try:
            config.task.source = _read(path)
        except OSError as error:
            raise ConfigError(
                f"config.task.file={path}: {error.strerror}; write a file that defines task(config)"
            ) from error
    make = getattr(_module(path, config.task.source), "task", None)
    if make is None:
        raise ConfigError(
            f"config.task.file={path} defines no task; write def task(config): return "
            "jaxdec.Task(model=..., loss=..., train=..., test=...)"
        )
    try:
        found = make(config)
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(f"task(config) of {path} failed: {_said(error, path)}") from error
    if not isinstance(found, Task):
        raise ConfigError(
            f"task(config) of {path} returned {type(found).__name__}; write return "
            "jaxdec.Task(model=..., loss=..., train=..., test=...)"
        )
    return found


def announce_stored_code(config: ConfigDict, origin: object) -> None:
    """Tells the user if building a config that was read from `origin` executes Python code."""
    if config.task.file not in (None, OBJECTS):
        print(
            f"note: executing the Python code of {config.task.file} stored in {origin}; "
            "jaxdec.load_arrays reads a workdir without executing anything",
            file=sys.stderr,
        )


def label(fields: dict[str, Any]) -> str | None:
    """What tells the task of a saved config from others: its file's name, and a hash of its code.

    Comments do not count, nor do `get_config` and `sweep`, which the config itself tells.

    >>> label({"file": "a/mine.py", "source": "def task(config): ...  # one"})
    'mine.py (...)'
    """
    if fields["source"] is None:
        return fields["file"]
    tree = ast.parse(fields["source"])
    others = ("get_config", "sweep")
    tree.body = [each for each in tree.body if getattr(each, "name", None) not in others]
    if ast.get_docstring(tree) is not None:
        del tree.body[0]
    digest = hashlib.sha256(ast.unparse(tree).encode()).hexdigest()[:8]
    return f"{pathlib.Path(fields['file']).name} ({digest})"


def _read(path: str) -> str:
    """A Python file's text, in the encoding that it declares."""
    return importlib.util.decode_source(pathlib.Path(path).expanduser().read_bytes())


def _module(path: str, source: str) -> types.ModuleType:
    """A config file's module, from its text."""
    module = types.ModuleType(pathlib.Path(path).stem)
    module.__file__ = str(pathlib.Path(path).absolute())
    try:
        exec(compile(source, module.__file__, "exec"), vars(module))
    except Exception as error:
        raise ConfigError(f"{path} cannot be imported: {_said(error, path)}") from error
    return module


def _said(error: Exception, path: str) -> str:
    """An error with the line of the file that it came from."""
    traceback, line = error.__traceback__, None
    while traceback is not None:
        if pathlib.Path(traceback.tb_frame.f_code.co_filename).name == pathlib.Path(path).name:
            line = traceback.tb_lineno
        traceback = traceback.tb_next
    where = "" if line is None else f" (line {line})"
    return f"{type(error).__name__}: {' '.join(str(error).split())}{where}"
