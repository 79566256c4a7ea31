"""Defines `Task`, and loads tasks from users' config files."""

import dataclasses
import functools
import importlib.util
import os
import pathlib
import types
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

import flax.linen as nn
import jax
from flax import nnx
from ml_collections import ConfigDict

from jaxdec import copied_code, storage, topology
from jaxdec._typing import PyTree
from jaxdec.algorithms import table
from jaxdec.config import own_imports, permissions, syntax, trust
from jaxdec.data import Dataset, Examples, synthetic
from jaxdec.data.sources import EachNode
from jaxdec.errors import ConfigError, setting

# The value of `config.task.file` for a run of `fit`, whose task is not defined by a file.
OBJECTS = "jaxdec.fit"
# The config group for a user's own fields whose names jaxdec has taken since. The key of a field in
# another group has a slash, as in "algorithm/scale_to_nodes".
SHADOWED = "shadowed_fields"
VALIDATION = "validation"  # The name of the test set that a study tunes on.
_UNNAMED = "config.py"  # The name of a stored config file that defines no task.
_compile = functools.lru_cache(16)(compile)  # A sweep executes its file twice for each run.


class Lines(list[str]):
    """A value of `Task.scores` that is saved as a text file in the workdir, and is not logged."""

    def save(self, folder: storage.Path, metric: str) -> None:
        """Writes the file of the score that is logged as `metric`."""
        path = folder / f"{metric.removeprefix('eval/')}.txt"
        storage.write_whole(path, "".join(f"{line}\n" for line in self))


class Indexable(Protocol):
    """A dataset with a length and random access, such as an array or a PyTorch or Grain dataset."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> PyTree: ...


type Model = nnx.Module | nn.Module | PyTree
type Loss = Callable[..., jax.Array | tuple[jax.Array, *tuple[PyTree, ...]]]
type Data = Mapping[str, PyTree] | Indexable | Iterable[PyTree]
type Trainable = nnx.filterlib.Filter | PyTree  # A filter, or a tree of booleans.


@dataclasses.dataclass(frozen=True)
class Task:
    """A model, its loss and its data. A config file returns one from `task(config)`.

    Attributes:
      model: An `nnx.Module`, a Linen module, a `jaxdec.Stateful`, or any pytree of arrays and NNX
        modules.
      loss: A function `loss(model, batch)` for one node's batch. It returns a scalar or
        `(scalar, metrics)`. For a model whose state is passed explicitly, such as a
        `jaxdec.Stateful`, it returns `(scalar, metrics, new_state)`. The function may also declare
        the arguments `train` (the training flag), `key` (a PRNG key for this node and step) and
        `step` (the number of completed steps, as a traced integer). `step` is passed only if it has
        no default. A metric named "weight", such as a token count, replaces the number of examples
        as the batch's weight in averages. A metric named "loss" is reported instead of the
        minimized value.
      train: The training data: a dict of arrays, an indexable dataset, an iterable of batches, or
        `jaxdec.each_node(load)`.
      test: The evaluation data, in any format of `train`, or None.
      scores: A function `scores(model)` that returns a dict of expensive metrics, such as BLEU. It
        is called on the final mean model, and on the one that `KeepBest` has kept.
      trainable: An NNX filter that selects the parameters to train, such as `nnx.LoRAParam`. If
        None, all parameters are trained.
      validation: The data on which a sweep chooses its settings, in any format of `test`. Its
        metrics begin with "eval/validation/".
      callbacks: Functions that receive a `Progress` after each evaluation, as for `fit`.

    Examples:
      >>> import numpy as np, jaxdec
      >>> def loss(model, batch):
      ...     return ((batch["x"] @ model["w"]) ** 2).mean()
      >>> task = jaxdec.Task({"w": np.ones(2)}, loss, train={"x": np.ones((128, 2))})
      >>> float(task.loss(task.model, task.train))
      4.0
    """

    model: Model
    loss: Loss
    train: Data | EachNode | Dataset
    test: Data | Examples | None = None
    scores: Callable[[Any], dict[str, Any]] | None = None
    trainable: Trainable = None
    validation: Data | EachNode | None = None
    callbacks: Any = ()

    def __post_init__(self) -> None:
        if not (self.scores is None or callable(self.scores)):
            raise ConfigError(f"scores={self.scores!r} must be a function that takes the model")
        given = self.callbacks
        listed = (given,) if callable(given) else tuple(given or ())
        if not all(callable(each) and not isinstance(each, type) for each in listed):
            raise ConfigError(
                f"callbacks={given!r} must be a list of functions, or of objects such as "
                "jaxdec.EarlyStopping()"
            )
        object.__setattr__(self, "callbacks", listed)


def record_file(config: ConfigDict, path: str) -> None:
    """Stores a config file's source in `config.task`, if the run needs code from that file.

    If the file defines `task`, both its path and its source are stored. If it only registers custom
    algorithms or topologies, only its source is stored.

    Args:
      config: The config that the file's `get_config` returned.
      path: The path of the file.
    """
    source = read(path)
    if config.task.file is not None:
        return
    if hasattr(execute(path, source), "task"):
        config.task.file, config.task.source = path, source
    elif table.NAMES.keys() - table.BUILTIN or topology.NAMES.keys() - topology.BUILTIN:
        config.task.source = source
    else:
        return
    trust_code(config)


def lacks_source(config: ConfigDict) -> bool:
    """Returns whether the user has named a file in `config.task`, which has not been read yet."""
    return config.task.file not in (None, OBJECTS) and config.task.source is None


def read_source(config: ConfigDict) -> None:
    """Stores the source of the file that the user has named in `config.task`."""
    path = config.task.file
    try:
        config.task.source = read(path)
    except OSError as error:
        raise ConfigError(
            f"{setting('task.file')}={path}: {error.strerror}; use a file that defines task(config)"
        ) from error
    trust_code(config)


def trust_code(config: ConfigDict) -> None:
    """Allows the source in `config.task` to be executed, also by this user's later processes."""
    if config.task.source is not None:
        trust.grant(config.task.file or _UNNAMED, config.task.source)
        if config.task.file is not None:  # A workdir records this path too.
            trust.grant(absolute(config.task.file), config.task.source)


