"""Calls jitted per-node functions, compiling once for each mixing matrix of the topology."""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax import lax

from jaxdec._arrays import shape_and_dtype
from jaxdec.errors import warn
from jaxdec.xla import internals
from jaxdec.xla.calls import donation, in_place
from jaxdec.xla.calls.watched_step import StepRepresentatives
from jaxdec.xla.compiled import footprint
from jaxdec.xla.compiler import Options

# With JAX 0.10, a deleted argument of a call on several devices can end the process.
REPORTS_DELETED = jax.__version_info__ >= (0, 12, 1)


class PhasedJit:
    """A jitted function that takes the training step number as an optional static keyword, `phase`.

    A new step number need not cause a recompilation. Steps share one executable if the function
    reads the same from their numbers, such as the mixing matrix. See `watched_step`.

    Args:
      lifted: The function, which takes arrays with a leading node axis.
      donate_argnums: The arguments to donate, as in `jax.jit`.
      out_shardings: The shardings of the results, as in `jax.jit`.
      compiler_options: XLA options. They are ignored inside another JAX transformation.
      disable_passes: The optimizations to leave out. See `passes`.

    Attributes:
      watches_phase: Whether to look for steps that read the same from their numbers.

    Examples:
      `simulate` returns a `PhasedJit`. `gossip(x, phase)` returns the change that averaging with
      the neighbours makes to `x`, so the example adds that change to `x`.

      >>> import jax.numpy as jnp, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(4))
      >>> step = jaxdec.nodes.simulate(lambda x, *, phase: x + gossip(x, phase))
      >>> x = jnp.arange(4.0)
      >>> for t in range(6):
      ...     x = step(x, phase=t)
      >>> x.tolist()
      [1.5, 1.5, 1.5, 1.5]
    """

    def __init__(
        self,
        lifted: Callable[..., Any],
        donate_argnums: int | Sequence[int],
        out_shardings: Any = None,
        compiler_options: Options | None = None,
        disable_passes: Collection[str] = (),
    ):
        self._donates = {donate_argnums} if isinstance(donate_argnums, int) else {*donate_argnums}
        self.watches_phase = "shared_executables" not in disable_passes
        self._shared: dict[
            Any, StepRepresentatives
        ] = {}  # By the structure and types of the arguments.
        self._verified: set[int] = set()
        # JAX caches by function, so a copy gets executables of its own.
        self._traced = functools.update_wrapper(functools.partial(lifted), lifted)
        jitted = functools.partial(
            donation.CheckedJit,
            self._traced,
            donate_argnums,
            ["phase"],
            out_shardings=out_shardings,
        )
        self._jit = jitted(compiler_options=compiler_options)
        self._inner = jitted()  # A nested `jax.jit` refuses or ignores compiler options.

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the function. Donated arrays cannot be used afterwards."""
        with explaining_deleted(args, ", or pass donate_argnums=() to simulate or on_mesh"):
            copies = self._copy_aliased(args)
            if isinstance(kwargs.get("phase"), int | np.integer):
                phase = int(kwargs.pop("phase"))
                kwargs["phase"] = (
                    self._representative_step(phase, args, kwargs) if self.watches_phase else phase
                )
            run = self._inner if internals.is_tracing() else self._executable(copies, kwargs)
            return in_place.write_back(args, run(*copies, **kwargs))

    def _executable(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[..., Any]:
        return self._jit

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Lowers the function for these arguments, like `jax.jit(f).lower`."""
        return self._jit.lower(*args, **kwargs)

    def trace(self, *args: Any, **kwargs: Any) -> jax.stages.Traced:
        """Traces the function for these arguments, like `jax.jit(f).trace`."""
        return self._jit.trace(*args, **kwargs)

    def eval_shape(self, *args: Any, **kwargs: Any) -> Any:
        """Returns the shapes and dtypes of the results without running the function."""
        return self._jit.eval_shape(*args, **kwargs)

    def peak_memory(self, *args: Any, **kwargs: Any) -> int:
        """Returns the bytes on each device during a call, which reuses what this compiles."""
        return footprint.peak(footprint.buffers(self.lower(*args, **kwargs).compile()))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_jit"], name)

    def _representative_step(
        self, phase: int, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> int:
        """Returns a step whose executable can run step `phase`, or else `phase` itself."""

        def trace(number: Any) -> None:
            # A separate `jit`, so that no step ever runs code that was traced with the stand-in.
            jax.jit(functools.partial(self._traced, phase=number)).trace(*args, **kwargs)

        leaves, structure = jax.tree.flatten((args, kwargs))
        types = structure, *map(shape_and_dtype, leaves)
        first = self._shared.setdefault(types, StepRepresentatives(phase)).first(phase, trace)
        if first != phase and first not in self._verified:
            # The function may also read what no watch sees, such as a global counter.
            self._verified.add(first)
            lowered = (self._jit.lower(*args, **kwargs, phase=each) for each in (first, phase))
            self.watches_phase = len(set(map(internals.program_key, lowered))) == 1
        return first if self.watches_phase else phase

    def _copy_aliased(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Copies donated arrays that occur more than once in `args`, which XLA would reject."""
        leaves = jax.tree.leaves(args)
        if not self._donates or len(set(map(id, leaves))) == len(leaves):
            return args
        kept = [arg for i, arg in enumerate(args) if i not in self._donates]
        seen = set(map(id, jax.tree.leaves(kept)))

        def once(x: Any) -> Any:
            if _is_concrete(x) and id(x) in seen:
                return x.copy()
            seen.add(id(x))
            return x

        return tuple(
            jax.tree.map(once, arg) if i in self._donates else arg for i, arg in enumerate(args)
        )


@contextlib.contextmanager
def explaining_deleted(args: Any, other_remedy: str = "") -> Iterator[None]:
    """Rewords JAX's error for a deleted array in `args`, without checking them before the call."""

    def check() -> None:
        if any(_is_concrete(x) and x.is_deleted() for x in jax.tree.leaves(args)):
            raise ValueError(
                "an argument was donated to an earlier call and has been deleted; use the result "
                f"of that call{other_remedy}"
            )

    if not REPORTS_DELETED:
        check()
    try:
        yield
    except (RuntimeError, ValueError) as error:
        # A call that fails for another reason may have deleted its own donated arguments.
        if "deleted" in str(error):
            check()
        raise


def bind_keywords(
    f: Callable[..., Any], keywords: dict[str, Any], axes: str | Sequence[str]
) -> Callable[..., Any]:
    """Binds keyword arguments, which all nodes share, to a per-node function.

    The returned function warns if a keyword argument has one row per node, because the caller
    probably meant to split it across nodes.

    Args:
      f: The per-node function.
      keywords: The keyword arguments.
      axes: The names of the node axes.
    """

    def bound(*args: Any) -> Any:
        nodes = lax.axis_size(axes)
        for name, value in keywords.items():
            arrays = [x for x in jax.tree.leaves(value) if isinstance(x, jax.Array | np.ndarray)]
            if nodes > 1 and any(x.ndim > 1 and x.shape[0] == nodes for x in arrays):
                warn(
                    f"{name} was passed by keyword, so each node receives all {nodes} "
                    "entries; pass it by position to split it across nodes, or with "
                    "in_axes=None to share it"
                )
        return f(*args, **keywords)

    return bound


def _is_concrete(x: Any) -> bool:
    return isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer)
