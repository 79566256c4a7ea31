"""Trains on a GPU of which JAX can have only half, because the driver has given away the rest."""

import ctypes

import jax
import jax.numpy as jnp
import numpy as np

import jaxdec
from tests.programs.out_of_memory import OPTIONS, fails


def occupy_half():
    """Allocates memory outside JAX's pool, as another process would. Returns the card's size."""
    jax.devices()
    driver, context, size = ctypes.CDLL("libcuda.so.1"), ctypes.c_void_p(), ctypes.c_size_t()
    assert not driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0)
    assert not driver.cuCtxSetCurrent(context)
    assert not driver.cuDeviceTotalMem_v2(ctypes.byref(size), 0)
    half = ctypes.c_size_t(size.value // 2)
    assert not driver.cuMemAlloc_v2(ctypes.byref(ctypes.c_void_p()), half)
    return size.value


if __name__ == "__main__":
    width = int(0.6 * occupy_half()) // 2048  # Two arrays of 256 rows take 60 % of the card.

    def loss(w, x):
        return jnp.mean((jnp.sin(x + w[:, 0]) @ w) ** 2)

    task = np.zeros((width, 4), "f"), loss
    result = jaxdec.fit(*task, **OPTIONS | dict(batch_size=256, steps=1))
    assert result.summary["execution"]["nodes"] == "node_by_node"
    fails("other processes use cuda:0; (?!.*(FRACTION|policy))", *task, batch_size=512)
