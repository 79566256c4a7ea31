"""Puts the transfers between nodes and those within a node on different CUDA streams.

XLA runs all asynchronous collectives on one stream. A node's own, such as FSDP's gathers, would
then wait for gossip on the slow link between hosts. Newer versions of XLA have an option that
separates the two and checks for cyclic waits. That check lets only one `ppermute` be in flight, so
rounds with several neighbours annotate each transfer instead, as all rounds do with older versions.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import jaxlib.version
from jax.experimental.xla_metadata import set_xla_metadata

from jaxdec.xla.compiler import Options

_IS_ANNOTATING = jax.make_user_context(False)


class Streams(NamedTuple):
    """How a step gets a second stream: by XLA's `options`, or else by annotations."""

    are_separate: bool
    options: Options

    def apply(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a step that uses these streams if it is compiled with `options`."""

        @functools.wraps(step)
        def annotated(*args: Any, **kwargs: Any) -> Any:
            with _IS_ANNOTATING(True):
                return step(*args, **kwargs)

        return annotated if self.are_separate and not self.options else step


def choose(
    platform: str, nodes: int, devices: int, disabled: Collection[str], exchanges: int | None = None
) -> Streams:
    """Chooses the streams for the nodes of a mesh of `devices`, and prepares NCCL for them.

    `exchanges` is the largest number of `ppermute`s with which a round sends one array, if known.
    """
    if platform != "gpu" or not 1 < nodes < devices or "second_stream" in disabled:
        return Streams(False, {})
    order_launches()
    if jaxlib.version.__version_info__ < (0, 12, 1) or exchanges is None or exchanges > 1:
        return Streams(True, {})
    return Streams(True, {"xla_gpu_collective_domain_assignment": "scale_up_fabric"})


def order_launches() -> None:
    """Keeps concurrent NCCL communicators from deadlocking, unless the user has set the variable.

    NCCL reads it once, so this has no effect after the first collective of the process.
    """
    if jax.default_backend() == "gpu":
        os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")


def between_nodes() -> contextlib.AbstractContextManager[Any]:
    """Marks a collective as a transfer between nodes. The block must hold no other operation.

    An all-reduce cannot be marked: XLA drops its annotation, or aborts.
    """
    if not _IS_ANNOTATING.value:
        return contextlib.nullcontext()
    return set_xla_metadata(_xla_stream_annotation="1")
