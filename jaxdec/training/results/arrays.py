"""Reads the parameters and history of a run without building its model."""

import dataclasses
from typing import Any

import jax
import numpy as np
from flax.traverse_util import unflatten_dict

from jaxdec import nodes, storage
from jaxdec.errors import ConfigError
from jaxdec.training.checkpointing import frozen
from jaxdec.training.checkpointing.checkpoint import Checkpoints, is_saved
from jaxdec.training.checkpointing.workdir import read_config, read_summary
from jaxdec.training.reporting.metrics import history_of, read_records

Flat = dict[tuple[str, ...], np.ndarray]


@dataclasses.dataclass(frozen=True, repr=False)
class RunArrays:
    """The content of a workdir as nested dicts, keyed as in its checkpoint.

    Attributes:
      step: The step of the newest checkpoint.
      params: The trained parameters, averaged over nodes.
      statistics: The model's state, such as BatchNorm statistics, averaged over nodes.
      frozen: The parameters that were not trained.
      history: Each metric as `{step: value}`.
      summary: The final scores. Empty if the run has not finished.
      config: The fields of the run's config.

    See `jaxdec.load_arrays` for an example.
    """

    step: int
    params: dict[str, Any]
    statistics: dict[str, Any]
    frozen: dict[str, Any]
    history: dict[str, dict[int, Any]]
    summary: dict[str, Any]
    config: dict[str, Any]


def load_arrays(workdir: storage.PathLike) -> RunArrays:
    """Reads the mean parameters and the history of a run, without executing any stored code.

    Unlike `jaxdec.load`, this needs neither the model nor the data.

    Args:
      workdir: The run's local folder or `gs://` URL.

    Returns:
      NumPy arrays from the newest checkpoint, and the run's metrics and config.

    Raises:
      ConfigError: The folder holds no run, or the run has no checkpoint.
      CheckpointError: The checkpoint cannot be read.

    Examples:
      >>> import tempfile, numpy as np, jaxdec
      >>> model, loss = {"w": np.ones(2, "f")}, lambda model, x: (x @ model["w"]).mean()
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = jaxdec.fit(model, loss, train=np.ones((128, 2), "f"), steps=1, workdir=folder)
      ...     arrays = jaxdec.load_arrays(folder)
      accumulated_adamw on ...
      >>> arrays.step, arrays.params["w"].shape
      (1, (2,))
    """
    folder = storage.path(workdir, "workdir")
    config = read_config(folder, f"workdir={folder}")
    step, params, statistics = read_nodes(folder)
    return RunArrays(
        step=step,
        params=_nested_mean(params),
        statistics=_nested_mean(statistics),
        frozen=jax.device_get(frozen.read(None, folder) or {}),
        history=history_of(read_records(folder)),
        summary=read_summary(folder) or {},
        config=config,
    )


def read_nodes(folder: storage.Path) -> tuple[int, Flat, Flat]:
    """Returns the newest checkpoint's step, and its stacked parameters and statistics by path."""
    if not is_saved(folder):
        raise ConfigError(
            f"workdir={folder} holds no checkpoint yet; wait until that run has saved one"
        )
    with Checkpoints(folder, read_only=True) as checkpoints:
        step = checkpoints.steps()[-1]
        arrays = checkpoints.arrays(step)
    params, statistics = (
        {path[1:]: x for path, x in arrays.items() if path[0] == part}
        for part in ("params", "statistics")
    )
    return step, params, statistics


def _nested_mean(stacked: Flat) -> dict[str, Any]:
    return unflatten_dict({path: np.asarray(nodes.mean(x)) for path, x in stacked.items()})
