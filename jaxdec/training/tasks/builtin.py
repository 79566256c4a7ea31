"""Creates the task for a config that names a built-in model and dataset."""

import functools
from typing import Any

from flax import nnx
from ml_collections import ConfigDict

from jaxdec import data
from jaxdec.training.configuration import factories
from jaxdec.training.tasks import decoding
from jaxdec.training.tasks.classification import make_loss
from jaxdec.training.tasks.task import Task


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
    return Task(
        model=builder if lazy and config.model.pretrained is None else builder(abstract=abstract),
        loss=make_loss(config.label_smoothing),
        train=dataset,
        test=dataset.test,
        scores=_bleu(dataset) if isinstance(dataset, data.Translation) else None,
    )


def _bleu(dataset: data.Translation) -> Any:
    """Returns a `Task.scores` function that computes the BLEU score of a model's translations."""

    def scores(model: Any) -> dict[str, float]:
        params = nnx.state(model, nnx.Param)
        return {"bleu": decoding.evaluate(dataset, decoding.searcher(model), params)}

    return scores
