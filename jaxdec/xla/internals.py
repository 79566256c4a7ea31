"""Wraps unstable JAX APIs in small functions. Other modules also depend on JAX's internals."""

import functools
import hashlib
import uuid
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import numpy as np
from jax.extend import backend, core
from jax.interpreters import partial_eval

from jaxdec import errors
from jaxdec._arrays import is_key


def dce_jaxpr(
    jaxpr: core.Jaxpr, instantiate: bool | Sequence[bool] = False
) -> tuple[core.Jaxpr, list[bool]]:
    """Removes the equations and inputs on which no output depends.

    Args:
      jaxpr: The jaxpr to simplify.
      instantiate: Whether to keep unused inputs, as one flag for all or one per input.

    Returns:
      The simplified jaxpr, and for each original input whether it was kept.
    """
    return partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), instantiate=instantiate)


def replace_jaxpr(jaxpr: core.Jaxpr, **fields: Any) -> core.Jaxpr:
    """Returns a copy of `jaxpr` in which the attributes given in `fields` are replaced.

    The argument and result names in its debug information are cleared, as they may no longer match.
    """
    return jaxpr.replace(**fields, debug_info=jaxpr.debug_info.with_unknown_names())


def gpu_preallocates() -> bool:
    """Returns whether JAX takes a pool of a GPU's memory at once."""
    options = _gpu_options()
    return options.get("preallocate", True) and options.get("allocator") in ("default", "bfc")


def gpu_pool_grows() -> bool:
    """Returns whether JAX asks XLA to let that pool grow over the whole GPU."""
    return "memory_fraction_policy" in _gpu_options()


def _gpu_options() -> dict[str, Any]:
    from jaxlib import xla_client

    return getattr(xla_client, "generate_pjrt_gpu_plugin_options", dict)()


def cudnn_version() -> int:
    """Returns the version of the cuDNN that JAX has loaded, such as 91800 for 9.18.0."""
    from jax._src.cudnn import fused_attention_stablehlo

    return fused_attention_stablehlo.check_cudnn_version()


def jit_cache_size(jitted: Any) -> int:
    """Returns the number of input signatures for which a jitted function has been compiled."""
    return jitted._cache_size()


def program_key(lowered: jax.stages.Lowered) -> str:
    """Returns a digest that is equal for two lowered functions only if they compute the same.

    The lowered code alone is not enough. From JAX 0.12 on, large constants are hidden arguments.
    If they cannot be read, this warns, and every result is unique. To share an executable, lower
    with `keep_unused`, or the code does not show which of the arguments it takes.
    """
    try:
        constants = lowered._lowering.const_args
    except AttributeError:
        consequence = "equal programs are compiled separately"
        message = errors.unsupported("jax", "Lowered._lowering.const_args", consequence)
        errors.warn(message, RuntimeWarning)
        return uuid.uuid4().hex

    def digest(x: Any) -> str:
        x = jax.random.key_data(x) if is_key(x) else x
        parts = [each.data for each in x.addressable_shards] if isinstance(x, jax.Array) else [x]
        return "".join(hashlib.sha256(np.asarray(part).tobytes()).hexdigest() for part in parts)

    return hashlib.sha256(lowered.as_text().encode()).hexdigest() + "".join(map(digest, constants))


def trace_settings() -> Hashable:
    """Returns the settings for which `jax.jit` traces again, such as the precision of products."""
    from jax._src import config

    return config.trace_context()


def params_of(equation: core.JaxprEqn) -> dict[str, Any]:
    """Returns an equation's parameters, also if its primitive is defined by a `hijax` object."""
    return getattr(equation.params.get("_prim"), "params", equation.params)


def name_of(equation: core.JaxprEqn) -> str:
    """Returns the name of an equation's primitive, or of the class of its `hijax` object."""
    is_object = "_prim" in equation.params
    return type(equation.params["_prim"]).__name__ if is_object else equation.primitive.name


def is_users_hijax(equation: core.JaxprEqn) -> bool:
    """Returns whether an equation applies a `hijax` object that JAX itself does not define."""
    kind = type(equation.params.get("_prim"))
    return is_hijax(equation) and not kind.__module__.startswith("jax.")


def maps_entries(primitive: core.Primitive) -> bool:
    """Returns whether JAX batches a primitive as one that is applied to each entry."""
    from jax._src.interpreters import batching

    rule = getattr(batching.fancy_primitive_batchers.get(primitive), "func", None)
    return rule in (batching.vectorized_batcher, batching.broadcast_batcher)


