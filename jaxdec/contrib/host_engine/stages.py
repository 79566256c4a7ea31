"""Runs one node's jaxpr in one process, and uses MPI to perform the collectives.

The jaxpr is cut at the collectives, and each piece is compiled as a separate stage. A collective
starts as soon as its inputs are ready. Computation that does not need the result runs meanwhile.
"""

import collections
import functools
import threading
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.contrib.host_engine import buckets
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.distributed import messages
from jaxdec.errors import ConfigError, setting
from jaxdec.xla import compiler, internals
from jaxdec.xla.calls import donation
from jaxdec.xla.tracing.jaxpr_edit import as_function
from jaxdec.xla.tracing.jaxprs import (
    ancestors,
    axes_within,
    free_inputs,
    inner_of,
    inputs_of,
    outputs_of,
    size_of,
    variables,
    work_of,
)

AXIS = "node"
_REDUCTIONS: dict[str, np.ufunc] = {"psum": np.add, "pmax": np.maximum, "pmin": np.minimum}


# Threads must launch multi-device executables in the same order on all devices.
_LAUNCH = threading.Lock()


class _InFlight(NamedTuple):
    """A placeholder for the result of a collective that has started but may not have finished."""

    bucket: Callable[[], list[jax.Array]]  # Waits for the message, and returns its arrays.
    position: int


class _JaxprStage(NamedTuple):
    """A group of jaxpr equations, as a function together with its input and output variables."""

    function: Callable[..., Sequence[Any]]
    inputs: list[Any]
    outputs: list[Any]
    last_uses: set[Any]  # The inputs that nothing needs afterwards.


class StagedProgram:
    """Evaluates one node's jaxpr in this process, and performs its collectives over MPI.

    All processes must call their programs in the same order.

    Args:
      closed: A jaxpr whose collectives use the axis "node".
      exchange: The communication thread that performs the collectives.
      donated: The number of leading arguments whose memory may be reused.
      lane: A number that distinguishes this program's MPI messages from those of other programs.
        Programs that run at the same time in different threads need different lanes.
      compiler_options: The XLA options for each stage.

    Raises:
      ConfigError: The jaxpr has a collective that is not supported, or one inside a loop.
    """

    def __init__(
        self,
        closed: core.ClosedJaxpr,
        exchange: BackgroundExchange,
        donated: int = 0,
        lane: int = 0,
        compiler_options: compiler.Options | None = None,
    ):
        jaxpr, _ = internals.dce_jaxpr(closed.jaxpr, instantiate=True)
        self._jaxpr, self._consts, self._exchange = jaxpr, closed.consts, exchange
        self._lane = lane
        self._nested = functools.partial(
            StagedProgram, exchange=exchange, lane=lane, compiler_options=compiler_options
        )
        borrowed = {*jaxpr.constvars, *jaxpr.invars[donated:]}
        borrowed.update(v for x in jaxpr.eqns if _communicates(x) for v in x.outvars)
        needed = set(variables(jaxpr.outvars))
        self._stages: list[_JaxprStage] = []
        for group in reversed(_repeat_broadcasts(_schedule(jaxpr.eqns))):
            if _communicates(group[0]):
                inputs = [v for each in group for v in each.invars]
                outputs = [v for each in group for v in each.outvars]
                function = self._collective(group)
            else:
                inputs, outputs = free_inputs(group), [v for v in outputs_of(group) if v in needed]
                reused = _reusable(inputs, outputs, needed | borrowed)
                jitted = donation.CheckedJit(
                    as_function(jaxpr, group, inputs, outputs),
                    donate_argnums=[i for i, v in enumerate(inputs) if v in reused],
                    compiler_options=compiler_options,
                )
                function = functools.partial(_launch, jitted)
            last_uses = set(variables(inputs)) - needed
            self._stages.insert(0, _JaxprStage(function, inputs, outputs, last_uses))
            needed |= last_uses

    def __call__(self, *args: Any) -> list[Any]:
        jaxpr = self._jaxpr
        values = dict(zip((*jaxpr.constvars, *jaxpr.invars), (*self._consts, *args), strict=True))

        def read(v: Any) -> Any:
            dtype = v.aval.dtype
            x = jnp.asarray(v.val, dtype) if isinstance(v, core.Literal) else values[v]
            return x.bucket()[x.position] if isinstance(x, _InFlight) else x

        for function, inputs, outputs, last_uses in self._stages:
            values.update(zip(outputs, function(*map(read, inputs)), strict=True))
            for v in last_uses:
                del values[v]
        return _distinct(list(map(read, jaxpr.outvars)))

    def _collective(self, group: list[core.JaxprEqn]) -> Callable[..., Sequence[Any]]:
        """Returns a function that starts the collectives in `group` over MPI, given their operands.

        `group` holds jaxpr equations with the same operation, such as several `psum`s.
        """
        name, params, exchange = group[0].primitive.name, group[0].params, self._exchange
        if name == "axis_index":
            return lambda: [np.int32(exchange.world.rank)] * len(group)
        if name == "ppermute":
            return functools.partial(
                _start, lambda x: exchange.permute(x, params["perm"], self._lane)
            )
        if name in _REDUCTIONS:
            return functools.partial(
                _start, lambda x: exchange.all_reduce(x, _REDUCTIONS[name], self._lane)
            )
        if name == "all_gather":
            return functools.partial(_all_gather, exchange, self._lane, params)
        if name == "all_to_all":
            return functools.partial(_all_to_all, exchange, self._lane, [x.params for x in group])
        if name == "jit":
            inner = self._nested(params["jaxpr"])
            return lambda *args: _copies(inner(*args))
        if name == "cond":
            branches = [self._nested(branch) for branch in params["branches"]]
            return lambda index, *args: _copies(branches[int(index)](*args))
        raise ConfigError(
            f"{setting('engine')}='host' cannot communicate through {name}, a JAX primitive that "
            "the training step uses across nodes; use only gossip, ppermute, all_gather, "
            "all_to_all, psum, pmean, pmax or pmin, outside of loops, or set "
            f"{setting('engine')}='spmd'"
        )


