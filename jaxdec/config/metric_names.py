"""Tells the metrics of validation data from those of test data by their names."""

from collections.abc import Collection

from jaxdec.config.task import VALIDATION

OF_VALIDATION, OF_TEST = f"eval/{VALIDATION}/", "eval/test/"


def on_validation(metric: str, recorded: Collection[str]) -> str | None:
    """Returns the `recorded` name of a metric on validation data, or None if there is none.

    Of several validation sets, the first by name counts.

    >>> on_validation("eval/accuracy", ["eval/accuracy", "eval/validation/accuracy"])
    'eval/validation/accuracy'
    """
    if not metric.startswith("eval/") or metric.startswith(OF_TEST):
        return None
    name = metric.removeprefix(OF_VALIDATION).removeprefix("eval/")
    if OF_VALIDATION + name in recorded:
        return OF_VALIDATION + name
    in_sets = (x for x in recorded if x.startswith(OF_VALIDATION) and x.endswith(f"/{name}"))
    return min(in_sets, default=None)


def on_test(metric: str, recorded: Collection[str]) -> str:
    """Returns the `recorded` name of "eval/test/NAME", which may be that of the default test set.

    >>> on_test("eval/test/loss", ["eval/loss"]), on_test("train/loss", ["eval/loss"])
    ('eval/loss', 'train/loss')
    """
    if metric in recorded or not metric.startswith(OF_TEST):
        return metric
    default = "eval/" + metric.removeprefix(OF_TEST)
    return default if default in recorded else metric
