"""Simulated nodes that compute one after another on every core, and gossip together.

`vmap` makes one grouped convolution of convolutions whose weights differ by node, and CPUs are slow
at those. Here each node's own part of a function is a program, which runs on as many threads as
there are cores and holds the activations of as many nodes. What needs the neighbours follows for
all nodes at once, and an optimizer with it, in place.
"""

import functools
import itertools
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend import core

from jaxdec.xla import compiler, memory
from jaxdec.xla.dispatch import Lifted, of_one_node
from jaxdec.xla.jaxpr_split import Halves, cut
from jaxdec.xla.jaxprs import bytes_of, has_convolution, written_by
from jaxdec.xla.replicated import leaf_axes

AXIS = "node"
# A program a node pays where it writes much that `vmap` would write for all nodes, past any cache:
# so many bytes at least, and so many times what it hands over, without and with convolutions.
LEAST = {False: 8e6, True: 1e6}
TIMES = {False: 20, True: 2}
# For what nodes do together on CPUs: each leaf is done with while it is in the cache. By default
# XLA takes all leaves' moments first, and holds all nodes' parameters twice.
IN_PLACE = compiler.options("cpu") | {
    "xla_cpu_scheduler_type": "CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED"
}
NUMBER = jax.ShapeDtypeStruct((), np.int32)


class Simulated(Lifted):
    """A per-node function on one device, by `jax.vmap` or with a program a node.

    Args:
      f: of one node's arguments; it may use the axis name "node".
      in_axes: as of `jax.vmap`.
      out_axes: likewise.
      donate_argnums: as of `jax.jit`.
      vmapped: whether all nodes are one program; None: chosen at the first call.
      compiler_options: XLA's, for that one.
    """

    def __init__(
        self,
        f: Callable[..., Any],
        in_axes: Any,
        out_axes: Any,
        donate_argnums: int | Sequence[int],
        vmapped: bool | None,
        compiler_options: compiler.Options | None,
    ):
        def lifted(*args: Any, **static: Any) -> Any:
            per_node = of_one_node(f, static, AXIS)
            return jax.vmap(per_node, in_axes, out_axes, axis_name=AXIS)(*args)

        super().__init__(lifted, donate_argnums, compiler_options=compiler_options)
        self.vmapped = vmapped
        self._f, self._in_axes, self._out_axes = f, in_axes, out_axes
        self._programs: dict[Any, _Programs | None] = {}
        self._known: dict[str, jax.stages.Compiled] = {}

    @property
    def note(self) -> str | None:
        """What to say of the first call, where each node had a program."""
        programs = next(filter(None, self._programs.values()), None)
        return None if programs is None else f"each node is a program of its own, {programs}"

    def _cache_size(self) -> int:
        """As of `jax.jit`, with what nodes have programs for."""
        apart = sum(programs is not None for programs in self._programs.values())
        return apart + super().__getattr__("_cache_size")()

    def is_one_program(self, *args: Any, **static: Any) -> bool:
        """Whether all nodes are, for such arguments; nothing is compiled."""
        return self._chosen(args, static) is None

    def _run(self, *args: Any, **static: Any) -> Any:
        if jax.default_backend() == "cpu":
            memory.keep_freed()
        programs = self._chosen(args, static)
        if programs is None:
            return super()._run(*args, **static)
        return programs(jax.tree.leaves(args))

    def _chosen(self, args: tuple[Any, ...], static: dict[str, Any]) -> "_Programs | None":
        if self.vmapped or set(static) - {"phase"}:
            return None
        leaves, structure = jax.tree.flatten(args)
        devices = frozenset[Any]().union(*(x.devices() for x in leaves if isinstance(x, jax.Array)))
        key = structure, tuple(map(jax.typeof, leaves)), devices, tuple(static.items())
        if key not in self._programs:
            # Programs that are told of no device run on the default one.
            is_here = devices <= jax.device_put(0).devices()
            self._programs[key] = self._built(args, static) if is_here else None
        return self._programs[key]

    def _built(self, args: tuple[Any, ...], static: dict[str, Any]) -> "_Programs | None":
        """A program a node; None: it would not pay, or there is nothing that nodes do alone."""
        axes = leaf_axes(self._in_axes, args)
        pairs = zip(jax.tree.leaves(args), axes, strict=True)
        sizes = [np.shape(x)[axis:][:1] for x, axis in pairs if axis is not None]
        if len(set(sizes)) != 1 or not sizes[0]:  # `vmap` says what is wrong
            return None
        donated = [i in self._donates for i, arg in enumerate(args) for _ in jax.tree.leaves(arg)]
        f = functools.partial(self._f, **static)
        with self._meeting():
            programs = _Programs(f, args, axes, self._out_axes, donated, sizes[0][0], self._known)
        if self.vmapped is None:
            self.vmapped = not programs.pay
        return None if self.vmapped or not programs.values else programs


