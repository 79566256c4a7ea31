"""Lets JAX's cuDNN attention run on simulated nodes, and on nodes with several devices.

JAX's own rules fail in both places. Its `vmap` rule needs the mapped axis in front, and in JAX 0.10
on every operand, which frozen parameters or a shared test batch prevent. Its partitioning rule
fails inside a `shard_map` that leaves some mesh axes to the compiler, and with a bias or a mask
that is sharded unlike the queries. The rules here use only that examples are independent.

They are registered once a model or a step is found to call a kernel, or for an explicit mesh.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import backend, core
from jax.interpreters import batching, mlir
from jax.sharding import AxisType, Mesh, PartitionSpec

from jaxdec import errors
from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxpr_edit import evaluate
from jaxdec.xla.tracing.jaxprs import walk

# The position of the bias among the operands, and of its gradient among the results.
_BIAS = 3
# The kernels' CUDA grids have an axis for the examples, which cannot be longer than this.
_MAX_ROWS = 65_535
_KERNELS = "dot_product_attention_fwd_wrapper", "dot_product_attention_bwd_wrapper"


def is_available() -> bool:
    """Returns whether this process has a device on which a model could call cuDNN."""
    return "cuda" in backend.backends()


def register_rules_for(jaxpr: core.Jaxpr) -> None:
    """Calls `register_rules` if the jaxpr has cuDNN's attention."""
    if any(each.primitive.name in _KERNELS for each in walk(jaxpr.eqns)):
        register_rules()


def register_rules_on(mesh: Mesh) -> None:
    """Calls `register_rules` for a mesh of GPUs that has explicit axes.

    There, a trace that only looks for the kernels would already need their result types.
    """
    if mesh.explicit_axes and (mesh.devices.flat[0].platform == "gpu" or is_available()):
        register_rules()


