"""Lets the rounds of simulated nodes share one executable, without a branch.

Under `vmap`, the senders and weights of a round are constants with one entry per node, here called
tables. A round may also use its own arrays of the state, as gossip in int2 does with references.
With the tables as arguments, and all arguments in the order of their first use, such rounds lower
to the same code. Each round is still traced, which takes a small part of a compilation's time.
"""

import collections
import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec._arrays import shape_and_dtype
from jaxdec._typing import PyTree
from jaxdec.xla import compiler, internals
from jaxdec.xla.calls import donation
from jaxdec.xla.calls.background import BackgroundCompiler
from jaxdec.xla.compiled import footprint
from jaxdec.xla.tracing.jaxprs import calls_python, free_inputs

_UNKNOWN: Any = object()


class TracedRound:
    """A traced function of all nodes, as code that other rounds may share, and its tables.

    Attributes:
      tables: The distinct constants that have one entry per node.
      order: The indices of the function's flat arguments and results, in the order of `run_round`.
      donated: The positions of the arguments of `run_round` that may be donated.
      may_share: Whether it has tables, and no callback or mutable array, which its code would hide.
    """

    def __init__(self, traced: jax.stages.Traced, nodes: int):
        self._closed = closed = traced.jaxpr
        self._structure = jax.tree.structure(traced.out_info)
        contents = {
            i: (x.dtype, x.tobytes())
            for i, x in enumerate(closed.consts)
            if isinstance(x, np.ndarray) and x.shape == (nodes,)
        }
        distinct = {content: closed.consts[i] for i, content in contents.items()}
        self.tables = list(distinct.values())
        self.may_share = bool(distinct) and not (closed.effects or calls_python(closed.eqns))
        self._table_of = {i: list(distinct).index(content) for i, content in contents.items()}
        is_donated = [each.donated for each in jax.tree.leaves(traced.args_info)]
        self.order = _order(closed, is_donated)
        self.donated = [len(distinct) + at for at, i in enumerate(self.order[0]) if is_donated[i]]

    def arguments(self, tables: Sequence[Any], leaves: Sequence[Any]) -> list[Any]:
        """Returns the arguments of `run_round`, given the leaves of the function's arguments."""
        return [*tables, *(leaves[i] for i in self.order[0])]

    def run_round(self, *arguments: Any) -> list[jax.Array]:
        """Runs the traced function on the result of `arguments`."""
        constants = [
            arguments[self._table_of[i]] if i in self._table_of else x
            for i, x in enumerate(self._closed.consts)
        ]
        leaves = _restored(arguments[len(self.tables) :], self.order[0])
        results = jax.core.eval_jaxpr(self._closed.jaxpr, constants, *leaves)
        return [results[i] for i in self.order[1]]

    def result(self, results: Sequence[Any]) -> PyTree:
        """Returns the function's result, given those of `run_round`."""
        return jax.tree.unflatten(self._structure, _restored(results, self.order[1]))


