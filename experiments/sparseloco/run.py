"""Times the packing and unpacking of sparse updates for 135 M parameters, and measures memory.

Run: python -m experiments.sparseloco.run   (on Linux, with idle cores)
"""

import collections
import os
import pathlib
import re
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from experiments import study
from jaxdec.algorithms import outer
from jaxdec.gossip.sparse import SparseCodec

HERE = pathlib.Path(__file__).parent
NODES, REPEATS = 4, 3
# The arrays of SmolLM2-135M.
LAYER = [(576, 576), (576, 192), (576, 1536), (576,)] * 2 + [(1536, 576)]
SHAPES = [(49152, 576), (576,), *LAYER * 30]


def resident(field: str) -> int:
    """Returns the bytes of "VmRSS", the memory in use, or of "VmHWM", its peak."""
    status = pathlib.Path("/proc/self/status").read_text()
    return 1024 * int(re.findall(rf"{field}:\s+(\d+)", status)[0])


def timed(f: Callable[..., Any], *lists: Iterable[Any]) -> tuple[list[Any], list[float]]:
    """Maps `f` over lists with a thread per core. Also returns the elapsed and CPU seconds."""
    began, used = time.perf_counter(), time.process_time()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = list(pool.map(lambda *args: jax.block_until_ready(f(*args)), *lists))
    return results, [time.perf_counter() - began, time.process_time() - used]


def measure(shapes: list[tuple[int, ...]]) -> dict[str, Any]:
    """Repeats a node's part of a round: it encodes its error buffer, and applies `NODES` messages.

    The error buffer and the anchor are donated, so that the results overwrite them. The node's
    earlier messages stand in for those of the other nodes.
    """
    codec, rng = SparseCodec(outer.KEEP), np.random.default_rng(0)
    encode, add = (jax.jit(f, donate_argnums=0) for f in (codec.encode, codec.add))
    unsent = [jnp.array(rng.standard_normal(shape, np.float32)) for shape in shapes]
    anchor = jax.block_until_ready([jnp.copy(x) for x in unsent])
    model, messages = sum(x.nbytes for x in anchor), collections.deque[Any](maxlen=NODES)
    for x in {x.shape: x for x in unsent}.values():  # Compiles.
        message, rest = encode(jnp.copy(x))
        jax.block_until_ready(add(rest, [message] * NODES))
    del x, rest
    pathlib.Path("/proc/self/clear_refs").write_text("5")  # Resets the peak.
    before, encoding, decoding = resident("VmRSS"), [], []
    while len(decoding) < REPEATS:
        pairs, seconds = timed(encode, unsent)
        message, unsent = map(list, zip(*pairs, strict=True))
        messages.append(message)
        if len(messages) == NODES:
            encoding.append(seconds)
            anchor, seconds = timed(add, anchor, map(list, zip(*messages, strict=True)))
            decoding.append(seconds)
    return {
        "parameters": model // 4,
        "bytes": sum(x.nbytes for x in message),
        "encode": encoding,
        "decode": decoding,
        "peak": (resident("VmHWM") - before) / model,
    }


def tables() -> dict[str, str]:
    [line] = study.read_lines(HERE)

    def seconds(values: Any) -> str:
        elapsed, cpu = np.transpose(values)
        spread = f"{min(elapsed):.2f} to {max(elapsed):.2f}"
        return f"{np.median(elapsed):.2f} s ({spread}), {np.median(cpu):.2f} CPU seconds"

    bits = 8 * line["bytes"] / line["parameters"]
    rows = [
        ["message", f"{line['bytes'] / 1e6:.1f} MB, {bits:.3f} bits per parameter"],
        ["encoding", seconds(line["encode"])],
        [
            f"decoding {NODES} messages, and adding their mean to the anchor",
            seconds(line["decode"]),
        ],
        ["both", seconds(np.add(line["encode"], line["decode"]))],
        ["growth of the process's memory, at its peak", f"{line['peak']:.2f} models"],
    ]
    return {"codec": study.markdown([f"{line['parameters']:,} parameters", "measured"], rows)}


if __name__ == "__main__":
    study.write_lines(HERE, [measure(SHAPES)])
    study.report(HERE, tables())
