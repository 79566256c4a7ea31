"""Simulates nodes on one device by computing their gradients separately, in a thread pool.

`vmap` turns convolutions with per-node weights into a grouped convolution, which is slow on CPUs.
This module instead splits a step into two executables. The local stage runs once per node and
computes the gradient. The pool has one thread per core, so at most one node per core holds
activations at a time. The joint stage then runs gossip and the optimizer for all nodes, in place.
"""

import functools
import itertools
import os
import threading
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.api_util import flatten_axes
from jax.extend import core

from jaxdec._arrays import default_device, tree_bytes
from jaxdec.xla import compiler, internals, passes
from jaxdec.xla.calls import determinism, donation, in_place
from jaxdec.xla.calls.dispatch import PhasedJit, bind_keywords
from jaxdec.xla.compiled import footprint
from jaxdec.xla.cpu import cpu_effort, cpu_rewrites, memory
from jaxdec.xla.gpu import cudnn, kernel_gradients
from jaxdec.xla.simulation.shared_rounds import SharedRounds, TracedRound
from jaxdec.xla.tracing.jaxpr_edit import evaluate
from jaxdec.xla.tracing.jaxpr_split import SplitFunction, split
from jaxdec.xla.tracing.jaxprs import bytes_of, bytes_written, calls_python, has_convolution, walk

AXIS = "node"
# Splitting is faster than `vmap` if the activations of all nodes would overflow the cache. The
# local stage must write at least LEAST bytes, and TIMES as many as it outputs. Both thresholds are
# keyed by whether the function contains a convolution.
LEAST = {False: 8e6, True: 1e6}
TIMES = {False: 20, True: 2}
# A function with fewer bytes of arguments per node is likely to stay under `vmap`.
_SMALL = 1e6
# Avoids copying buffers that are read and then overwritten, such as the moments of accumulated
# Adam. With it, XLA may overwrite a donated array that a loop has yet to read.
_WITHOUT_LOOPS: compiler.Options = {"xla_cpu_copy_insertion_use_region_analysis": True}
# Up to these sizes, a CPU holds the nodes' gradients twice, in order to stack them in one call.
STACKED_AT_ONCE_NODES, STACKED_AT_ONCE_BYTES = 32, 2**25
NUMBER = jax.ShapeDtypeStruct((), np.int32)