def with_rules(f: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function like `f` that registers the rules, if it needs them, before a `vmap` does.

    Where cuDNN is available, `f` is first traced for one node, and its jaxpr is then evaluated.
    """
    if not is_available():
        return f

    @functools.wraps(f)
    def traced_first(*args: Any) -> Any:
        closed, shapes = jax.make_jaxpr(lambda *args: f(*args), return_shape=True)(*args)
        register_rules_for(closed.jaxpr)
        return evaluate(closed, shapes, *args)

    return traced_first


@functools.cache
def register_rules() -> bool:
    """Extends the rules of the forward and the backward kernel, for the whole process.

    Returns:
      False if the installed JAX hides these kernels. On a GPU, that also gives a warning.
    """
    try:
        kernels = internals.cudnn_attention()
        batchers = batching.fancy_primitive_batchers
        fallbacks = [batchers[primitive] for primitive, _ in kernels]
    except (ImportError, AttributeError, KeyError):
        if jax.default_backend() == "gpu":
            consequence = "built-in models use XLA's attention, and yours may fail with cuDNN's"
            message = errors.unsupported("jax", "the known rules of cuDNN attention", consequence)
            errors.warn(message, RuntimeWarning)
        return False
    for (primitive, lowering), fallback in zip(kernels, fallbacks, strict=True):
        result_types = functools.partial(_result_types, primitive.abstract_eval)
        primitive.def_effectful_abstract_eval(result_types)
        batchers[primitive] = functools.partial(_vmap, primitive, fallback)
        mlir.register_lowering(primitive, functools.partial(_lower, primitive, lowering))
    return True


def _result_types(fallback: Callable[..., Any], *operands: Any, **params: Any) -> Any:
    """Gives the results the explicit shardings of the operands, which JAX's rule drops."""
    results, effects = fallback(*operands, **params)
    query = operands[0].sharding
    if not query.mesh.explicit_axes:
        return results, effects
    specs = [x.sharding.spec for x in operands]
    if len(results) == 2:  # The softmax statistics have the shape [batch, heads, length].
        specs[1] = PartitionSpec(query.spec[0], query.spec[1 if params["layout"] else 2], None)
    pairs = zip(results, specs, strict=False)
    return [x.update(sharding=query.update(spec=spec)) for x, spec in pairs], effects


def _vmap(
    primitive: core.Primitive,
    fallback: Callable[..., Any],
    axis: Any,
    operands: Sequence[jax.Array],
    dims: Sequence[int | None],
    **params: Any,
) -> Any:
    """Merges the mapped axis into the batch axis."""
    if all(dim is None for dim in dims) or not _is_per_example(operands, params):
        return fallback(axis, operands, dims, **params)
    mesh = jax.typeof(operands[0]).sharding.mesh
    if mesh.explicit_axes:  # Two explicitly sharded axes cannot be merged.
        pairs = zip(operands, dims, strict=True)
        own = [core.mapped_aval(axis.size, dim, jax.typeof(x)) for x, dim in pairs]
        types, _ = primitive.abstract_eval(*own, **params)
        specs = [PartitionSpec(axis.explicit_mesh_axis, *x.sharding.spec) for x in types]
        with jax.sharding.use_abstract_mesh(mesh):
            rule = jax.sharding.auto_axes(
                lambda *xs: _vmap(primitive, fallback, axis, xs, dims, **params)[0],
                out_sharding=specs,
            )
            return rule(*operands), [0] * len(specs)
    pairs = zip(operands, dims, strict=True)
    stacked = [batching.bdim_at_front(x, dim, axis.size) for x, dim in pairs]
    rows, bias_rows = stacked[0].shape[1], stacked[_BIAS].shape[1]
    if axis.size * rows > _MAX_ROWS:
        results = jax.lax.map(lambda xs: primitive.bind(*xs, **params), stacked)
        return results, [0] * len(results)

    def merged(x: jax.Array) -> jax.Array:
        if not x.size:  # JAX passes empty arrays for operands that are not used.
            return x[0]
        return jnp.broadcast_to(x, (axis.size, rows, *x.shape[2:])).reshape(-1, *x.shape[2:])

    inputs = list(map(merged, stacked))
    _, has_bias_gradient = params["variadic_args"]
    if dims[_BIAS] is None and bias_rows == 1 and not has_bias_gradient:
        inputs[_BIAS] = operands[_BIAS]  # The kernel broadcasts it without a copy.
    results = [x.reshape(axis.size, rows, *x.shape[1:]) for x in primitive.bind(*inputs, **params)]
    if len(results) > _BIAS and bias_rows == 1:
        results[_BIAS] = results[_BIAS].sum(axis=1, keepdims=True)
    return results, [0] * len(results)


def _lower(
    primitive: core.Primitive,
    fallback: Callable[..., Any],
    context: Any,
    *values: Any,
    **params: Any,
) -> Any:
    """Runs the kernel on each device's share of the batch, where JAX cannot partition it."""
    has_bias, _ = params["variadic_args"]
    axes, mesh = context.module_context.axis_context, None
    if manual := getattr(axes, "manual_axes", ()):
        mesh = axes.mesh.abstract_mesh.update_axis_types(dict.fromkeys(manual, AxisType.Manual))
    elif has_bias:
        mesh = getattr(axes, "abstract_mesh", None)
        if mesh is not None and mesh.explicit_axes:  # `_vmap` has made them automatic.
            mesh = context.avals_in[0].sharding.mesh
    if mesh is None or not (automatic := mesh.auto_axes):
        return fallback(context, *values, **params)
    rows = left = context.avals_in[0].shape[0]
    split = []
    for name in automatic if _is_per_example(context.avals_in, params) else ():
        if left % mesh.shape[name] == 0:
            split.append(name)
            left //= mesh.shape[name]

    def spec(x: Any) -> PartitionSpec:
        return PartitionSpec(tuple(split)) if x.shape[:1] == (rows,) else PartitionSpec()

    def on_device(*operands: jax.Array) -> list[jax.Array]:
        # The gradient of a bias that all examples share is a sum over the devices.
        pairs = zip(primitive.bind(*operands, **params), context.avals_out, strict=True)
        return [x if like.shape[0] == rows else jax.lax.psum(x, tuple(split)) for x, like in pairs]

    def on_devices(*operands: jax.Array) -> list[jax.Array]:
        return jax.shard_map(
            on_device,
            in_specs=tuple(map(spec, operands)),
            out_specs=list(map(spec, context.avals_out)),
            axis_names=set(automatic),
            check_vma=False,
        )(*operands)

    with jax.sharding.use_abstract_mesh(mesh):
        return mlir.lower_fun(on_devices)(context, *values)


def _is_per_example(operands: Sequence[Any], params: dict[str, Any]) -> bool:
    """Returns False for paged attention and `score_mod`, whose operands have no batch axis."""
    page_table = operands[8]
    return not page_table.size and params.get("score_mod") is None
