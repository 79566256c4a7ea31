"""A lifted function as it is called: one program a round, and states that may be given away."""

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import jax
import numpy as np
from jax import lax
from jax.extend.core import get_opaque_trace_state

from jaxdec.xla.compiler import Options

if TYPE_CHECKING:
    from jaxdec.topology import Topology

_met: ContextVar["list[Topology] | None"] = ContextVar("met", default=None)


def meet(topology: "Topology") -> None:
    """Tell the function that is being traced that its phase chooses a round of a topology."""
    met = _met.get()
    if met is not None and topology not in met:
        met.append(topology)


class Lifted:
    """`jax.jit` of a function of stacked arrays whose `phase` is static, and may be the step.

    Steps of the same rounds share a program, where rounds are all that the function takes of them.

    >>> import jax.numpy as jnp, jaxdec
    >>> gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(4))
    >>> step = jaxdec.nodes.simulate(lambda x, *, phase: x + gossip(x, phase))
    >>> x = jnp.arange(4.0)
    >>> for t in range(6):
    ...     x = step(x, phase=t)
    >>> x.tolist(), step._cache_size()
    ([1.5, 1.5, 1.5, 1.5], 2)

    Args:
      lifted: the function.
      donate_argnums: as of `jax.jit`.
      out_shardings: likewise.
      compiler_options: likewise; inside another function they are that one's affair.
    """

    def __init__(
        self,
        lifted: Callable[..., Any],
        donate_argnums: int | Sequence[int],
        out_shardings: Any = None,
        compiler_options: Options | None = None,
    ):
        self._donates = {donate_argnums} if isinstance(donate_argnums, int) else {*donate_argnums}
        self._topologies: list[Topology] = []
        self._first: dict[tuple[int, ...], int] = {}  # rounds → the phase that is compiled
        self._takes_rounds: bool | None = None  # and nothing else of a phase; None: not asked yet
        self._watched: _Watched | None = None

        @functools.wraps(lifted)
        def traced(*args: Any, **static: Any) -> Any:
            if self._watched is not None:
                static["phase"] = self._watched
            with self._meeting():
                return lifted(*args, **static)

        jitted = functools.partial(
            jax.jit,
            traced,
            static_argnames="phase",
            donate_argnums=donate_argnums,
            out_shardings=out_shardings,
        )
        self._jit = jitted(compiler_options=compiler_options)
        self._inner = jitted()  # `jax.jit` refuses options there

    @contextlib.contextmanager
    def _meeting(self) -> Iterator[None]:
        """Note the topologies whose rounds the function takes, while it is traced inside."""
        token = _met.set(self._topologies)
        try:
            yield
        finally:
            _met.reset(token)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """The function's result; arguments that it donates are gone."""
        run = self._run if _trace() == _outermost() else self._inner
        args = self._held_once(args)
        phase = kwargs.get("phase")
        if not isinstance(phase, int | np.integer):
            return run(*args, **kwargs)
        kwargs["phase"] = phase = self._compiled(int(phase), args, kwargs)
        result = run(*args, **kwargs)
        self._first.setdefault(self._rounds(phase), phase)
        return result

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        return self._jit(*args, **kwargs)

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """As `jax.jit` has it."""
        return self._jit.lower(*args, **kwargs)

    def trace(self, *args: Any, **kwargs: Any) -> jax.stages.Traced:
        """As `jax.jit` has it."""
        return self._jit.trace(*args, **kwargs)

    def eval_shape(self, *args: Any, **kwargs: Any) -> Any:
        """As `jax.jit` has it."""
        return self._jit.eval_shape(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_jit"], name)

    def _rounds(self, phase: int) -> tuple[int, ...]:
        return tuple(topology.phase(phase) for topology in self._topologies)

    def _compiled(self, phase: int, args: Any, kwargs: dict[str, Any]) -> int:
        """A phase that makes the same program, the first one if that is known."""
        first = self._first.get(self._rounds(phase), phase)
        if first != phase and self._takes_rounds is None:
            self._takes_rounds = self._is_same(first, phase, args, kwargs)
        return first if self._takes_rounds else phase

    def _is_same(self, first: int, phase: int, args: Any, kwargs: dict[str, Any]) -> bool:
        """Whether two phases of the same rounds make one program, and so will all others."""
        self._watched = watched = _Watched(phase)
        try:
            text = self._jit.lower(*args, **kwargs).as_text()
        finally:
            self._watched = None
        periods = {every for t in self._topologies for every in (t.period, t.mean_every) if every}
        if watched.asked - periods:
            return False
        return text == self._jit.lower(*args, **kwargs | {"phase": first}).as_text()

    def _held_once(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """The arguments, with a copy of a donated array where it comes again."""
        leaves = [x for x in jax.tree.leaves(args) if _is_concrete(x)]
        if any(x.is_deleted() for x in leaves):
            raise ValueError(
                "an argument was donated to an earlier call, which took over its arrays; go on "
                "with what that call returned, or lift the function with donate_argnums=()"
            )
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


def of_one_node(
    f: Callable[..., Any], keywords: dict[str, Any], axes: str | Sequence[str]
) -> Callable[..., Any]:
    """A function of one node's positional arguments; what is passed by keyword is whole on each.

    Args:
      f: takes both.
      keywords: what was passed so. Of arrays with an entry a node it warns: they may be a batch.
      axes: that hold the nodes.
    """

    def of_positional(*args: Any) -> Any:
        nodes = lax.axis_size(axes)
        for name, value in keywords.items():
            arrays = [x for x in jax.tree.leaves(value) if isinstance(x, jax.Array | np.ndarray)]
            if nodes > 1 and any(x.ndim > 1 and x.shape[0] == nodes for x in arrays):
                warnings.warn(
                    f"{name} was passed by keyword, so each node takes all {nodes} entries; pass "
                    "it by position to give each node its own, or with in_axes None to share it",
                    stacklevel=2,
                )
        return f(*args, **keywords)

    return of_positional


def _trace() -> Any:
    """What JAX traces in this thread, to be compared."""
    return get_opaque_trace_state(convention="nnx")


@functools.cache
def _outermost() -> Any:
    """The same where no function is traced, as in a new thread."""
    with ThreadPoolExecutor(1) as new:
        return new.submit(_trace).result()


def _is_concrete(x: Any) -> bool:
    return isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer)


class _Watched(int):
    """An integer that notes by what it was divided for a remainder; and 0: anything else."""

    asked: set[int]

    def __new__(cls, value: int) -> "_Watched":
        watched = super().__new__(cls, value)
        watched.asked = set()
        return watched

    def __mod__(self, divisor: Any) -> Any:
        self.asked.add(divisor if isinstance(divisor, int) else 0)
        return int.__mod__(self, divisor)


def _noted(name: str) -> Callable[..., Any]:
    def ask(self: _Watched, *args: Any) -> Any:
        self.asked.add(0)
        return getattr(int, name)(self, *args)

    return ask


_TELLS_NOTHING = {"__new__", "__getattribute__", "__repr__", "__format__", "__doc__", "__mod__"}
for _name in {name for name in vars(int) if name.startswith("__")} - _TELLS_NOTHING:
    setattr(_Watched, _name, _noted(_name))
