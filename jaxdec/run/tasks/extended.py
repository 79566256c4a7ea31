"""Adds a user's metrics, scores and callbacks to the task of a recipe."""

import dataclasses
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import jax.numpy as jnp
from ml_collections import ConfigDict

from jaxdec.config import factories
from jaxdec.config.task import Loss, Task
from jaxdec.errors import ConfigError
from jaxdec.models.gpt import Gpt
from jaxdec.models.transformer import Transformer
from jaxdec.run.tasks import builtin
from jaxdec.run.tasks.classification import is_built_in
from jaxdec.run.tasks.objective import REPORTED, WEIGHT

type Metrics = Callable[[Any, Any], Mapping[str, Any]]
type Scores = Callable[[Any], dict[str, Any]]


def extend_task(
    base: ConfigDict | Task,
    *,
    metrics: Metrics | None = None,
    scores: Scores | None = None,
    callbacks: Iterable[Callable[..., object]] | Callable[..., object] = (),
) -> Task:
    """Adds metrics, scores and callbacks to a task, for a file's `task(config)`.

    Args:
      base: The config, for its built-in model, loss and dataset, or the `Task` of another file.
      metrics: A function `metrics(model, batch)` that returns a dict of numbers, as a loss does. It
        is called only in evaluation, so training stays the same. A built-in dataset's batch has
        "inputs" as the model takes them, and "labels".
      scores: A function of the final mean model, as for `Task`. The task's own scores stay.
      callbacks: Functions that receive a `Progress` after each evaluation, after the task's own.

    Returns:
      The task.

    Examples:
      >>> import jaxdec
      >>> def task(config):
      ...     return jaxdec.extend_task(config, callbacks=[jaxdec.KeepBest()])
      >>> task(jaxdec.default_config()).callbacks
      (KeepBest(metric=None, mode=None),)
    """
    if not (metrics is None or callable(metrics)):
        raise ConfigError(f"{metrics=} must be a function that takes the model and a batch")
    if isinstance(base, ConfigDict):
        dataset = factories.make_dataset(base)
        base = builtin.make_task(base, dataset, lazy=True)
        if metrics is not None and dataset.is_cropped:
            metrics = _of_pixels(metrics)
    elif not isinstance(base, Task):
        raise ConfigError(f"extend_task got a {type(base).__name__}; pass the config or a Task")
    added = dataclasses.replace(base, scores=scores, callbacks=callbacks)  # It checks them.
    return dataclasses.replace(
        base,
        loss=base.loss if metrics is None else _with_metrics(base.loss, metrics),
        scores=_both(base.scores, scores) if base.scores and scores else base.scores or scores,
        callbacks=base.callbacks + added.callbacks,
    )


def _of_pixels(metrics: Metrics) -> Metrics:
    return lambda model, batch: metrics(model, builtin.standardized(batch))


def _with_metrics(loss: Loss, metrics: Metrics) -> Loss:
    """Returns a loss with the parameters of `loss`, and with `train`."""
    signature = inspect.signature(loss)
    takes_train = "train" in signature.parameters

    def extended(model: Any, batch: Any, *, train: bool, **others: Any) -> Any:
        found: Any = loss(model, batch, **others, **({"train": train} if takes_train else {}))
        if train:
            return found
        parts: tuple[Any, ...] = found if isinstance(found, tuple) else (found, {})
        value, own, *state = parts
        if is_built_in(loss) and type(model) in (Gpt, Transformer):  # As the recipe reports it.
            own = {**own, "perplexity": jnp.exp(own.get(REPORTED, value))}
        return value, _joined(own, metrics(model, batch), "metrics", (REPORTED, WEIGHT)), *state

    if not takes_train:
        flag = inspect.Parameter("train", inspect.Parameter.KEYWORD_ONLY)
        parameters = sorted([*signature.parameters.values(), flag], key=lambda each: each.kind)
        signature = signature.replace(parameters=parameters)
    extended.__signature__ = signature  # type: ignore[attr-defined]
    return extended


def _both(first: Scores, second: Scores) -> Scores:
    return lambda model: _joined(first(model), second(model), "scores")


def _joined(
    own: Mapping[str, Any], added: object, argument: str, reserved: Iterable[str] = ()
) -> dict[str, Any]:
    if not isinstance(added, Mapping):
        raise ConfigError(f"{argument} returned {type(added).__name__}; return a dict of numbers")
    if taken := sorted({*own, *reserved}.intersection(added)):
        raise ConfigError(f"{argument} returned {taken[0]!r}, which the task has; use another name")
    return {**own, **added}
