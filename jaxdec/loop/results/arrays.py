"""Reads the parameters and history of a run without building its model."""

import dataclasses
from typing import Any

import jax
from flax.traverse_util import unflatten_dict

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.loop.reporting.metrics import history_of, read_records
from jaxdec.workdir import recalibrated, scale_state, stored
from jaxdec.workdir.frozen_files import read_frozen
from jaxdec.workdir.stored_arrays import mean_of
from jaxdec.workdir.workdir import read_config, read_summary, split_path

with lazy_imports():
    import orbax.checkpoint as ocp


@dataclasses.dataclass(frozen=True, repr=False)
class RunArrays:
    """The saved results of a run. Arrays are in nested dicts with the checkpoint's keys.

    Attributes:
      step: The step of the newest checkpoint.
      params: The trained parameters, averaged over nodes.
      statistics: The model's state, such as BatchNorm statistics, averaged or recalibrated.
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
      workdir: The run's local folder or `gs://` URL. `WORKDIR/checkpoints/STEP` selects an earlier
        checkpoint than the newest, with the metrics up to its step.

    Returns:
      NumPy arrays from the checkpoint, and the run's metrics and config.

    Raises:
      ConfigError: The folder holds no run, or the run has no checkpoint.
      CheckpointError: The checkpoint cannot be read.

    Examples:
      `jaxdec.fit` prints the training log that starts with "decentralized_adamw on".

      >>> import tempfile, numpy as np, jaxdec
      >>> model, loss = {"w": np.ones(2, "f")}, lambda model, x: (x @ model["w"]).mean()
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = jaxdec.fit(model, loss, train=np.ones((128, 2), "f"), steps=1, workdir=folder)
      ...     arrays = jaxdec.load_arrays(folder)
      decentralized_adamw on ...
      >>> arrays.step, arrays.params["w"].shape
      (1, (2,))
    """
    folder, step = split_path(storage.path(workdir, "workdir"))
    config = read_config(folder, f"workdir={folder}")
    saved = stored.latest(folder, step=step)
    saved.verify(models_only=True)
    params, statistics = jax.tree.map(mean_of, model_arrays(saved))
    records, summary = metrics_until(folder, step)
    return RunArrays(
        step=saved.step,
        params=params,
        statistics=recalibrated.read(folder, saved.step, statistics),
        frozen=read_frozen(folder) or {},
        history=history_of(records),
        summary=summary,
        config=config,
    )


def metrics_until(
    folder: storage.Path, step: int | None
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns a workdir's log records and summary, as they were at `step` if that is given."""
    records, summary = read_records(folder), read_summary(folder) or {}
    if step is None or step == summary.get("steps"):
        return records, summary
    return [record for record in records if record["step"] <= step], {}


def model_arrays(saved: stored.StoredState) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns a checkpoint's parameters and batch statistics as nested dicts of lazy arrays."""
    nested = unflatten_dict(ocp.tree.to_flat_dict(saved.model))
    statistics = nested.get("statistics") or {}
    return nested["params"], {k: x for k, x in statistics.items() if k != scale_state.KEY}
