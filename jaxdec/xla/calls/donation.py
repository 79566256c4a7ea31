"""Donates arguments to a jitted function, except those that XLA's GPU backend would corrupt.

If several results are the same value, that backend can give them one buffer although each reuses
another argument. The program then reads one argument in place of the other (jax-ml/jax#39625).
"""

import collections
import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax

from jaxdec import errors
from jaxdec._arrays import shape_and_dtype
from jaxdec.xla import internals
from jaxdec.xla.calls import determinism
from jaxdec.xla.compiled import hlo

_ALIASED_RESULT = re.compile(r"\{(\d+)\}: \(\d+, \{")  # An entry of `input_output_alias`.


class CheckedJit:
    """Like `jax.jit`, but on GPUs it inspects each program before its first call.

    The call reuses that compilation. Only a faulty program is compiled again, with less donation.

    Args:
      f: The function.
      donate_argnums: The arguments to donate.
      static_argnames: The static arguments, which are passed by keyword.
      **options: Further options of `jax.jit`.
    """

    def __init__(
        self,
        f: Callable[..., Any],
        donate_argnums: int | Sequence[int],
        static_argnames: Collection[str] = (),
        **options: Any,
    ):
        self._f, self._static = f, tuple(static_argnames)
        self._donates = (donate_argnums,) if isinstance(donate_argnums, int) else (*donate_argnums,)
        self._options: dict[str, Any] = options | {"static_argnames": self._static}
        self._jit = determinism.jit(f, donate_argnums=self._donates, **self._options)
        self._programs: dict[Any, Callable[..., Any]] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._donates or jax.default_backend() != "gpu" or internals.is_tracing():
            return self._jit(*args, **kwargs)
        traced = {name: x for name, x in kwargs.items() if name not in self._static}
        leaves, structure = jax.tree.flatten((args, traced))
        shardings = (getattr(x, "sharding", None) for x in leaves)
        key = structure, *map(kwargs.get, self._static), *map(shape_and_dtype, leaves), *shardings
        key += determinism.added()
        if (program := self._programs.get(key)) is None:
            program = self._programs[key] = self._safe_function(args, kwargs)
        return program(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_jit"], name)

    def _safe_function(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[..., Any]:
        """Donates all arguments if XLA keeps the results apart, and else some or none of them."""
        if not (merged := results_sharing_a_buffer(self._jit.lower(*args, **kwargs).compile())):
            return self._jit
        # Any donated array of the same type could take the place of one that is kept.
        types, structure = set(map(shape_and_dtype, merged)), jax.tree.structure(args)
        donated = [
            i in self._donates and shape_and_dtype(x) not in types
            for i, arg in enumerate(args)
            for x in jax.tree.leaves(arg)
        ]

        def flat(*leaves: Any, **kwargs: Any) -> Any:
            return self._f(*jax.tree.unflatten(structure, leaves), **kwargs)

        places = [i for i, is_donated in enumerate(donated) if is_donated]
        program = determinism.jit(flat, donate_argnums=places, **self._options)
        if results_sharing_a_buffer(program.lower(*jax.tree.leaves(args), **kwargs).compile()):
            return determinism.jit(self._f, **self._options)
        return lambda *args, **kwargs: program(*jax.tree.leaves(args), **kwargs)


def results_sharing_a_buffer(compiled: jax.stages.Compiled) -> list[jax.ShapeDtypeStruct]:
    """Returns the results that have one buffer, although they reuse different arguments."""
    text, results = compiled.as_text() or "", jax.tree.leaves(compiled.out_info)
    header, entry = text.partition("\n")[0], text.rpartition("\nENTRY ")[2]
    try:
        module = hlo.HloModule(f"{header}\nENTRY {entry}")
    except ValueError:
        consequence = "a step that returns equal arrays is not protected from their corruption"
        errors.warn(errors.unsupported("jax", "the known HLO", consequence), RuntimeWarning)
        return []
    body = module.computations[module.entry]
    root = re.findall(r"^  ROOT %?(\S+) = ", entry, re.MULTILINE)[0]
    by_buffer = collections.defaultdict(list)
    for index in map(int, _ALIASED_RESULT.findall(header)):
        # The tokens of ordered effects precede the results.
        by_buffer[_buffer(body, root, (index,))].append(index - len(body[root].result))
    return [results[i] for group in by_buffer.values() if len(group) > 1 for i in group]


def _buffer(
    body: dict[str, hlo.Instruction], name: str, path: tuple[int, ...]
) -> tuple[str, tuple[int, ...]]:
    """Returns the instruction that writes an element of a nested tuple, and its path there."""
    each = body[name]
    if each.opcode == "tuple" and path:
        return _buffer(body, each.operands[path[0]], path[1:])
    if each.opcode == "get-tuple-element":
        return _buffer(body, each.operands[0], (int(each.attribute("index")), *path))
    if each.opcode in ("bitcast", "opt-barrier"):
        return _buffer(body, each.operands[0], path)
    return name, path