class SimulatedFunction(PhasedJit):
    """Runs a per-node function for all nodes on one device, with `jax.vmap` or node by node.

    Args:
      f: The per-node function. It may use the axis name "node".
      in_axes: The node axis of each argument, as in `jax.vmap`.
      out_axes: The node axis of each result, as in `jax.vmap`.
      donate_argnums: The arguments to donate, as in `jax.jit`.
      vmapped: Whether to use `jax.vmap` for the whole function. If None, the first call estimates
        whether `jax.vmap` is faster, and later calls keep that choice.
      compiler_options: XLA options. On CPUs, they apply only to the vmapped function.
      disable_passes: The optimizations to leave out. See `passes`.

    Attributes:
      group: Without `vmapped`, the number of nodes whose local stages run under one `vmap`. It
        must divide the number of nodes, and be set before the first call.
    """

    group = 1

    def __init__(
        self,
        f: Callable[..., Any],
        in_axes: Any,
        out_axes: Any,
        donate_argnums: int | Sequence[int],
        vmapped: bool | None,
        compiler_options: compiler.Options | None,
        disable_passes: Collection[str] = (),
    ):
        in_axes = tuple(in_axes) if isinstance(in_axes, list) else in_axes
        f, out_axes = (
            in_place.with_reported_changes(f, in_axes, donate_argnums),
            (out_axes, in_axes),
        )

        def lifted(*args: Any, **static: Any) -> Any:
            of_node = cudnn.with_rules(bind_keywords(f, static, AXIS))
            of_all = jax.vmap(of_node, in_axes, out_axes, axis_name=AXIS)
            platform = default_device().platform
            of_all = kernel_gradients.with_batch_groups(of_all, platform, disable_passes)
            return in_place.join_changes(*of_all(*args))

        super().__init__(lifted, donate_argnums, None, compiler_options, disable_passes)
        self.vmapped = "node_by_node" in disable_passes or vmapped
        self._options, self._disabled = compiler_options, disable_passes
        self._f, self._in_axes, self._out_axes = f, in_axes, out_axes
        self._programs: dict[Any, _NodeExecutables | None] = {}
        self._known: dict[str, jax.stages.Compiled] = {}
        shares = "shared_executables" not in disable_passes
        self._rounds = SharedRounds(self._jit, self._count_nodes, compiler_options, shares)

    @property
    def note(self) -> str | None:
        """A log message that tells how many nodes are computed at once, and the memory needed.

        It is None if all nodes run under a single `vmap`.
        """
        programs = next(filter(None, self._programs.values()), None)
        return None if programs is None else f"nodes are computed separately, {programs}"

    def _cache_size(self) -> int:
        """Returns the number of compiled variants, both for `vmap` and for node-by-node runs."""
        num_split = len({each.together for each in self._programs.values() if each is not None})
        return num_split + sum(map(internals.jit_cache_size, self._rounds.programs))

    def is_one_program(self, *args: Any, **static: Any) -> bool:
        """Returns whether a call with these arguments would use one `vmap`. Compiles nothing."""
        return self._node_executables(args, static) is None

    def peak_memory(self, *args: Any, **static: Any) -> int:
        programs = self._node_executables(args, static)
        if programs is None:
            return self._rounds.peak_memory(*args, **static)
        return programs.peak_memory()

    def prepare(self, *args: Any, **static: Any) -> None:
        """Starts to compile a call under one `vmap`, without waiting for that."""
        if self._node_executables(args, static) is None:
            self._rounds.prepare(*args, **static)

    def switch(self, phases: Sequence[int], *args: Any) -> Callable[..., Any]:
        """Returns `f(index, *args)`, which runs the round `phases[index]` for a traced index."""
        return self._rounds.switch(phases, *args)

    def _executable(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[..., Any]:
        programs = self._node_executables(args, kwargs)
        if programs is None:
            return self._rounds
        if jax.default_backend() == "cpu":
            memory.keep_freed()  # Without it, the step of an LSTM takes half as long again.
        return lambda *args, **_: in_place.join_changes(*programs(jax.tree.leaves(args)))

    def _node_executables(
        self, args: tuple[Any, ...], static: dict[str, Any]
    ) -> "_NodeExecutables | None":
        if self.vmapped or set(static) - {"phase"}:
            return None
        leaves, structure = jax.tree.flatten(args)
        devices = frozenset[Any]().union(*(x.devices() for x in leaves if isinstance(x, jax.Array)))
        devices = devices or frozenset(jax.device_put(0).devices())
        key = structure, tuple(map(jax.typeof, leaves)), devices, tuple(static.items())
        if key not in self._programs:
            # The split executables run only on the default device.
            is_here = devices <= jax.device_put(0).devices()
            self._programs[key] = self._split(args, static) if is_here else None
        return self._programs[key]

    def _split(self, args: tuple[Any, ...], static: dict[str, Any]) -> "_NodeExecutables | None":
        """Splits the function into a part that runs node by node and a part that communicates.

        Returns None if one `vmap` over the whole function is faster, or if no part can run node by
        node. `static` holds the keyword arguments of the call.
        """
        if not (nodes := self._count_nodes(args)):  # Let `vmap` report the inconsistent sizes.
            return None
        if self.vmapped is None and self._is_clearly_vmapped(args, static, nodes):
            self.vmapped = True
            return None
        donated = [i in self._donates for i, arg in enumerate(args) for _ in jax.tree.leaves(arg)]
        f = functools.partial(self._f, **static)
        programs = _NodeExecutables(
            f,
            args,
            flatten_axes("in_axes", jax.tree.structure(args), self._in_axes),
            self._out_axes,
            donated,
            nodes,
            self._known,
            self._options,
            self._disabled,
            self.group,
        )
        if self.vmapped is None:
            self.vmapped = not programs.is_faster
        if self.vmapped or not passes.understands("node_by_node", programs.jaxpr):
            return None
        return programs if programs.values else None

    def _count_nodes(self, args: tuple[Any, ...]) -> int:
        """Returns the size of the node axis, or 0 if the arguments do not agree on one."""
        axes = flatten_axes("in_axes", jax.tree.structure(args), self._in_axes)
        pairs = zip(jax.tree.leaves(args), axes, strict=True)
        sizes = {np.shape(x)[axis:][:1] or (0,) for x, axis in pairs if axis is not None}
        return sizes.pop()[0] if len(sizes) == 1 else 0

    def _is_clearly_vmapped(self, args: Any, static: dict[str, Any], nodes: int) -> bool:
        """Returns whether `vmap` is faster, if that shows without tracing a single node.

        `jit` keeps the trace that is inspected here, so a small model is traced only once.
        """
        if nodes == 1 or jax.default_backend() != "cpu":
            return True
        if sum(getattr(x, "nbytes", 0) for x in jax.tree.leaves(args)) > _SMALL * nodes:
            return False
        try:
            equations = self._jit.trace(*args, **static).jaxpr.eqns
        except NotImplementedError:  # An operation without a batching rule may run node by node.
            return False
        return bytes_written(equations, nodes) < LEAST[has_convolution(equations)]


class _NodeExecutables:
    """The executables that simulate one training step node by node.

    They are specific to one mixing matrix and one input signature. The local stage, typically the
    gradient, runs separately for each node. The joint stage, typically gossip and the optimizer,
    then runs for all nodes together.
    """

    def __init__(
        self,
        f: Callable[..., Any],
        args: tuple[Any, ...],
        axes: Sequence[int | None],
        out_axes: Any,
        donated: Sequence[bool],
        nodes: int,
        compiled: dict[str, jax.stages.Compiled],
        accelerator_options: compiler.Options | None,
        disable_passes: Collection[str],
        group: int,
    ):
        leaves, structure = jax.tree.flatten(args)
        self._out_axes, self._nodes, self._group = out_axes, nodes, group
        self._disabled = disable_passes
        one = jax.eval_shape(
            lambda leaves: _node_slices(0, leaves, axes), list(map(_shape, leaves))
        )
        trace = jax.make_jaxpr(f, axis_env=[(AXIS, nodes)], return_shape=True)
        closed, self._out = trace(*jax.tree.unflatten(structure, one))
        cudnn.register_rules_for(closed.jaxpr)
        self._known = {} if calls_python(closed.eqns) else compiled
        # Pass constants as arguments, so that rounds with different ones can share an executable.
        self._constants = list(map(jnp.asarray, closed.consts))
        jaxpr = internals.replace_jaxpr(
            closed.jaxpr,
            constvars=[],
            invars=[*closed.jaxpr.constvars, *closed.jaxpr.invars],
        )
        self.jaxpr, self._closed = jaxpr, core.ClosedJaxpr(jaxpr, [])
        self._axes = [*[None] * len(self._constants), *axes]
        self._shapes = list(map(_shape, [*self._constants, *leaves]))
        first = 1 + len(self._constants)
        self._donated = [i for i, is_donated in enumerate(donated, first) if is_donated]
        self._is_cpu = jax.default_backend() == "cpu"
        self._rewrites = self._is_cpu and "cpu_rewrites" not in disable_passes
        self._options = cpu_effort.options() if self._rewrites else {}
        if not self._is_cpu:
            self._options = accelerator_options or {}
        self._at_once = min(nodes, cores() if self._is_cpu else 1)

    @functools.cached_property
    def _halves(self) -> SplitFunction:
        return split(self._closed, [axis is not None for axis in self._axes])

    @functools.cached_property
    def values(self) -> list[jax.ShapeDtypeStruct]:
        """The shapes of the local stage's outputs, such as gradients, stacked over all nodes."""
        return [
            jax.ShapeDtypeStruct((self._nodes, *x.shape), x.dtype)
            for x in self._halves.alone.out_avals
        ]

    def __str__(self) -> str:
        memory: Any = self._local_executable.memory_analysis()
        each = memory.temp_size_in_bytes / self._group
        return f"{self._at_once * self._group} at a time, {each / 1e6:,.0f} MB for each"

    def peak_memory(self) -> int:
        """Returns the bytes that the larger of the two stages needs, with all arguments."""
        alone, together = map(footprint.buffers, (self._local_executable, self.together))
        held = sum(x.size * x.dtype.itemsize for x in (*self._shapes, *self.values))
        local = held + self._at_once * (alone["temporary"] + alone["output"])
        return max(local, footprint.peak(together))

    @property
    def is_faster(self) -> bool:
        """Whether running nodes separately is expected to be faster than `vmap`."""
        equations = self._closed.jaxpr.eqns
        convolves = has_convolution(equations)
        least = LEAST[convolves]
        if bytes_written(equations) < least:
            return False
        alone = self._halves.alone.jaxpr
        return bytes_written(alone.eqns) >= max(least, TIMES[convolves] * bytes_of(alone.outvars))

    def __call__(self, leaves: Sequence[jax.Array]) -> Any:
        """Runs each node's own computation, and then the part of the step that communicates.

        `leaves` holds the flattened arguments. Returns the result of the whole step.
        """
        leaves = [*self._constants, *leaves]
        # Convert and compile in the calling thread, because settings such as x64 are thread-local.
        leaves = [x if isinstance(x, jax.Array) else jnp.asarray(x) for x in leaves]
        alone, joint, together = self._local_executable, self._joint, self.together
        taken = [*itertools.compress(leaves, self._halves.takes)]

        def compute(node: int) -> list[jax.Array]:
            found = alone(np.int32(node), taken)
            # A thread takes its next node once it has finished this one.
            return jax.block_until_ready(found) if self._at_once > 1 else found

        if self._stacks_at_once:
            values = self._stack_all(self._for_each_group(compute))
        else:
            values = self._stacked_in_place(compute)
        arguments = joint.arguments(joint.tables, [*values, *leaves])
        return joint.result(together(*arguments))

    def _for_each_group[T](self, f: Callable[[int], T]) -> list[T]:
        each = _threads().map if self._at_once > 1 else map
        return list(each(f, range(0, self._nodes, self._group)))

    def _stacked_in_place(self, compute: Callable[[int], list[jax.Array]]) -> list[jax.Array]:
        """Stacks the outputs of the local stage in the order in which nodes finish."""
        values, stack, lock = self._allocate(), self._stack, threading.Lock()

        def add(node: int) -> None:
            nonlocal values
            found = compute(node)
            with lock:
                values = stack(values, np.int32(node), found)

        self._for_each_group(add)
        return values

    @functools.cached_property
    def _stacks_at_once(self) -> bool:
        is_plain = self._is_cpu and self._group == 1 and self._nodes <= STACKED_AT_ONCE_NODES
        return is_plain and tree_bytes(self.values) <= STACKED_AT_ONCE_BYTES

    @functools.cached_property
    def _stack_all(self) -> jax.stages.Compiled:
        """An executable that stacks the outputs of all nodes."""
        stack = jax.jit(lambda found: [jnp.stack(x) for x in zip(*found, strict=True)])
        found = [self._local_executable.out_info] * self._nodes
        return self._compile_once(stack.lower(found), self._options)

    @functools.cached_property
    def _allocate(self) -> jax.stages.Compiled:
        """An executable that allocates [nodes, ...] arrays for the results of all nodes."""
        empty = jax.jit(lambda: [jnp.zeros(x.shape, x.dtype) for x in self.values])
        return self._compile_once(empty.lower(), self._options)

    @functools.cached_property
    def _local_executable(self) -> jax.stages.Compiled:
        """The executable for the part of a step that needs no other node, such as backpropagation.

        It takes the index of the group's first node, and the arguments stacked over all nodes.
        """
        closed, options = self._halves.alone, self._options
        if self._rewrites:
            closed, options = cpu_rewrites.rewrite(closed), options | cpu_rewrites.OPTIONS
        function = core.jaxpr_as_fun(closed)
        axes = [*itertools.compress(self._axes, self._halves.takes)]

        def alone(node: Any, leaves: Any) -> list[jax.Array]:
            return function(*[node] * self._halves.indices, *_node_slices(node, leaves, axes))

        def in_group(first: Any, leaves: Any) -> list[jax.Array]:
            own = [
                x if axis is None else lax.dynamic_slice_in_dim(x, first, self._group, axis)
                for x, axis in zip(leaves, axes, strict=True)
            ]
            indices = [first + jnp.arange(self._group, dtype=np.int32)] * self._halves.indices
            of_group = jax.vmap(function, [0] * len(indices) + axes, axis_size=self._group)
            platform = default_device().platform
            return kernel_gradients.with_batch_groups(of_group, platform, self._disabled)(
                *indices, *own
            )

        taken = [*itertools.compress(self._shapes, self._halves.takes)]
        local = determinism.for_options(alone if self._group == 1 else in_group, options)
        jitted = jax.jit(local, keep_unused=True)
        return self._compile_once(jitted.lower(NUMBER, taken), options)

    @functools.cached_property
    def _stack(self) -> jax.stages.Compiled:
        """An executable that writes a group's outputs into its rows of [nodes, ...] arrays.

        The arrays are updated in place.
        """

        def stack(values: Any, node: Any, found: Any) -> list[jax.Array]:
            pairs = zip(values, found, strict=True)
            return [lax.dynamic_update_index_in_dim(of_all, x, node, 0) for of_all, x in pairs]

        found = self._local_executable.out_info
        stacker = jax.jit(stack, donate_argnums=0)
        return self._compile_once(stacker.lower(self.values, NUMBER, found), self._options)

    def _compile_once(
        self, lowered: jax.stages.Lowered, options: compiler.Options
    ) -> jax.stages.Compiled:
        """Compiles `lowered`, or reuses the executable if identical code was compiled before."""
        key = internals.program_key(lowered)
        if key not in self._known:
            self._known[key] = lowered.compile(options)
        return self._known[key]

    @functools.cached_property
    def _joint(self) -> TracedRound:
        """The part of a step that all nodes run together, such as gossip.

        It takes the values that the nodes computed separately, and all arguments of the step.
        """

        def of_node(values: Any, *leaves: Any) -> Any:
            return evaluate(self._halves.together, self._out, values, leaves)

        together = jax.vmap(of_node, (0, *self._axes), self._out_axes, axis_name=AXIS)
        program = jax.jit(together, donate_argnums=self._donated)
        return TracedRound(program.trace(self.values, *self._shapes), self._nodes)

    @functools.cached_property
    def together(self) -> jax.stages.Compiled:
        """The executable for the code of `_joint`."""
        joint = self._joint
        shapes = joint.arguments(joint.tables, [*self.values, *self._shapes])
        jitted = functools.partial(jax.jit, joint.run_round, keep_unused=True)
        lowered = jitted(donate_argnums=joint.donated).lower(*shapes)
        if not self._is_cpu:
            compiled = self._compile_once(lowered, self._options)
            if donation.results_sharing_a_buffer(compiled):
                return self._compile_once(jitted().lower(*shapes), self._options)
            return compiled
        names = {each.primitive.name for each in walk(self._halves.together.jaxpr.eqns)}
        has_control_flow = not names.isdisjoint({"cond", "scan", "while"})
        options = {} if has_control_flow else _WITHOUT_LOOPS
        return self._compile_once(lowered, self._options | compiler.LEAF_BY_LEAF | options)


def cores() -> int:
    """Returns the number of CPU cores available to this process."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


@functools.cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(cores(), "node")


def _shape(x: Any) -> jax.ShapeDtypeStruct:
    kind = jax.typeof(x)
    return jax.ShapeDtypeStruct(kind.shape, kind.dtype)


def _node_slices(node: Any, leaves: Sequence[Any], axes: Sequence[int | None]) -> list[Any]:
    return [
        x if axis is None else lax.dynamic_index_in_dim(x, node, axis, keepdims=False)
        for x, axis in zip(leaves, axes, strict=True)
    ]
