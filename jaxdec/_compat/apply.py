"""Training steps and evaluation with the API of jaxdec 0.1, which took an `apply` function.

`apply(params, statistics, inputs, key=key)` is a model's forward pass, as created by
`models.functional`. `statistics` are the batch statistics. The functions here wrap those of
`jaxdec.training.step`, which accept any loss.
"""

import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.data import Batch, Examples
from jaxdec.gossip import Gossip
from jaxdec.models import Functional
from jaxdec.models.pure import Pure
from jaxdec.training import step
from jaxdec.training.evaluation import evaluate
from jaxdec.training.placement import Placement
from jaxdec.training.state import TrainState
from jaxdec.training.tasks.classification import make_loss
from jaxdec.training.tasks.objective import Objective, as_objective

Apply = Callable[..., tuple[jax.Array, Any]]
Mix = step.Mix


def objective_of(apply: Apply, label_smoothing: float = 0.0, dtypes: PyTree = None) -> Objective:
    """Returns the cross-entropy objective for the logits that `apply` computes."""

    def call(
        f: Callable[[Any], Any],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
        key: Any,
        train: bool,
    ) -> tuple[Any, PyTree]:
        del frozen
        changed = [statistics]

        def model(inputs: Any) -> jax.Array:
            keys = {"key": key} if train else {}
            outputs, after = apply(params, statistics, inputs, **keys)
            changed.append(after)
            return outputs

        return f(model), changed[-1]

    pure = Pure({}, {}, {}, dtypes, call, lambda params, statistics, frozen: params)
    metric: Any = jax.ShapeDtypeStruct((), np.float32)
    return Objective(
        pure,
        as_objective(make_loss(label_smoothing)),
        dict.fromkeys(("loss", "accuracy", "weight"), metric),
    )


def make_gradient(
    apply: Apply,
    *,
    label_smoothing: float = 0.0,
    accumulate: int = 1,
    unrolled_ends: bool = False,
) -> Callable[..., Any]:
    """Returns a function that computes the cross-entropy gradient of the classifier `apply`.

    It maps `(params, statistics, batch, key)` to `((loss, accuracy, gradient), statistics)`, where
    `statistics` are the model's batch statistics.

    See `step.make_gradient` for the options.
    """
    gradient = step.make_gradient(
        objective_of(apply, label_smoothing), accumulate=accumulate, unrolled_ends=unrolled_ends
    )

    def of_labels(params: PyTree, statistics: PyTree, batch: Batch, key: jax.Array) -> Any:
        (metrics, grads), statistics, _ = gradient(params, statistics, {}, batch, key)
        return (metrics["loss"], metrics["accuracy"], grads), statistics

    return of_labels


def make_gradient_beside(
    apply: Apply,
    *,
    dtypes: PyTree,
    label_smoothing: float = 0.0,
    accumulate: int = 1,
    spread: step.Interleave,
) -> Callable[..., Any]:
    """Returns a function that computes a classifier's gradient while it gossips the parameters.

    The returned function maps `(params, statistics, batch, key, mix)` to
    `((loss, accuracy, gradient), statistics, mixed_params)`. `statistics` are the model's batch
    statistics. `mix` is the function that gossips the parameters, and `mixed_params` is its result.

    Each batch is split into `accumulate` microbatches. The function `spread` transforms the
    gradient accumulation loop so that communication alternates with computation.
    """
    gradient = step.make_gradient(
        objective_of(apply, label_smoothing, dtypes), accumulate=accumulate, interleave=spread
    )

    def of_labels(
        params: PyTree, statistics: PyTree, batch: Batch, key: jax.Array, mix: Mix
    ) -> Any:
        (metrics, grads), statistics, mixed = gradient(params, statistics, {}, batch, key, mix)
        return (metrics["loss"], metrics["accuracy"], grads), statistics, mixed

    return of_labels


def make_node_step(
    apply: Apply,
    tx: optax.GradientTransformationExtraArgs,
    *,
    label_smoothing: float = 0.0,
    **settings: Any,
) -> Callable[..., tuple[TrainState, dict[str, jax.Array]]]:
    """Returns one node's training step for the classifier `apply`.

    The step maps `(state, batch)` to `(state, metrics)`. It also takes the keyword argument
    `phase`, the step number that selects the mixing matrix.

    `settings` are passed to `step.make_node_step`.
    """
    node_step = step.make_node_step(objective_of(apply, label_smoothing), tx, **settings)
    return functools.partial(_of_labels, node_step)


def make_node_step_beside(
    model: Functional,
    gossip: Gossip,
    algorithm: Callable[[Gossip], optax.GradientTransformationExtraArgs],
    *,
    on_mixed: bool,
    label_smoothing: float,
    accumulate: int,
    seed: int,
    spread: step.Interleave,
) -> Callable[..., tuple[TrainState, dict[str, jax.Array]]]:
    """Returns one node's training step, in which gossip overlaps the gradient computation.

    Pass `on_mixed=True` if the optimizer reads the parameters only after they have been averaged
    with the neighbours. The unaveraged parameters can then be freed.

    Each batch is split into `accumulate` microbatches. The function `spread` transforms the
    gradient accumulation loop so that communication alternates with computation.
    """
    node_step = step.make_node_step(
        objective_of(model.apply, label_smoothing, model.dtypes),
        algorithm(gossip),
        accumulate=accumulate,
        seed=seed,
        axes=gossip.axes,
        overlapped=step.Overlapped(gossip, algorithm, on_mixed, spread),
    )
    return functools.partial(_of_labels, node_step)


def _of_labels(node_step: step.NodeStep, state: TrainState, batch: Batch, *, phase: int) -> Any:
    """Calls the training step `node_step`, passing an empty dict as its frozen parameters."""
    return node_step(state, batch, {}, phase=phase)


class Evaluation(evaluate.Evaluation):
    """Evaluates a classifier, given as an `apply` function, on `examples` (the jaxdec 0.1 API)."""

    def __init__(
        self,
        apply: Apply,
        placement: Placement,
        examples: Examples,
        batch_size: int,
        recalibration: Iterable[Batch] = (),
    ):
        batches = list(chunks(examples, min(batch_size, len(examples))))
        super().__init__(objective_of(apply), placement, batches, recalibration)


def chunks(examples: Examples, size: int) -> Iterator[Batch]:
    """Yields the examples in batches of equal size. The last is padded with labels of −1.

    >>> from jaxdec.data import load
    >>> [batch["labels"].shape for batch in chunks(load("digits").test, 200)]
    [(200,), (200,)]
    """
    for first in range(0, len(examples), size):
        positions = np.arange(first, first + size)
        batch = examples.take(np.minimum(positions, len(examples) - 1))
        batch["labels"] = np.array(batch["labels"])
        batch["labels"][positions >= len(examples)] = -1
        yield batch
