"""Puts the transfers between nodes and those within a node on different CUDA streams.

XLA runs all asynchronous collectives on one stream. A node's own, such as FSDP's gathers, would
then wait for gossip on the slow link between hosts. Newer versions of XLA have an option that
separates the two and checks for cyclic waits. That check lets only one `ppermute` be in flight, so
rounds with several neighbours annotate each transfer instead, as all rounds do with older versions.

NCCL starts a GPU's collectives in order, on whichever stream. While one transfer is queued behind
another, the node's own collectives wait too, so `together` makes one launch of a round's transfers.
"""

import collections
import contextlib
import ctypes
import functools
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jaxlib.version
from jax.experimental.xla_metadata import set_xla_metadata
from jax.extend import core

from jaxdec import errors
from jaxdec.xla import flags
from jaxdec.xla.compiler import Options
from jaxdec.xla.scheduling import barrier
from jaxdec.xla.tracing.jaxpr_edit import as_function
from jaxdec.xla.tracing.jaxprs import free_inputs, inputs_of, outputs_of

_SPLITTING = "xla_gpu_enable_nccl_comm_splitting"
_IS_ANNOTATING = jax.make_user_context(False)
_IS_GROUPING = jax.make_user_context(False)


class Streams(NamedTuple):
    """How a step gets a second stream: by XLA's `options` alone, or by annotations."""

    are_separate: bool
    options: Options
    annotates: bool = False
    groups: bool = False  # Whether `together` has an effect.

    def apply(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a step that uses these streams if it is compiled with `options`."""

        @functools.wraps(step)
        def annotated(*args: Any, **kwargs: Any) -> Any:
            with _IS_ANNOTATING(True), _IS_GROUPING(self.groups):
                return step(*args, **kwargs)

        return annotated if self.annotates else step


def choose(
    platform: str, nodes: int, devices: int, disabled: Collection[str], exchanges: int | None = None
) -> Streams:
    """Chooses the streams for the nodes of a mesh of `devices`.

    `exchanges` is the largest number of `ppermute`s with which a round sends one array, if known.
    """
    if platform != "gpu" or not 1 < nodes < devices or "second_stream" in disabled:
        return Streams(False, {})
    if nccl := _unordered_nccl():
        errors.warn(
            f"two streams could deadlock with NCCL {nccl}, so the collectives within a node wait "
            "for gossip; install NCCL 2.26 or newer"
        )
        return Streams(False, {})
    if jax.process_count() > 1 and _SPLITTING not in os.environ.get("XLA_FLAGS", ""):
        errors.warn(
            f"XLA_FLAGS lacks --{_SPLITTING}=false, so gossip may stop overlapping after an "
            "evaluation; add it on all hosts, or connect the processes with jaxdec.initialize()"
        )
    if cause := _serial_launches():
        errors.warn(
            f"with NCCL_LAUNCH_ORDER_IMPLICIT=1, {cause} runs collectives one after another, so "
            "those within a node wait for gossip; use one GPU per node, or NVIDIA GPUs with a "
            "driver for CUDA 12.3 or newer"
        )
    if jaxlib.version.__version_info__ < (0, 12, 1) or exchanges is None:
        return Streams(True, {}, annotates=True)
    if exchanges > 1:  # With this option on, XLA takes an annotated group for computation.
        options = {"xla_gpu_experimental_stream_annotation": False}
        has_shardy = jax.config.values.get("jax_use_shardy_partitioner", True)
        return Streams(True, options, annotates=True, groups=has_shardy)
    return Streams(True, {"xla_gpu_collective_domain_assignment": "scale_up_fabric"})


def _unordered_nccl() -> str | None:
    """Returns the version of the NCCL that JAX uses, if it lacks NCCL_LAUNCH_ORDER_IMPLICIT."""
    if "cuda" not in jax.local_devices()[0].client.platform_version:
        return None
    version = ctypes.c_int()
    # JAX's plugin has loaded the copy from pip under this name, if there is one.
    ctypes.CDLL("libnccl.so.2").ncclGetVersion(ctypes.pointer(version))
    code = version.value
    return f"{code // 10000}.{code // 100 % 100}.{code % 100}" if code < 22600 else None


def _serial_launches() -> str | None:
    """Names what keeps two streams from overlapping, by `getImplicitOrder` in NCCL and RCCL."""
    if os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT", "0") == "0":
        return None
    backend = jax.local_devices()[0].client.platform_version
    if "cuda" in backend:
        version = ctypes.c_int()
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.pointer(version))
        return "NCCL on a driver before CUDA 12.3" if version.value < 12030 else None
    return "AMD's RCCL" if "rocm" in backend else None


def separate_communicators() -> None:
    """Keeps the two streams independent. All processes must call it before the backend starts.

    After a program with a collective over all GPUs, such as an evaluation, XLA would replace the
    communicators by splits of a common one. That saves memory, but NCCL runs splits in turn.
    """
    flags.set_defaults(**{_SPLITTING: False})


def between_nodes() -> contextlib.AbstractContextManager[Any]:
    """Marks a collective as a transfer between nodes. The block must hold no other operation.

    An all-reduce cannot be marked: XLA drops its annotation, or aborts.
    """
    if not _IS_ANNOTATING.value:
        return contextlib.nullcontext()
    return set_xla_metadata(_xla_stream_annotation="1")


@contextlib.contextmanager
def early() -> Iterator[None]:
    """Asks XLA to start a transfer as early as it can, also before the node's own collectives."""
    with set_xla_metadata(scheduler_hint="force_delay_async", scheduler_delay_priority="1"):
        yield


def together(exchange: Callable[[], Any]) -> Any:
    """Returns `exchange()`, whose `ppermute`s NCCL launches at once unless one needs another."""
    if not _IS_GROUPING.value:
        return exchange()
    closed, shapes = jax.make_jaxpr(exchange, return_shape=True)()
    jaxpr, depth_of = closed.jaxpr, dict[Any, int]()
    stages = collections.defaultdict(list)
    for each in jaxpr.eqns:
        depth = max((depth_of.get(v, 0) for v in inputs_of(each)), default=0)
        sends = each.primitive.name == "ppermute"
        stages[depth, sends].append(each)
        depth_of.update(dict.fromkeys(each.outvars, depth + sends))
    values = dict(zip(jaxpr.constvars, closed.consts, strict=True))

    def read(atoms: Iterable[Any]) -> list[Any]:
        return [v.val if isinstance(v, core.Literal) else values[v] for v in atoms]

    for (_, sends), stage in sorted(stages.items()):
        if sends and len(stage) > 1:
            makes = [each.outvars[0] for each in stage]
            found = group(stage, read(each.invars[0] for each in stage))
        else:
            needs, makes = free_inputs(stage), outputs_of(stage)
            found = as_function(jaxpr, stage, needs, makes)(*read(needs))
        values.update(zip(makes, found, strict=True))
    return jax.tree.unflatten(jax.tree.structure(shapes), read(jaxpr.outvars))


def group(sends: Sequence[core.JaxprEqn], messages: list[jax.Array]) -> list[jax.Array]:
    """Runs `ppermute`s as one NCCL group. XLA fails if anything else gets in, even a resharding."""

    @jax.jit
    def jaxdec_group(messages: list[jax.Array]) -> list[jax.Array]:
        pairs = zip(sends, messages, strict=True)
        return [each.primitive.bind(x, **each.params) for each, x in pairs]

    with set_xla_metadata(_collectives_group="", inlineable="false"), early(), between_nodes():
        arrived = jaxdec_group(messages)
    return list(map(barrier.keep_sharding, arrived))


def is_group(equation: core.JaxprEqn) -> bool:
    """Returns whether an equation is one of the launches of `together`."""
    return equation.params.get("name") == "jaxdec_group"
