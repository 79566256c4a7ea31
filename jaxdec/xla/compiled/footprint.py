"""Reads how much memory the compiler has planned for a program."""

from collections.abc import Mapping

import jax

Buffers = Mapping[str, int]


def buffers(compiled: jax.stages.Compiled) -> dict[str, int]:
    """Returns the compiler's memory analysis, in bytes per device by kind of buffer."""
    analysis = compiled.memory_analysis()
    names = {"argument": "argument", "output": "output", "alias": "alias", "temporary": "temp"}
    return {kind: getattr(analysis, f"{name}_size_in_bytes") for kind, name in names.items()}


def peak(sizes: Buffers) -> int:
    """Returns the bytes of one executable's arguments, temporaries and unaliased outputs."""
    return sizes["argument"] + sizes["output"] - sizes["alias"] + sizes["temporary"]