def _order(closed: Any, is_donated: Sequence[bool]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Sorts the arguments by first use, and the results so that each keeps its donated buffer."""
    used = {v: i for i, v in enumerate(free_inputs(closed.eqns))}
    invars = closed.jaxpr.invars
    inputs = sorted(range(len(invars)), key=lambda i: used.get(invars[i], len(used)))
    # JAX gives each result the first donated argument of its type that is still free.
    free: dict[Any, collections.deque[int]] = collections.defaultdict(collections.deque)
    for aval, position, donates in zip(
        closed.in_avals, np.argsort(inputs).tolist(), is_donated, strict=True
    ):
        if donates:
            free[shape_and_dtype(aval)].append(position)
    takes = [
        free[kind].popleft() if free[kind] else np.inf
        for kind in map(shape_and_dtype, closed.out_avals)
    ]
    return tuple(inputs), tuple(np.argsort(takes, kind="stable").tolist())


def _restored(values: Sequence[Any], order: Sequence[int]) -> list[Any]:
    restored: list[Any] = [None] * len(order)
    for i, x in zip(order, values, strict=True):
        restored[i] = x
    return restored


class _CompiledRound(NamedTuple):
    """A round, its tables on the device, and a jitted `run_round` that may be another round's."""

    round: TracedRound
    tables: list[jax.Array]
    program: donation.CheckedJit


class SharedRounds:
    """Stands in for a jitted function of all nodes, whose keyword `phase` is static.

    Args:
      jitted: The function.
      count_nodes: Returns the number of nodes, given the positional arguments of a call.
      options: The XLA options of `jitted`.
      shares: Whether rounds may share code. Otherwise, this only calls `jitted`.
    """

    def __init__(
        self,
        jitted: donation.CheckedJit,
        count_nodes: Callable[[tuple[Any, ...]], int],
        options: compiler.Options | None,
        shares: bool,
    ):
        self._jitted, self._count_nodes = jitted, count_nodes
        self._options, self._shares = options, shares
        self._by_code: dict[str, donation.CheckedJit] = {}
        self._by_call: dict[Hashable, _CompiledRound | None] = {}
        self._background = BackgroundCompiler()

    @property
    def programs(self) -> list[donation.CheckedJit]:
        """The jitted functions that calls have used."""
        return [self._jitted, *self._by_code.values()]

    def __call__(self, *args: Any, **kwargs: Any) -> PyTree:
        self._background.wait()
        shared, leaves = self._find(args, kwargs)
        if shared is None:
            return self._jitted(*args, **kwargs)
        return shared.round.result(shared.program(*shared.round.arguments(shared.tables, leaves)))

    def prepare(self, *args: Any, **kwargs: Any) -> None:
        """Starts to compile a call, without waiting for that."""
        self._background.start(self._lower(args, kwargs))

    def peak_memory(self, *args: Any, **kwargs: Any) -> int:
        """Returns the bytes on the device during a call, which reuses what this compiles."""
        self._background.wait()
        return footprint.peak(footprint.buffers(self._lower(args, kwargs).compile()))

    def _lower(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> jax.stages.Lowered:
        shared, leaves = self._find(args, kwargs)
        if shared is None:
            return self._jitted.lower(*args, **kwargs)
        return shared.program.lower(*shared.round.arguments(shared.tables, leaves))

    def _find(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[_CompiledRound | None, Any]:
        """Returns what a call shares, if anything, and the leaves of its arguments."""
        phase, config = kwargs.get("phase"), cast(Any, jax.config)
        if not (self._shares and isinstance(phase, int)) or config.jax_disable_jit:
            return None, None
        leaves, structure = jax.tree.flatten((args, kwargs | {"phase": None}))
        weak = (getattr(x, "weak_type", False) for x in leaves)
        key = phase, internals.trace_settings(), structure, *map(shape_and_dtype, leaves), *weak
        if (shared := self._by_call.get(key, _UNKNOWN)) is _UNKNOWN:
            shared = self._by_call[key] = self._share(self._round(args, kwargs), leaves)
        return shared, leaves

    def _round(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> TracedRound:
        return TracedRound(self._jitted.trace(*args, **kwargs), self._count_nodes(args))

    def _share(self, round_: TracedRound, leaves: list[Any]) -> _CompiledRound | None:
        if not round_.may_share:
            return None
        tables = jax.device_put(round_.tables)
        options = {"compiler_options": self._options, "keep_unused": True}
        program = donation.CheckedJit(round_.run_round, round_.donated, (), **options)
        code = internals.program_key(program.lower(*round_.arguments(tables, leaves)))
        return _CompiledRound(round_, tables, self._by_code.setdefault(code, program))

    def switch(self, phases: Sequence[int], *args: Any) -> Callable[..., PyTree]:
        """Returns `f(index, *args)`, which runs the round `phases[index]` for a traced index.

        It has one branch for all rounds with the same code. `args` are like those of its calls.
        """
        leaves, groups = jax.tree.leaves(args), collections.defaultdict(list)
        branch_and_row = []
        for phase in phases:
            round_ = self._round(args, {"phase": phase})
            key: Hashable = phase
            if self._shares and round_.may_share:
                program = jax.jit(round_.run_round, keep_unused=True)
                lowered = program.lower(*round_.arguments(round_.tables, leaves))
                key = internals.program_key(lowered), round_.order
            groups[key].append(round_)
            branch_and_row.append((list(groups).index(key), len(groups[key]) - 1))

        def run(rounds: list[TracedRound], row: jax.Array, *args: Any) -> PyTree:
            stacks = map(np.stack, zip(*(each.tables for each in rounds), strict=True))
            tables, first = [jnp.asarray(x)[row] for x in stacks], rounds[0]
            return first.result(first.run_round(*first.arguments(tables, jax.tree.leaves(args))))

        branches = [functools.partial(run, rounds) for rounds in groups.values()]

        def switched(index: jax.Array, *args: Any) -> PyTree:
            branch, row = jnp.asarray(branch_and_row)[index]
            return lax.switch(branch, branches, row, *args)

        return switched
