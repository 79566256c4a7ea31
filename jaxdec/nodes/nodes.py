"""Runs an existing trainer's step on several nodes, which gossip.

The step runs under `vmap`, sharded over the mesh axis "node". It therefore sees the mesh that it
was written for, which it would not inside a partly manual `shard_map`.
"""

import contextlib
import functools
import itertools
import sys
import weakref
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.tree_util import keystr
from jax.typing import DTypeLike

from jaxdec._arrays import is_key
from jaxdec._typing import PyTree
from jaxdec.errors import print_warning, warn
from jaxdec.gossip import drift, feedback, stacked, stale, wire
from jaxdec.gossip.buffers import Buffers
from jaxdec.gossip.gossip import ALLOW
from jaxdec.gossip.stacked_mixer import StackedMixer
from jaxdec.nodes import stacking, step_arguments, xla_options
from jaxdec.nodes.stacking import on_device
from jaxdec.topology import Topology
from jaxdec.topology.core import most_exchanges
from jaxdec.xla import internals, passes
from jaxdec.xla.calls import cache, donation, in_place, static_leaves
from jaxdec.xla.calls.dispatch import explaining_deleted
from jaxdec.xla.compiled import traffic
from jaxdec.xla.gpu import cudnn
from jaxdec.xla.scheduling import overlap, streams
from jaxdec.xla.simulation import node_vmap
from jaxdec.xla.tracing import jaxpr_edit, step_check

_NODE = ("node",)
_CALL_FROM_PYTHON = "call it from Python, and move the computation around it into train_step"


