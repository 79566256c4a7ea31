"""Calls jitted per-node functions, compiling once for each mixing matrix of the topology."""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, Protocol

import jax
import numpy as np
from jax import lax

from jaxdec.errors import warn
from jaxdec.xla import footprint, in_place, internals
from jaxdec.xla.compiler import Options


class Schedule(Protocol):
    """The methods of `Topology` that tell which training steps use the same mixing matrix."""

    @property
    def period(self) -> int: ...

    @property
    def mean_every(self) -> int | None: ...

    def phase(self, step: int) -> int: ...


@dataclasses.dataclass(frozen=True)
class Cycle:
    """Tells which training steps can share a compiled program.

    `phases[t % len(phases)]` is the first step that runs the same code as step t.
    """

    phases: tuple[int, ...]
    mean_every = None

    @property
    def period(self) -> int:
        return len(self.phases)

    def phase(self, step: int) -> int:
        return self.phases[step % self.period]


@dataclasses.dataclass(frozen=True)
class Periodic:
    """The schedule of gossip that runs the next round of `topology` in every `every`-th step."""

    topology: Schedule
    every: int
    mean_every = None

    @property
    def period(self) -> int:
        return self.every * self.topology.period

    def phase(self, step: int) -> int:
        round_, offset = divmod(step, self.every)
        return self.topology.phase(round_) * self.every + offset if offset == self.every - 1 else 0


_used_topologies: ContextVar[list[Schedule] | None] = ContextVar("used_topologies", default=None)


def record_topology(topology: Schedule) -> None:
    """Notes that the function being traced gossips over the graph `topology`.

    The code that compiles the function uses this to find the training steps that have the same
    mixing matrix, so that those steps can share one compiled program.
    """
    used = _used_topologies.get()
    if used is not None and topology not in used:
        used.append(topology)


def follow(schedule: Periodic, step: int) -> int:
    """Notes that the function being traced follows `schedule`, and returns `step` for that use.

    That use does not keep steps from sharing a program, unlike the function's own `step % every`.
    """
    record_topology(schedule)
    return step.followed(schedule) if isinstance(step, _RecordingInt) else step


def periods_among(schedules: Sequence[Schedule]) -> list[int]:
    """Returns the values of `every` in the calls of gossip that recorded `schedules`."""
    return [each.every for each in schedules if isinstance(each, Periodic)]


@contextlib.contextmanager
def recording(topologies: list[Schedule] | None) -> Iterator[None]:
    """Collects in `topologies` the graphs that gossip uses while the `with` block traces code.

    Passing None turns the collection off inside the block.
    """
    token = _used_topologies.set(topologies)
    try:
        yield
    finally:
        _used_topologies.reset(token)


def is_recording() -> bool:
    """Returns whether a `with recording(...)` block is collecting the topologies used by gossip.

    `simulate` and `on_mesh` trace functions inside such a block. They use the collected topologies
    to find the training steps that have the same mixing matrix and can share a compiled program.
    """
    return _used_topologies.get() is not None


def period_of(f: Callable[[int], Any]) -> int | None:
    """Returns the number of steps after which `f(step)` repeats, found by tracing `f`.

    The result is None if `f` uses the step number in any other way than modulo an integer.
    """
    phase: Any = _RecordingInt(0)
    with recording(None):
        phase.call(lambda: jax.eval_shape(lambda: f(phase)))
    return math.lcm(*phase.uses, *phase.followed_periods) or None