def _launch(function: Callable[..., Any], *args: Any) -> Any:
    with _LAUNCH:
        return function(*args)


def _copies(tree: PyTree) -> PyTree:
    """Copies every array in `tree`. This is applied to the outputs of a nested jaxpr.

    An output may share its buffer with an input, and would become invalid if that input were
    donated later.
    """
    return jax.tree.map(jnp.copy, tree)


def _distinct(results: list[Any]) -> list[Any]:
    """Copies any array that occurs twice in `results`, since a buffer can be donated only once."""
    first: dict[int, int] = {}
    return [x if first.setdefault(id(x), i) == i else jnp.copy(x) for i, x in enumerate(results)]


def _start(send: Callable[[np.ndarray], Callable[[], np.ndarray]], *operands: Any) -> list[Any]:
    """Packs `operands` into flat buffers, and starts the collective `send` on each buffer.

    Returns one pending result (`_InFlight`) per operand, without waiting. Each result will have the
    same sharding as its operand.
    """

    def unpack(wait: Callable[[], np.ndarray], likes: list[Any]) -> list[jax.Array]:
        return jax.device_put(messages.unpack(wait(), likes), [x.sharding for x in likes])

    results: list[Any] = []
    for members in buckets.members(operands):
        arrays = [jnp.asarray(operands[i]) for i in members]
        likes = [
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding if x.committed else None)
            for x in arrays
        ]
        bucket = functools.cache(functools.partial(unpack, send(buckets.ravel(arrays)), likes))
        results += [_InFlight(bucket, i) for i in range(len(members))]
    return results


def _all_gather(
    exchange: BackgroundExchange, lane: int, params: dict[str, Any], x: Any
) -> list[_InFlight]:
    """Starts sending `x` straight to each other node. `params` are those of `lax.all_gather`."""
    n, rank, x = exchange.world.size, exchange.world.rank, jnp.asarray(x)
    received = {rank: _InFlight(lambda: [x], 0)}
    for shift in range(1, n):
        pairs = [(i, (i + shift) % n) for i in range(n)]
        send = functools.partial(exchange.permute, pairs=pairs, lane=lane)
        [received[(rank - shift) % n]] = _start(send, x)

    def gathered() -> list[jax.Array]:
        join: Any = jnp.concatenate if params["tiled"] else jnp.stack
        arrays = [received[i].bucket()[0] for i in range(n)]
        return [_launch(join, arrays, params["all_gather_dimension"])]

    return [_InFlight(functools.cache(gathered), 0)]


