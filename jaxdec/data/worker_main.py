"""The main script of a worker process. It runs before the worker imports NumPy or JAX."""

import os

# Variables with these prefixes would let a module that a dataset imports join the job.
_LAUNCHERS = "JAXDEC_", "MASTER_", "OMPI_", "PALS_", "PMI_", "PMIX_", "SLURM_"
# NumPy, SciPy and PyTorch would each start a thread per core.
_THREADS = "MKL_NUM_THREADS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"

if __name__ == "__mp_main__":
    for name in [name for name in os.environ if name.startswith(_LAUNCHERS)]:
        del os.environ[name]
    os.environ.update(JAX_PLATFORMS="cpu", CUDA_VISIBLE_DEVICES="", MPI4PY_RC_INITIALIZE="0")
    os.environ.update(dict.fromkeys(_THREADS, "1"))
