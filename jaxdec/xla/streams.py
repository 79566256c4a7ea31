"""Puts the transfers between nodes and those within a node on different CUDA streams.

XLA runs all asynchronous collectives on one stream. A node's own, such as FSDP's gathers, would
then wait for gossip on the slow link between hosts. Newer versions of XLA have an option that
separates the two and checks for cyclic waits. That check lets only one `ppermute` be in flight, so
rounds with several neighbours annotate each transfer instead, as all rounds do with older versions.
"""

import contextlib
import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jaxlib.version
from jax.experimental.xla_metadata import set_xla_metadata

from jaxdec.xla.compiler import Options

_IS_ANNOTATING = jax.make_user_context(False)


def are_separate(platform: str, nodes: int, devices: int, disabled: Collection[str]) -> bool:
    """Returns whether the nodes of a mesh of `devices` gossip on a CUDA stream of their own."""
    return platform == "gpu" and 1 < nodes < devices and "second_stream" not in disabled


def options(exchanges: int) -> Options:
    """Returns the XLA options for a step from `separated`."""
    if jaxlib.version.__version_info__ < (0, 12, 1) or exchanges > 1:
        return {}
    return {"xla_gpu_collective_domain_assignment": "scale_up_fabric"}


def separated(step: Callable[..., Any], exchanges: int) -> Callable[..., Any]:
    """Returns a step that uses two streams if it is compiled for GPUs with `options(exchanges)`.

    `exchanges` is the largest number of `ppermute`s with which a round sends one array.
    """

    @functools.wraps(step)
    def annotated(*args: Any, **kwargs: Any) -> Any:
        with _IS_ANNOTATING(True):
            return step(*args, **kwargs)

    return step if options(exchanges) else annotated


def between_nodes() -> contextlib.AbstractContextManager[Any]:
    """Marks a collective as a transfer between nodes. The block must hold no other operation.

    An all-reduce cannot be marked: XLA drops its annotation, or aborts.
    """
    if not _IS_ANNOTATING.value:
        return contextlib.nullcontext()
    return set_xla_metadata(_xla_stream_annotation="1")