class Nodes:
    """Decentralizes a trainer, which keeps its step, model, shardings and checkpoints.

    In a job of several processes, this turns JAX's compilation cache off if it could hang the job.

    Args:
      mesh: The trainer's mesh, with a further axis "node". Axes may be automatic or explicit.
      topology: The communication graph, with one node per index of that axis.
      wire_dtype: The format of messages, as in `Gossip`. Gossip in "int2" or "int4" needs an
        undirected graph. With "int4", `algorithms.mean_gradients(nodes.gossip)` is an all-reduce.
      allow_unstable: Whether to accept a graph, a momentum or a step with which the nodes can
        diverge, never agree, or do not keep their mean.

    Attributes:
      gossip: The operator for `jaxdec.algorithms`, if the optimizer is to gossip. It supports
        only plain calls and those two formats, and takes its round and key from the step.

    Raises:
      ValueError: If the mesh does not match the topology, or the topology needs push-sum.

    Examples:
      >>> import jax, jax.numpy as jnp, jaxdec
      >>> n = jax.device_count()
      >>> nodes = jaxdec.Nodes(jaxdec.nodes.make_mesh(node=n), jaxdec.topology.complete(n))
      >>> def train_step(x, batch):
      ...     error = x - batch.mean()
      ...     return x - 0.5 * error, error**2
      >>> step = nodes.jit(train_step, params=lambda x: x)
      >>> x = nodes.stack(jnp.zeros(()))
      >>> for t in range(2):
      ...     x, loss = step(x, jnp.ones(4 * n), phase=t)
      >>> print(nodes.mean(x), nodes.mean(loss))
      0.75 0.25
    """

    def __init__(
        self,
        mesh: Mesh,
        topology: Topology,
        wire_dtype: DTypeLike | None = None,
        *,
        allow_unstable: bool = False,
    ):
        if mesh.shape.get("node") != topology.n:
            raise ValueError(
                f"mesh={dict(mesh.shape)} does not match {topology.name}; give the mesh an axis "
                f'"node" of size {topology.n}'
            )
        if topology.column_stochastic:
            stacked.refuse(f"sgp, which the column-stochastic {topology.name} needs")
        if (folder := cache.disable_if_unsafe()) and jax.process_index() == 0:
            print_warning(
                f"the compilation cache in {folder} is turned off, because it can make a job of "
                "several processes hang when it restarts"
            )
        cudnn.register_rules_on(mesh)
        self.mesh = mesh
        self.n = topology.n
        self.gossip = stacked.NodesGossip(
            topology, wire_dtype=wire_dtype, mesh=mesh, allow_unstable=allow_unstable
        )

    def stack(self, state: PyTree) -> PyTree:
        """Gives each node a copy of a state, with its own PRNG keys. Sharding and offloading stay.

        Args:
          state: One model's state. Arrays may be `jax.ShapeDtypeStruct`s. A leaf with the dtype
            and shape of a `jax.random.PRNGKey` counts as a key.

        Returns:
          The state with a leading node axis on every array.

        Raises:
          ValueError: If NNX modules share a parameter, which a pytree cannot express, or a leaf
            has the dtype and shape of several raw keys.
        """
        _check_untied(state)
        arrays = static_leaves.hide(state)
        stacking.check_keys("state", arrays)

        def copy(x: Any) -> Any:
            return stacking.placed_copies(x, self.mesh, _NODE, _memory_kind(x))

        return static_leaves.show(jax.tree.map(copy, arrays))

    def jit(
        self,
        train_step: Callable[..., Any],
        params: Callable[[Any], PyTree] | None = None,
        batch_axes: Any = 0,
        *,
        gossip_momentum: float | None = None,
        disable_passes: str | Collection[str] = (),
    ) -> "Step":
        """Compiles a trainer's step for all nodes, in place of `jax.jit`.

        Args:
          train_step: A function `(state, *args)` that returns `(state, *outputs)`, or the state.
          params: Selects the parameters X in the state. They are gossiped while the step computes:
            X⁺ = step(X) + W X − X. Leave it out if the optimizer uses `nodes.gossip`.
          batch_axes: A prefix tree of `args`, with the axis to divide among the nodes. All nodes
            get the arguments marked None, and scalars, except that each gets its own PRNG keys.
            A keyword argument takes the entry at its place in the signature, or else 0. An array
            that is not sharded over "node" needs an entry, unless all are one batch on one device.
          gossip_momentum: The momentum of the gossip of `params`, as in `algorithms.decentralize`.
          disable_passes: "second_stream" keeps gossip on the CUDA stream of a node's collectives.
            "overlap" leaves it to XLA when the hops of a delayed all-reduce start.

        Returns:
          A function `step(state, *args, phase, **kwargs)`, which donates the stacked state and
          stacks all outputs. `phase` is the number of earlier updates, or None for a step that
          sends nothing. The first call checks the arguments and the traffic between nodes.
          It cannot run under an outer `jit` or `scan`, and under `vmap` only without buffers.
          With `params` in "int2" or "int4", or with momentum, the step keeps `step.buffers`. Save
          and assign them for an exact resume. They start again if the state gets other weights.

        Raises:
          ValueError: If the graph does not suit the wire format or the momentum.
        """
        if params is None and gossip_momentum is not None:
            raise ValueError(
                f"{gossip_momentum=} needs params; pass params=lambda state: state.params, or "
                "give the momentum to the optimizer that gossips"
            )
        disabled = passes.parse(disable_passes)
        return Step(self, train_step, params, batch_axes, disabled, gossip_momentum)

    def mean(self, tree: PyTree) -> PyTree:
        """Averages a stacked tree as `jaxdec.nodes.mean` does. All processes must call it.

        Args:
          tree: A stacked state, a part of one, or the outputs of a step.

        Returns:
          The tree without the node axis, sharded as before `stack`.
        """
        leaves, structure = jax.tree.flatten(_stacked_arrays("tree", tree, self.n))
        program = jax.jit(_means, out_shardings=[_sharding(x, self.mesh) for x in leaves])
        means = program(list(map(stacking.float_if_unequal, leaves)))
        return static_leaves.show(jax.tree.unflatten(structure, means))

    def consensus_distance(self, params: PyTree) -> jax.Array:
        """Measures how far the nodes have drifted apart. All processes must call it.

        Args:
          params: Stacked parameters. Only floating-point arrays count.

        Returns:
          The root mean square distance from the mean model, √(Σ_i ‖x_i − x̄‖² / n).
        """
        return _distance(jax.tree.leaves(_stacked_arrays("params", params, self.n)))


