"""A stand-in for GPUs: CPU devices that jaxdec takes for cards with limited memory."""

import collections
import inspect
import re
import sys

import jax
from jax._src import compiler
from jax._src.interpreters import pxla

# The operations for which a GPU has kernels that add floats in different orders.
_ADDS = re.compile(
    r"stablehlo\.(dot_general|convolution|(select_and_)?scatter|reduce_window)"
    r"|applies stablehlo\.add .*f\d+>"
)


class Card:
    """Makes jaxdec, but not JAX, take its branches for GPUs until `monkeypatch` is undone.

    Attributes:
      memory: The bytes of each device, beyond which a program fails, or None for no limit.
      peak: The bytes of the largest program that has run.
      compiled: How often a program with matrix products was compiled, by its name.
      options: XLA's options for the latest such program, by its name.
      may_vary: The names of the programs that add floats without the deterministic option.
      spanning: The names of all programs for several processes, in the order of compilation.
    """

    def __init__(self, monkeypatch):
        self.memory, self.peak = None, 0
        self.compiled, self.options = collections.Counter(), {}
        self.may_vary, self.spanning = [], []
        execute, obtain = pxla.ExecuteReplicated.__call__, compiler.compile_or_get_cached

        def limited(program, *args):
            sizes = program.xla_executable.get_compiled_memory_stats()
            size = sizes.argument_size_in_bytes + sizes.temp_size_in_bytes
            size += sizes.output_size_in_bytes - sizes.alias_size_in_bytes
            if size > (self.memory or size):
                raise out_of_memory(size)
            self.peak = max(self.peak, size)
            return execute(program, *args)

        def counted(*args, **kwargs):
            given = inspect.signature(obtain).bind(*args, **kwargs).arguments
            module = given["computation"]
            name = module.operation.attributes["sym_name"].value
            if len({device.process_index for device in given["executable_devices"]}) > 1:
                self.spanning.append(name)
            text, options = str(module), dict(given["compile_options"].env_option_overrides)
            if "dot_general" in text:
                self.compiled[name] += 1
                self.options[name] = options
            if _ADDS.search(text) and not options.get("xla_gpu_deterministic_ops"):
                self.may_vary.append(name)
            return obtain(*args, **kwargs)

        def memory_stats(_):
            return self.memory and {"bytes_limit": self.memory, "bytes_in_use": 0}

        monkeypatch.setattr(jax, "default_backend", _gpu_for_jaxdec(jax.default_backend))
        platform = _gpu_for_jaxdec(jax.Device.platform.__get__)
        monkeypatch.setattr(jax.Device, "platform", property(platform))
        monkeypatch.setattr(jax.Device, "memory_stats", memory_stats)
        monkeypatch.setattr(pxla.ExecuteReplicated, "__call__", limited)
        monkeypatch.setattr(compiler, "compile_or_get_cached", counted)


def out_of_memory(size):
    """Returns the error of a GPU that cannot allocate `size` bytes."""
    return jax.errors.JaxRuntimeError(
        f"RESOURCE_EXHAUSTED: Out of memory while trying to allocate {size / 2**20:.2f}MiB with "
        "allocator GPU_0_bfc on device 0."
    )


def _gpu_for_jaxdec(original):
    def answer(*args):
        caller = sys._getframe(1).f_globals["__name__"]
        return "gpu" if caller.startswith("jaxdec") else original(*args)

    return answer