def repeat_registrations(config: ConfigDict) -> None:
    """Registers a saved run's custom algorithm or topology, if this process does not know it.

    It does so by executing the source of the config file, which is stored in `config.task.source`.
    """
    if config.task.source is None:
        return
    graphs = {config.topology.name, config.topology.outer} - {None}
    is_known = config.algorithm.name in table.NAMES and graphs <= topology.NAMES.keys()
    if not is_known or graphs & topology.REPLACEABLE & topology.BUILTIN:
        execute_stored(config)


def load(config: ConfigDict, watch: Callable[[ConfigDict], None] = lambda _: None) -> Task:
    """Executes the source in `config.task`, and returns the result of its `task(config)`.

    `watch` first receives the copy of the config that this function gets.

    Raises:
      ConfigError: The source is not trusted, it or its `task` function fails, or that does not
        return a `Task`.
    """
    path = config.task.file
    if path == OBJECTS:
        raise ConfigError(
            "this run was trained by jaxdec.fit, and no file defines its model; call "
            "jaxdec.load(workdir, model=...), or define task(config) in a config file"
        )
    make = getattr(execute_stored(config), "task", None)
    if make is None:
        raise ConfigError(
            f"{setting('task.file')}={path} defines no task; add def task(config): return "
            "jaxdec.Task(model=..., loss=..., train=..., test=...)"
        )
    watch(given := _as_written(config))
    try:
        with synthetic.replace_datasets(config.data.synthetic):
            found = make(given)
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(f"task(config) of {path} failed: {format_error(error, path)}") from error
    if not isinstance(found, Task):
        raise ConfigError(
            f"task(config) of {path} returned {type(found).__name__}; it must return "
            "jaxdec.Task(model=..., loss=..., train=..., test=...)"
        )
    return found