class _Programs:
    """The two programs of one round, and of arguments of some shapes."""

    def __init__(
        self,
        f: Callable[..., Any],
        args: tuple[Any, ...],
        axes: Sequence[int | None],
        out_axes: Any,
        donated: Sequence[bool],
        nodes: int,
        compiled: dict[str, jax.stages.Compiled],
    ):
        leaves, structure = jax.tree.flatten(args)
        self._out_axes, self._nodes, self._known = out_axes, nodes, compiled
        one = jax.eval_shape(lambda leaves: _of_node(0, leaves, axes), list(map(_shape, leaves)))
        trace = jax.make_jaxpr(f, axis_env=[(AXIS, nodes)], return_shape=True)
        closed, out = trace(*jax.tree.unflatten(structure, one))
        self._out = jax.tree.structure(out)
        # As arguments, so that rounds may share a program whose constants differ.
        self._constants = list(map(jnp.asarray, closed.consts))
        jaxpr = closed.jaxpr.replace(
            constvars=[],
            invars=[*closed.jaxpr.constvars, *closed.jaxpr.invars],
            debug_info=closed.jaxpr.debug_info.with_unknown_names(),
        )
        self._closed = core.ClosedJaxpr(jaxpr, [])
        self._axes = [*[None] * len(self._constants), *axes]
        self._shapes = list(map(_shape, [*self._constants, *leaves]))
        first = 1 + len(self._constants)
        self._donated = [i for i, is_donated in enumerate(donated, first) if is_donated]
        self._is_cpu = jax.default_backend() == "cpu"
        self._at_once = min(nodes, cores() if self._is_cpu else 1)

    @functools.cached_property
    def _halves(self) -> Halves:
        return cut(self._closed, [axis is not None for axis in self._axes])

    @functools.cached_property
    def values(self) -> list[jax.ShapeDtypeStruct]:
        """What nodes hand over, stacked."""
        return [
            jax.ShapeDtypeStruct((self._nodes, *x.shape), x.dtype)
            for x in self._halves.alone.out_avals
        ]

    def __str__(self) -> str:
        memory: Any = self._alone.memory_analysis()
        return f"{self._at_once} at a time, {memory.temp_size_in_bytes / 1e6:,.0f} MB for each"

    @property
    def pay(self) -> bool:
        """Whether they are quicker than one program."""
        equations = self._closed.jaxpr.eqns
        convolves = has_convolution(equations)
        least = LEAST[convolves]
        if not self._is_cpu or self._nodes == 1 or written_by(equations) < least:
            return False
        alone = self._halves.alone.jaxpr
        return written_by(alone.eqns) >= max(least, TIMES[convolves] * bytes_of(alone.outvars))

    def __call__(self, leaves: Sequence[jax.Array]) -> Any:
        """The function's result."""
        leaves = [*self._constants, *leaves]
        # Compiled here: settings such as float64 are a thread's own.
        alone, stack, together = self._alone, self._stack, self._together
        taken = [*itertools.compress(leaves, self._halves.takes)]
        values = self._none_yet()
        turn = threading.Lock()

        def compute(node: int) -> None:
            nonlocal values
            found = alone(np.int32(node), taken)
            if self._at_once > 1:  # then nodes are stacked in the order in which they end
                jax.block_until_ready(found)
            with turn:
                values = stack(values, np.int32(node), found)

        each = _threads().map if self._at_once > 1 else map
        list(each(compute, range(self._nodes)))
        return together(values, *leaves)

    @functools.cached_property
    def _none_yet(self) -> jax.stages.Compiled:
        """() → room for all nodes' values."""
        empty = jax.jit(lambda: [jnp.zeros(x.shape, x.dtype) for x in self.values])
        return self._compiled(empty.lower())

    @functools.cached_property
    def _alone(self) -> jax.stages.Compiled:
        """(node, arguments) → its values."""
        function = core.jaxpr_as_fun(self._halves.alone)
        axes = [*itertools.compress(self._axes, self._halves.takes)]

        def alone(node: Any, leaves: Any) -> list[jax.Array]:
            return function(*[node] * self._halves.indices, *_of_node(node, leaves, axes))

        taken = [*itertools.compress(self._shapes, self._halves.takes)]
        return self._compiled(jax.jit(alone).lower(NUMBER, taken))

    @functools.cached_property
    def _stack(self) -> jax.stages.Compiled:
        """(all nodes' values, node, its values) → all nodes' values, in place."""

        def stack(values: Any, node: Any, found: Any) -> list[jax.Array]:
            pairs = zip(values, found, strict=True)
            return [lax.dynamic_update_index_in_dim(of_all, x, node, 0) for of_all, x in pairs]

        found = self._halves.alone.out_avals
        stacker = jax.jit(stack, donate_argnums=0)
        return self._compiled(stacker.lower(self.values, NUMBER, found))

    def _compiled(self, lowered: jax.stages.Lowered) -> jax.stages.Compiled:
        """A program that is the same in most rounds, compiled once."""
        text = lowered.as_text()
        if text not in self._known:
            self._known[text] = lowered.compile()
        return self._known[text]

    @functools.cached_property
    def _together(self) -> jax.stages.Compiled:
        """(all nodes' values, *arguments) → results."""
        function = core.jaxpr_as_fun(self._halves.together)

        def of_node(values: Any, *leaves: Any) -> Any:
            return jax.tree.unflatten(self._out, function(*values, *leaves))

        together = jax.vmap(of_node, (0, *self._axes), self._out_axes, axis_name=AXIS)
        program = jax.jit(together, donate_argnums=self._donated)
        lowered = program.lower(self.values, *self._shapes)
        return lowered.compile(IN_PLACE if self._is_cpu else None)


def cores() -> int:
    """That this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


@functools.cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(cores(), "node")


def _shape(x: Any) -> jax.ShapeDtypeStruct:
    kind = jax.typeof(x)
    return jax.ShapeDtypeStruct(kind.shape, kind.dtype)


def _of_node(node: Any, leaves: Sequence[Any], axes: Sequence[int | None]) -> list[Any]:
    return [
        x if axis is None else lax.dynamic_index_in_dim(x, node, axis, keepdims=False)
        for x, axis in zip(leaves, axes, strict=True)
    ]