class Step:
    """A trainer's step on all nodes, compiled once per mixing matrix. See `Nodes.jit`.

    Attributes:
      nodes: The nodes that it runs on.
      buffers: The references and the momentum of `params`, as a pytree of stacked arrays that each
        call donates. It is None before the first call, and if the step needs neither.
      options: Its XLA options.
      sent: One node's arrays in the first exchange of the step that was traced last.
      kind: The kind of that exchange.
    """

    def __init__(
        self,
        nodes: Nodes,
        train_step: Callable[..., Any],
        params: Callable[[Any], PyTree] | None,
        batch_axes: Any,
        disabled: Collection[str],
        gossip_momentum: float | None = None,
    ):
        self.nodes = nodes
        self.buffers: Buffers | None = None
        self.sent: list[jax.ShapeDtypeStruct] = []
        self.kind: stacked.Kind = "plain"
        self._train_step = in_place.with_reported_changes(
            train_step, None, ()
        )  # It refuses lost changes.
        self._params = params
        self._disabled = disabled
        self._mixer = None if params is None else StackedMixer(nodes.gossip, gossip_momentum)
        self._has_buffers = self._mixer is not None and self._mixer.has_buffers
        self._gossiped: list[int] = []  # The arrays of the state that gossip sends, in order.
        self._returned: list[weakref.ref[jax.Array]] = []  # Those arrays after the last call.
        self._own_buffers: Buffers | None = None  # `buffers`, unless the user has assigned others.
        self._axes = functools.partial(step_arguments.prefix, batch_axes, train_step)
        self._check_arguments = functools.partial(step_arguments.check, batch_axes, train_step)
        self._programs: dict[Any, Any] = {}
        self._checked: set[Any] = set()
        self._watch = drift.DriftCheck(nodes.mesh)
        mesh, exchanges = nodes.mesh, most_exchanges(nodes.gossip.topology)
        chosen = streams.choose(
            mesh.devices.flat[0].platform, nodes.n, mesh.size, disabled, exchanges
        )
        self.options = xla_options(mesh, waits_for_gradient=params is None) | chosen.options
        self._traced = chosen.apply(self._all_nodes)

    def __call__(self, state: PyTree, *args: Any, phase: int | None, **kwargs: Any) -> Any:
        if self._has_buffers and internals.is_tracing():
            raise ValueError(
                f"a step with buffers cannot run under vmap, jit or scan; {_CALL_FROM_PYTHON}"
            )
        if self.options and internals.is_staging():  # JAX drops the options of a nested `jit`.
            raise ValueError(
                f"a step from nodes.jit cannot run under jit or scan; {_CALL_FROM_PYTHON}"
            )
        if self.buffers is None:
            self.reset(state)
        program, (state, buffers, arguments, seed) = self._prepare(state, (args, kwargs), phase)
        mesh = self.nodes.mesh
        if seed is not None:
            everywhere = NamedSharding(mesh, jax.P())
            with jax.transfer_guard("allow"):
                seed = jax.make_array_from_callback((), everywhere, np.asarray(seed).__getitem__)
        leaves, structure = jax.tree.flatten(arguments)
        layout = phase is None, structure, *(getattr(x, "sharding", None) for x in leaves)
        if layout not in self._checked and not internals.is_tracing():
            lowered = program.lower(state, buffers, arguments, seed)
            self._check_arguments(arguments, mesh)
            traffic.check(lowered.compile(), mesh)  # The call below reuses this compilation.
            self._checked.add(layout)
        gossip, is_concrete = self.nodes.gossip, not internals.is_tracing()
        has_references = is_concrete and gossip.few_bits and self.kind != "all-reduce"
        with explaining_deleted((state, buffers, arguments)):
            if is_concrete:
                self._watch.check(state)
            if has_references:
                state, buffers = self._refreshed(state, buffers)
            arrays, buffers, outputs = program(state, buffers, arguments, seed)
        if has_references:
            self._returned = list(map(weakref.ref, self._sent_arrays(arrays)))
        if buffers:
            self.buffers = self._own_buffers = buffers
        all_reduces = self.kind == "all-reduce" and phase is not None
        if all_reduces and is_concrete and not gossip.allow_unstable:
            self._watch.count_update()
        state, outputs = static_leaves.show((arrays, outputs))
        return state if outputs is None else (state, *outputs)

    def reset(self, state: PyTree | None = None) -> None:
        """Starts the buffers again from the mean model. All processes must call it.

        Args:
          state: The stacked state to start from, by default that of the next call. Pass it to get
            `buffers` at once, as the target of a restore.
        """
        self.buffers = None
        if state is not None and self._has_buffers:
            state = _stacked_arrays("state", state, self.nodes.n)
            start = self._start(state)
            is_abstract = any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(state))
            self.buffers = start.eval_shape(state) if is_abstract else start(state)
        self._own_buffers = self.buffers

    def lower(
        self, state: PyTree, *args: Any, phase: int | None, **kwargs: Any
    ) -> jax.stages.Lowered:
        """Lowers the step for these arguments, like `jax.jit(f).lower`."""
        program, inputs = self._prepare(state, (args, kwargs), phase)
        return program.lower(*inputs)

    def _prepare(self, state: PyTree, args: Any, phase: int | None) -> tuple[Any, tuple[Any, ...]]:
        """Returns the jitted program for a step, and its arguments."""
        if not isinstance(phase, int | np.integer | None):
            raise TypeError(f"phase has type {type(phase).__name__}; pass a Python int, or None")
        nodes = self.nodes
        state = static_leaves.hide(state)
        leaves, structure = jax.tree.flatten(state)
        round_ = None if phase is None else nodes.gossip.topology.phase(phase)
        variant = round_, structure, tuple(getattr(x, "sharding", None) for x in leaves)
        program = self._programs.get(variant)
        if program is None:  # Other shapes with the same shardings are checked in their trace.
            _check_stacked("state", state, nodes.n)
        buffers = None
        if self._has_buffers and phase is not None:
            buffers = self.buffers or self._start(state).eval_shape(state)
        if program is None:
            of_buffers = buffers and self._buffer_shardings(state)
            shardings = [_sharding(x, nodes.mesh, "node") for x in leaves]
            program = self._programs[variant] = donation.CheckedJit(
                functools.partial(self._traced, round_, [x.spec for x in shardings]),
                donate_argnums=(0, 1),
                out_shardings=(jax.tree.unflatten(structure, shardings), of_buffers, None),
                compiler_options=self.options,
            )
        seed = np.uint32(phase or 0) if nodes.gossip.format(jnp.float32).draws else None
        return program, (state, buffers, static_leaves.hide(args), seed)

    def _sent_arrays(self, state: PyTree) -> list[jax.Array]:
        arrays = jax.tree.leaves(state)
        return [arrays[i] for i in self._gossiped if i < len(arrays)]

    def _refreshed(self, state: PyTree, buffers: Buffers | None) -> tuple[PyTree, Buffers | None]:
        """Starts the references again if they belong to other weights than those of `state`."""
        params = self._sent_arrays(state)
        if [id(x()) for x in self._returned] == list(map(id, params)):
            return state, buffers  # The usual step compares nothing on the devices.
        if self._params is not None:
            own = self.buffers if self.buffers is self._own_buffers else None
            if own and stale.are_stale(params, jax.tree.leaves(own["references"])):
                self.reset(state)
            return state, buffers and self.buffers
        leaves, structure = jax.tree.flatten(state)
        places = stale.places_of_references(state)
        held = [leaves[i] for i in places]
        if stale.are_stale(params, held):
            mixer = StackedMixer(self.nodes.gossip)
            start = jax.jit(
                lambda params: jax.tree.leaves(mixer.init(list(map(on_device, params)))),
                out_shardings=[_sharding(x, self.nodes.mesh, "node") for x in held],
            )
            for i, x in zip(places, start(params), strict=True):
                leaves[i] = x
        return jax.tree.unflatten(structure, leaves), buffers

    def _start(self, state: PyTree) -> Any:
        """Returns the program that makes the first buffers from a state like this one."""
        return jax.jit(self._first_buffers, out_shardings=self._buffer_shardings(state))

    def _first_buffers(self, state: PyTree) -> Buffers:
        assert self._mixer is not None
        arrays = jax.tree.leaves(state)
        return self._mixer.init([on_device(arrays[i]) for i in self._places(state)])

    def _buffer_shardings(self, state: PyTree) -> Buffers:
        """Returns the sharding of each buffer, which is that of its parameter."""
        arrays, places = jax.tree.leaves(state), list[int]()
        jax.eval_shape(lambda traced: places.extend(self._places(traced)), state)
        mesh = self.nodes.mesh
        specs = itertools.cycle(_sharding(arrays[i], mesh, "node").spec for i in places)
        shapes = jax.eval_shape(self._first_buffers, state)
        return jax.tree.map(lambda _: NamedSharding(mesh, next(specs)), shapes)

    def _all_nodes(
        self,
        phase: int | None,
        specs: list[PartitionSpec],
        state: PyTree,
        buffers: Buffers | None,
        args: Any,
        seed: Any,
    ) -> tuple[PyTree, Buffers | None, Any]:
        _check_stacked("state", state, self.nodes.n)
        old, structure = jax.tree.flatten(state)
        key = None if seed is None else jax.random.key(seed)
        round_ = stacked.RoundContext(
            phase, key, [(x.shape, s) for x, s in zip(old, specs, strict=True)]
        )
        args, axes = self._distribute(args)
        each_node = node_vmap.vmap(self._checked_node, (0, axes), self.nodes.mesh)
        if self._interleaves(state):
            each_node = overlap.interleave_collectives(each_node, delayed=True)
        with stacked.current_round(round_):
            new, outputs = each_node(state, args)
        if round_.sent and self._params is not None:
            raise ValueError("params is set, but the optimizer gossips too; leave out params")
        if not round_.sent and phase is not None:
            places = self._places(state)
            sent = [on_device(old[i]) for i in places]
            updated = [on_device(new[i]) for i in places]
            round_ = stacked.RoundContext(phase, key, [round_.layout[i] for i in places])
            assert self._mixer is not None
            with stacked.current_round(round_):
                deltas, moved = self._mixer.mix(sent, buffers or {}, phase, key, after=updated)
            buffers = moved or None
            for i, x, delta in zip(places, updated, deltas, strict=True):
                new[i] = x + delta
        self.sent, self.kind = round_.sent, round_.kind
        return jax.tree.unflatten(structure, new), buffers, outputs

    def _interleaves(self, state: PyTree) -> bool:
        """Returns whether the two hops of a delayed all-reduce are spread over the step."""
        return feedback.is_delayed(state) and "overlap" not in self._disabled

    def _checked_node(self, state: PyTree, args: Any) -> tuple[list[jax.Array], Any]:
        """Calls `_one_node`, and checks that it suits gossip."""
        # Without `jit`, `vmap` would miss the arrays that a `shard_map` closes over.
        one_node = jax.jit(functools.partial(self._one_node))
        sends = stacked.current_round.value.phase is not None
        places = self._places(state) if sends and self._params is not None else []
        paths, arrays = [p for p, _ in jax.tree.leaves_with_path(state)], jax.tree.leaves(state)
        traced = one_node.trace(state, args)
        found = step_check.read(traced, len(arrays), places)
        with contextlib.suppress(AttributeError):  # `read` has warned if JAX hides the jaxpr.
            cudnn.register_rules_for(traced.jaxpr.jaxpr)
        self._gossiped = places or found.gossiped or self._gossiped
        accumulates = any(map(_accumulates, jax.tree.leaves(state, _accumulates)))
        if found.repeated and not accumulates and not self.nodes.gossip.allow_unstable:
            raise ValueError(
                f"train_step updates state{keystr(paths[min(found.repeated)])} in a loop, so "
                "params= mixes stale values, and training can diverge; make one update per call, "
                f"replace params= by jaxdec.algorithms.decentralize(tx, nodes.gossip), {ALLOW}"
            )
        frozen = [i for i in sorted(found.unchanged & {*places, *found.gossiped}) if arrays[i].size]
        trains = any(i not in found.unchanged and _is_inexact(x) for i, x in enumerate(arrays))
        if sends and frozen and trains:
            warn(
                f"gossip sends {sum(arrays[i].size for i in frozen):,} frozen parameters, such as "
                f"state{keystr(paths[frozen[0]])}, which train_step does not change; give only "
                f"the trained ones to {'params=' if places else 'the optimizer that gossips'}"
            )
        if self._interleaves(state):  # The hops must not be hidden in a call.
            return jaxpr_edit.evaluate(traced.jaxpr, traced.out_info, state, args)
        return one_node(state, args)

    def _one_node(self, state: PyTree, args: Any) -> tuple[list[jax.Array], Any]:
        """Returns the arrays of the new state, and the outputs, or None if there are none."""
        structure: Any = jax.tree.structure(state)
        state, (args, kwargs) = static_leaves.show((state, args))
        result, _ = self._train_step(state, *args, **kwargs)
        result = static_leaves.hide(result)
        if structure == jax.tree.structure(result):
            return jax.tree.leaves(result), None
        if isinstance(result, tuple | list) and structure == jax.tree.structure(result[0]):
            return jax.tree.leaves(result[0]), result[1:]
        raise ValueError(
            "train_step does not return a state with the structure of its first argument; put "
            "all that it changes into that argument, and return (state, *outputs)"
        )

    def _places(self, state: PyTree) -> list[int]:
        """Returns the indices of the parameters among the arrays of the state."""
        if self._params is None:
            raise ValueError(
                "params=None, and the optimizer does not use nodes.gossip, so nodes would never "
                "communicate; pass a function such as params=lambda state: state.params"
            )
        index = {id(x): i for i, x in enumerate(jax.tree.leaves(state))}
        selected = jax.tree.leaves(self._params(static_leaves.show(state)))
        chosen = {id(x) for x in selected if _is_inexact(x)}
        if not chosen or not chosen <= index.keys():
            raise ValueError(
                f"params returns {'computed' if chosen else 'no floating-point'} arrays; return "
                "a part of the state, as in params=lambda state: state.params"
            )
        return sorted(index[each] for each in chosen)

    def _distribute(self, args: Any) -> tuple[Any, Any]:
        """Returns the arguments for `vmap`, and their `in_axes`."""
        mesh, n = self.nodes.mesh, self.nodes.n
        structure = jax.tree.structure(args)
        arrays, in_axes = [], list[int | None]()
        for path, x, axis in step_arguments.leaves(self._axes(args), args):
            if axis is None and (stacking.is_raw_key(x) or is_key(x)):
                x = _split_among_nodes(stacking.copies(x, n), 0, mesh)[:, 0]
            elif axis is None:
                stacking.check_keys(step_arguments.name(path), x)
                arrays.append(x)
                in_axes.append(None)
                continue
            elif -x.ndim <= axis < x.ndim and x.shape[axis] % n == 0:
                x = _split_among_nodes(x, axis % x.ndim, mesh)
            else:
                raise ValueError(
                    f"{step_arguments.name(path)} has shape {x.shape}, whose axis {axis} cannot be "
                    f"divided among {n} nodes; change its size, or share it with None in batch_axes"
                )
            arrays.append(x)
            in_axes.append(0)
        return jax.tree.unflatten(structure, arrays), jax.tree.unflatten(structure, in_axes)


