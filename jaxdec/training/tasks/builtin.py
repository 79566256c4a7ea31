"""The task of a recipe: the model, the data set and the loss that its config names."""

from typing import Any

from flax import nnx
from ml_collections import ConfigDict

from jaxdec import data
from jaxdec.training.configuration import factories
from jaxdec.training.tasks import decoding
from jaxdec.training.tasks.classification import make_loss
from jaxdec.training.tasks.task import Task


def make_task(config: ConfigDict, dataset: data.Dataset, *, abstract: bool = False) -> Task:
    """The task of a config that names a model and a data set.

    Args:
      config: of the run.
      dataset: of `configs.make_dataset`.
      abstract: shapes stand for the model's arrays.
    """
    return Task(
        model=factories.make_model(config, dataset, abstract=abstract),
        loss=make_loss(config.label_smoothing),
        train=dataset,
        test=dataset.test,
        scores=_bleu(dataset) if isinstance(dataset, data.Translation) else None,
    )


def _bleu(dataset: data.Translation) -> Any:
    """What takes too long to be scored along the way: BLEU of the mean model's translations."""

    def scores(model: Any) -> dict[str, float]:
        params = nnx.state(model, nnx.Param)
        return {"bleu": decoding.evaluate(dataset, decoding.searcher(model), params)}

    return scores
