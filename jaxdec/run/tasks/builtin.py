"""Creates the task for a config that names a built-in model and dataset."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from flax import nnx
from ml_collections import ConfigDict

from jaxdec import data
from jaxdec.config import factories
from jaxdec.config.task import Lines, Task
from jaxdec.data.vision import images
from jaxdec.data.vision.stored_images import Crop
from jaxdec.models.pure import outputs
from jaxdec.run.tasks import decoding
from jaxdec.run.tasks.classification import make_loss, scores_with_top5


def make_task(
    config: ConfigDict, dataset: data.Dataset, *, abstract: bool = False, lazy: bool = False
) -> Task:
    """Returns the task for a built-in model and dataset.

    Args:
      config: The run's config.
      dataset: The result of `factories.make_dataset`.
      abstract: Whether to build the model from shapes and dtypes only, without allocating arrays.
      lazy: If True, `Task.model` is a function that builds the model later.
    """
    builder = functools.partial(factories.make_model, config, dataset)
    loss = make_loss(config.label_smoothing)
    return Task(
        model=builder if lazy and config.model.pretrained is None else builder(abstract=abstract),
        loss=_for_crops(loss, dataset.classes) if dataset.is_cropped else loss,
        train=dataset,
        test=dataset.test,
        scores=_bleu(dataset) if isinstance(dataset, data.Translation) else None,
    )


def standardized(batch: data.Batch) -> data.Batch:
    """Returns a batch of cropped images as a model takes it, if it has them as uint8."""
    if batch["inputs"].dtype != np.uint8:
        return batch
    with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
        return batch | {"inputs": images.standardize(batch["inputs"], Crop.mean, Crop.deviation)}


def _for_crops(loss: Callable[..., Any], classes: int) -> Callable[..., Any]:
    """Returns a loss that also accepts images as uint8, and evaluates the top-5 accuracy too."""

    @functools.wraps(loss)
    def of_pixels(model: Any, batch: data.Batch, key: jax.Array, train: bool) -> Any:
        batch = standardized(batch)
        if train or classes <= 5:
            return loss(model, batch, key, train)
        return scores_with_top5(outputs(model, batch["inputs"], None), batch["labels"])

    return of_pixels


def _bleu(dataset: data.Translation) -> Any:
    """Returns a `Task.scores` function that gives a model's translations and their BLEU score."""

    def scores(model: Any) -> dict[str, Any]:
        params = nnx.state(model, nnx.Param)
        lines = Lines(decoding.translations(dataset, decoding.searcher(model), params))
        return {"bleu": decoding.bleu(lines, dataset.references["test"]), "translations": lines}

    return scores