def execute_stored(config: ConfigDict) -> types.ModuleType:
    """Executes the source in `config.task`, which may come from a stranger's workdir."""
    path = config.task.file or _UNNAMED
    trust.check(path, config.task.source)
    try:
        return execute(path, config.task.source)
    except ConfigError as error:
        hint = "jaxdec.load_arrays reads a workdir's weights without its code"
        raise ConfigError(f"{error}; {hint}") from error


def _as_written(config: ConfigDict) -> ConfigDict:
    """Returns a copy with the user's fields of `SHADOWED` in the place of jaxdec's."""
    config = config.copy_and_resolve_references()
    if SHADOWED not in config:
        return config
    fields = {**config}
    for key, value in config[SHADOWED].items():
        group, _, name = key.rpartition("/")
        fields |= {group: {**fields[group], name: value}} if group else {name: value}
    return ConfigDict(fields)


def own_arguments(config: ConfigDict, group: str) -> dict[str, Any]:
    """Returns the fields in `SHADOWED` for an algorithm or topology that the user has registered.

    `group` is "algorithm", "outer" or "topology".
    """
    module = topology if group == "topology" else table
    if SHADOWED not in config or config[group].name not in module.NAMES.keys() - module.BUILTIN:
        return {}
    return {
        key.removeprefix(f"{group}/"): value
        for key, value in config[SHADOWED].to_dict().items()
        if key.startswith(f"{group}/") and value is not None
    }


def label(fields: dict[str, Any]) -> str | None:
    """Returns an identifier for a saved task: its file name and a hash of its code.

    The hash ignores comments and docstrings. It also ignores the file's functions `get_config` and
    `sweep`, because the values that they set are saved in the config anyway.

    Examples:
      >>> label({"file": "a/mine.py", "source": "def task(config): ...  # one"})
      'mine.py (...)'
    """
    if fields["source"] is None:
        return fields["file"]
    return f"{pathlib.Path(fields['file'] or _UNNAMED).name} ({_digest(fields['source'])})"


@functools.lru_cache(256)
def _digest(source: str) -> str:
    tree = syntax.parse(source)
    others = ("get_config", "sweep")
    tree.body = [each for each in tree.body if getattr(each, "name", None) not in others]
    return syntax.digest(tree)


def absolute(path: str) -> str:
    """Returns the absolute path of a file that the user has named."""
    return os.path.abspath(os.path.expanduser(path))


def read(path: str) -> str:
    """Reads a Python file in the encoding that it declares, or in a sweep's job its copy."""
    if (source := copied_code.sources.get(absolute(path))) is None:
        source = importlib.util.decode_source(pathlib.Path(path).expanduser().read_bytes())
    permissions.originals[source] = absolute(path)
    return source


def execute(path: str, source: str, name: str | None = None) -> types.ModuleType:
    """Executes the source of a config file that the user has named, and returns it as a module."""
    own_imports.allow_current_folder()
    if path != _UNNAMED:
        own_imports.allow(path)
        own_imports.check_folders(path, source)
    module = types.ModuleType(name or pathlib.Path(path).stem)
    module.__file__ = str(pathlib.Path(path).absolute())
    try:
        exec(_compile(source, module.__file__, "exec"), vars(module))
    except Exception as error:
        raise ConfigError(f"{path} cannot be imported: {format_error(error, path)}") from error
    return module


def format_error(error: Exception, path: str) -> str:
    """Formats an error on one line, with the line number in `path` at which it was raised."""
    traceback, line = error.__traceback__, None
    while traceback is not None:
        if pathlib.Path(traceback.tb_frame.f_code.co_filename).name == pathlib.Path(path).name:
            line = traceback.tb_lineno
        traceback = traceback.tb_next
    where = "" if line is None else f" (line {line})"
    return f"{type(error).__name__}: {' '.join(str(error).split())}{where}"