def _split_among_nodes(x: jax.Array, axis: int, mesh: Mesh) -> jax.Array:
    """Splits an axis into one part per node, and stacks the parts."""
    n = mesh.shape["node"]
    shape = (*x.shape[:axis], n, x.shape[axis] // n, *x.shape[axis + 1 :])
    if "node" in mesh.explicit_axes:
        spec = stacking.inner_spec(jax.typeof(x), mesh, _NODE)
        sharding = NamedSharding(mesh, jax.P(*spec[:axis], "node", *spec[axis:]))
        with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
            x = jax.reshard(jax.lax.reshape(x, shape, out_sharding=sharding), sharding)
        return jnp.moveaxis(x, axis, 0)
    sharding = NamedSharding(mesh, jax.P("node", *[jax.P.UNCONSTRAINED] * x.ndim))
    return jax.lax.with_sharding_constraint(jnp.moveaxis(x.reshape(shape), axis, 0), sharding)


def _memory_kind(x: Any) -> str | None:
    return getattr(getattr(x, "sharding", None), "memory_kind", None)


def _sharding(x: Any, mesh: Mesh, *leading: str) -> NamedSharding:
    """Returns the sharding of a stacked array, with `leading` in place of its node axis."""
    spec = jax.P(*leading, *stacking.inner_spec(x, mesh, _NODE, start=1))
    return NamedSharding(mesh, spec, memory_kind=_memory_kind(x))


def _means(arrays: list[jax.Array]) -> list[jax.Array]:
    return stacking.mean(list(map(on_device, arrays)))


def _accumulates(x: Any) -> bool:
    return isinstance(x, optax.MultiStepsState)


def _is_inexact(x: Any) -> bool:
    return isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jnp.inexact)