class Lifted:
    """A jitted function that takes the training step number as an optional static keyword, `phase`.

    A new step number need not cause a recompilation. Steps with the same mixing matrix share one
    executable, provided that the function uses `phase` only to select that matrix.

    Args:
      lifted: The function, which takes arrays with a leading node axis.
      donate_argnums: The arguments to donate, as in `jax.jit`.
      out_shardings: The shardings of the results, as in `jax.jit`.
      compiler_options: XLA options. They are ignored inside another JAX transformation.
      disable_passes: The optimizations to leave out. See `passes`.

    Examples:
      `simulate` returns a `Lifted`. `gossip(x, phase)` returns the change that averaging with the
      neighbours makes to `x`, so the example adds that change to `x`.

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
        self._topologies: list[Schedule] = []
        self._first: dict[tuple[int, ...], int] = {}  # Maps rounds to their compiled phase.
        self._shares_executables = "shared_executables" not in disable_passes
        # The compiled phases that use `phase` only to select their round. Each is checked
        # separately, because the function may branch on the round.
        self._checked: set[int] = set()

        @functools.wraps(lifted)
        def traced(*args: Any, **static: Any) -> Any:
            with recording(self._topologies):
                return lifted(*args, **static)

        jitted = functools.partial(
            jax.jit,
            traced,
            static_argnames="phase",
            donate_argnums=donate_argnums,
            out_shardings=out_shardings,
        )
        self._traced = traced
        self._jit = jitted(compiler_options=compiler_options)
        self._inner = jitted()  # A nested `jax.jit` does not accept compiler options.

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the function. Donated arrays cannot be used afterwards."""
        return in_place.write_back(args, self._call(self._copy_aliased(args), kwargs))

    def _call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        run = self._inner if internals.is_tracing() else self._run
        phase = kwargs.get("phase")
        if not isinstance(phase, int | np.integer):
            return run(*args, **kwargs)
        kwargs["phase"] = phase = self._canonical_phase(int(phase), args, kwargs)
        result = run(*args, **kwargs)
        self._first.setdefault(self._rounds(phase), phase)
        return result

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        return self._jit(*args, **kwargs)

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

    def _rounds(self, phase: int) -> tuple[int, ...]:
        return tuple(topology.phase(phase) for topology in self._topologies)

    def _canonical_phase(self, phase: int, args: Any, kwargs: dict[str, Any]) -> int:
        """Returns the number of a step whose compiled program can be reused for step `phase`.

        If there is none, `phase` itself is returned.
        """
        first = self._first.get(self._rounds(phase), phase)
        if first != phase and self._shares_executables and first not in self._checked:
            self._checked.add(first)
            self._shares_executables = self._phase_only_selects_rounds(first, phase, args, kwargs)
        return first if self._shares_executables else phase

    def _phase_only_selects_rounds(
        self, first: int, phase: int, args: Any, kwargs: dict[str, Any]
    ) -> bool:
        """Returns whether the function uses the step number only to select mixing matrices.

        `first` and `phase` are two step numbers that have the same mixing matrices. The jitted
        function is lowered for each of them, with `args` and `kwargs`. Two conditions must hold.
        The programs must be identical. And the step number may appear only as `step % p`, where
        p is a topology's period or its interval between global averages.
        """
        watched = _RecordingInt(phase)
        # A separate `jit`, so that no step ever runs code that was traced with the stand-in.
        trial = jax.jit(functools.partial(self._traced, phase=watched))
        others = {name: value for name, value in kwargs.items() if name != "phase"}
        watched.call(lambda: trial.trace(*args, **others))
        graphs = [each for each in self._topologies if not isinstance(each, Periodic)]
        periods = {every for t in graphs for every in (t.period, t.mean_every) if every}
        if watched.uses - periods:
            return False
        lowered = (self._jit.lower(*args, **others, phase=each) for each in (first, phase))
        return len(set(map(internals.program_key, lowered))) == 1

    def _copy_aliased(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Copies donated arrays that occur more than once in `args`, which XLA would reject."""
        leaves = [x for x in jax.tree.leaves(args) if _is_concrete(x)]
        if any(x.is_deleted() for x in leaves):
            raise ValueError(
                "an argument was donated to an earlier call and has been deleted; use the "
                "result of that call, or pass donate_argnums=() to simulate or on_mesh"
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


class _RecordingInt:
    """Acts as an int, and records the operations on it, to detect periodic use of a step number.

    `x % d` adds the period d to the set `x.uses`. Any other operation adds 0 to the set, as a
    marker for a use that may not be periodic. The class passes `isinstance(x, int)` without being
    a subclass, whose value C code such as `table[x]` would read unnoticed.
    """

    __class__ = int  # type: ignore[assignment]

    def __init__(self, value: int):
        self._value = value
        self.uses: set[int] = set()
        self.followed_periods: set[int] = set()

    def followed(self, schedule: Schedule) -> int:
        """Returns the value to code that uses it only to follow `schedule`."""
        self.followed_periods.add(schedule.period)
        return self._value

    def __mod__(self, divisor: Any) -> Any:
        self.uses.add(divisor if isinstance(divisor, int) else 0)
        return self._value % divisor

    def __repr__(self) -> str:
        return repr(self._value)

    def __format__(self, spec: str) -> str:
        return format(self._value, spec)

    def call(self, f: Callable[[], Any]) -> Any:
        """Returns `f()`. If that fails, as code that needs a true int does, it records a use."""
        try:
            return f()
        except Exception:  # A fault in `f` itself is raised again when it runs with a true int.
            self.uses.add(0)
            return None


def _recording_method(name: str) -> Callable[..., Any]:
    def method(self: _RecordingInt, *args: Any) -> Any:
        self.uses.add(0)
        return getattr(self._value, name)(*args)

    return method


for _name in vars(int).keys() - vars(_RecordingInt).keys() - {"__new__", "__getattribute__"}:
    if _name.startswith("__"):
        setattr(_RecordingInt, _name, _recording_method(_name))