def _all_to_all(
    exchange: BackgroundExchange, lane: int, params: list[dict[str, Any]], *operands: Any
) -> list[_InFlight]:
    """Starts sending piece j of each operand to node j. `params` are those of `lax.all_to_all`."""
    n, rank = exchange.world.size, exchange.world.rank
    pieces = [
        _launch(jnp.split, x, n, own["split_axis"]) for x, own in zip(operands, params, strict=True)
    ]
    received = {}
    for shift in range(1, n):
        pairs = [(i, (i + shift) % n) for i in range(n)]
        send = functools.partial(exchange.permute, pairs=pairs, lane=lane)
        received[(rank - shift) % n] = _start(send, *(x[(rank + shift) % n] for x in pieces))
    kept = [x[rank] for x in pieces]

    def joined(k: int) -> list[jax.Array]:
        arrived = {i: each[k].bucket()[each[k].position] for i, each in received.items()}
        arrays = [arrived.get(i, kept[k]) for i in range(n)]
        return [_launch(jnp.concatenate, arrays, params[k]["concat_axis"])]

    return [_InFlight(functools.cache(functools.partial(joined, k)), 0) for k in range(len(kept))]


def _communicates(equation: core.JaxprEqn) -> bool:
    """Returns whether a jaxpr equation uses the axis "node", and so must run outside `jax.jit`."""
    return AXIS in axes_within(equation)


def _sends(equation: core.JaxprEqn) -> bool:
    return _communicates(equation) and equation.primitive.name != "axis_index"


def _schedule(equations: Sequence[core.JaxprEqn]) -> list[list[core.JaxprEqn]]:
    """Orders jaxpr equations into groups that run one after another.

    A group holds either computations without communication, or collectives of the same kind.
    """
    depths: dict[Any, int] = {}  # The number of consecutive collectives that a value depends on.
    levels = collections.defaultdict(list)
    for each in equations:
        depth = max((depths.get(v, 0) for v in inputs_of(each)), default=0)
        depths |= dict.fromkeys(each.outvars, depth + _sends(each))
        levels[depth].append(each)
    groups = [[each for each in equations if _communicates(each) and not _sends(each)]]
    for _, level in sorted(levels.items()):
        sends = collections.defaultdict(list)
        for each in filter(_sends, level):
            is_alone = inner_of(each) or each.primitive.name == "all_gather"
            kind = id(each) if is_alone else (each.primitive, each.params.get("perm"))
            sends[kind].append(each)
        local = [each for each in level if not _communicates(each)]
        before = ancestors(list(filter(_sends, level)), local)
        early = set(map(id, before))
        groups += [before, *sends.values(), [each for each in local if id(each) not in early]]
    return [group for group in groups if group]


def _repeat_broadcasts(groups: list[list[core.JaxprEqn]]) -> list[list[core.JaxprEqn]]:
    """Adds to each group the earlier equations that expand small values into arrays that it uses.

    Such arrays, for example zeros in the shape of the parameters, need no memory within a compiled
    stage. Between stages they would be stored, and whole on each device of a sharded node.
    """
    broadcasts, expanded, extended = list[core.JaxprEqn](), set[Any](), []
    for group in groups:
        if _communicates(group[0]):
            extended.append(group)
            continue
        extended.append(ancestors(group, broadcasts) + group)
        for each in group:
            stored = size_of([v for v in inputs_of(each) if v not in expanded])
            expands = any(size_of([v]) > 2 * stored for v in each.outvars)  # More than padding.
            if expands and not (each.effects or work_of(each)):
                broadcasts.append(each)
                expanded.update(each.outvars)
    return extended


def _reusable(inputs: list[Any], outputs: list[Any], kept: Collection[Any]) -> set[Any]:
    """Returns the input variables whose buffers can be donated to hold the outputs.

    Variables in `kept` are still needed and are never donated. At most one input is chosen for each
    output, and must have that output's shape and dtype.
    """
    free = collections.Counter((v.aval.shape, v.aval.dtype) for v in outputs)
    reused = set()
    for v in inputs:
        if v not in kept and v.aval.ndim and free[v.aval.shape, v.aval.dtype]:
            free[v.aval.shape, v.aval.dtype] -= 1
            reused.add(v)
    return reused
