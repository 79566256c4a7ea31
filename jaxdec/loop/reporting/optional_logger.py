"""Keeps a run going when TensorBoard's file or Weights & Biases fails."""

import contextlib
from collections.abc import Iterator

from jaxdec.errors import print_warning
from jaxdec.storage import short_message


class OptionalLogger:
    """Turns the failures of a logger into one warning."""

    def __init__(self, name: str):
        self._name = name
        self.has_failed = False

    @contextlib.contextmanager
    def may_fail(self) -> Iterator[None]:
        """Suppresses any error of the block."""
        try:
            yield
        except Exception as error:
            if not self.has_failed:
                print_warning(
                    f"{self._name} failed ({short_message(error) or type(error).__name__}), and "
                    "gets no more metrics; metrics.jsonl has them all"
                )
            self.has_failed = True