def with_variables(equation: core.JaxprEqn, inputs: list[Any], outputs: list[Any]) -> core.JaxprEqn:
    """Returns an equation on other variables. Its effects on references follow them."""
    new = dict(zip(map(id, equation.invars), inputs, strict=True))
    effects = {
        x.replace(input=new[id(x.input)]) if id(getattr(x, "input", None)) in new else x  # type: ignore[attr-defined]
        for x in equation.effects
    }
    return equation.replace(invars=inputs, outvars=outputs, effects=effects)


def scan_counts(equation: core.JaxprEqn) -> tuple[int, int]:
    """Returns how many operands of a `scan` are fixed, and how many are carried."""
    if "num_consts" in equation.params:
        return equation.params["num_consts"], equation.params["num_carry"]
    fixed, carried, _ = equation.params["ft_in"].unpack()
    return len(fixed), len(carried)


def expanded(equation: core.JaxprEqn) -> core.ClosedJaxpr:
    """Returns the equations for which a `hijax` object stands."""
    expand = functools.partial(equation.primitive.to_lojax, **equation.params)
    return jax.make_jaxpr(expand)(*(v.aval for v in equation.invars))


def with_params(equation: core.JaxprEqn, **new: Any) -> core.JaxprEqn:
    """Returns `equation` with new values for some of the parameters that `params_of` lists."""
    if is_hijax(equation):
        new = {"_prim": type(equation.params["_prim"])(**params_of(equation) | new)}
    return equation.replace(params=equation.params | new)


def is_hijax(equation: core.JaxprEqn) -> bool:
    """Returns whether an equation applies a `hijax` object, which JAX expands only later."""
    # Either name suffices, so that the passes still step aside if JAX changes the other.
    return "_prim" in equation.params or equation.primitive.name.startswith("call_hi_primitive")


def is_checkpoint(equation: core.JaxprEqn) -> bool:
    """Returns whether an equation is a `jax.checkpoint`, with or without the flag jax_remat3."""
    is_new = type(equation.params.get("_prim")).__name__ == "RematTraced"
    is_old = equation.primitive is core.primitives.remat_p
    return is_old or (is_new and "jaxpr" in params_of(equation))


def cudnn_attention() -> list[tuple[core.Primitive, Callable[..., Any]]]:
    """Returns the forward and backward primitives of cuDNN attention, with JAX's lowerings."""
    from jax._src.cudnn import fused_attention_stablehlo as module
    from jax._src.interpreters import mlir

    names = (f"_dot_product_attention_{way}_p_wrapper" for way in ("fwd", "bwd"))
    return [(p := getattr(module, name), mlir._lowerings[p].rule) for name in names]


def cudnn_backward_kernel() -> tuple[core.Primitive, Callable[..., Any]]:
    """Returns the primitive of attention's backward pass on one GPU, with JAX's lowering."""
    from jax._src.cudnn import fused_attention_stablehlo as module

    return module._dot_product_attention_bwd_p, module._dot_product_attention_bwd_cuda_lowering


def bind_cpu_collectives(client: Any, address: str) -> None:
    """Makes Gloo listen at `address` instead of the hostname's, once JAX's backends start."""
    from jax._src.xla_bridge import make_cpu_client
    from jaxlib._jax import make_gloo_tcp_collectives

    def make() -> Any:
        return make_cpu_client(make_gloo_tcp_collectives(client, hostname=address))

    if jax.config.values.get("jax_cpu_collectives_implementation") == "gloo":
        backend.register_backend_factory("cpu", make, fail_quietly=False)


def is_tracing() -> bool:
    """Returns whether this thread is inside a JAX transformation, such as `jit` or `vmap`."""
    return trace_state() != _top_level_trace_state()


def is_staging() -> bool:
    """Returns whether operations become part of an outer program, as under `jit` or `scan`."""
    return is_tracing() and isinstance(jax.lax.iota(np.int32, 1), jax.core.Tracer)


def trace_state() -> object:
    """Returns an object that is equal only within the same JAX trace."""
    return core.get_opaque_trace_state(convention="nnx")


@functools.cache
def _top_level_trace_state() -> object:
    with ThreadPoolExecutor(1) as new_thread:
        return new_thread.submit(trace_state).result()