@jax.jit
def _distance(arrays: list[jax.Array]) -> jax.Array:
    wide = [on_device(x).astype(wire.sum_dtype(x.dtype)) for x in arrays if _is_inexact(x)]
    return stacking.consensus_distance(wide)


def _stacked_arrays(field: str, tree: PyTree, n: int) -> PyTree:
    """Hides the static leaves of a tree, and checks that the others are stacked over `n` nodes."""
    arrays = static_leaves.hide(tree)
    _check_stacked(field, arrays, n)
    return arrays


def _check_stacked(field: str, arrays: PyTree, n: int) -> None:
    for path, x in jax.tree.leaves_with_path(arrays):
        if np.shape(x)[:1] != (n,):
            raise ValueError(
                f"{field}{keystr(path)} has shape {np.shape(x)}, without a leading axis of {n} "
                "nodes; use the results of nodes.stack or of the step"
            )


def _check_untied(state: PyTree) -> None:
    param = getattr(sys.modules.get("flax.nnx"), "Param", ())
    first: dict[int, Any] = {}
    for path, x in jax.tree.leaves_with_path(state, lambda x: isinstance(x, param)):
        if isinstance(x, param) and first.setdefault(id(x), path) != path:
            raise ValueError(
                f"state{keystr(path)} is also state{keystr(first[id(x)])}, and would be untied; "
                "stack the state from nnx.split, and call nnx.merge in the step"
            )
