"""Shortens every Python program that a test starts. conftest.py puts this folder on PYTHONPATH."""

import atexit
import gc
import os
import sys
import types

if not os.environ.get("TEST_WITH_DEFAULTS"):
    # JAX keeps most objects that it creates, so a short program spends a seventh of its time in
    # collections that find little garbage. Several of them happen at exit.
    gc.set_threshold(50_000, 20, 20)
    atexit.register(gc.freeze)

if {"EMU_HOSTS", "JAXDEC_LOCAL_PROCESSES", "JAXDEC_PROCESS"} <= os.environ.keys():
    # An emulated NCCL tells hosts apart by this variable, and ignores NCCL_HOSTID.
    os.environ["EMU_HOST"] = os.environ["JAXDEC_PROCESS"]

if not os.environ.get("TEST_DRAWS_PLOTS"):
    # The whole module is replaced, so that matplotlib is not even imported.
    sys.modules["jaxdec.loop.reporting.plots"] = types.SimpleNamespace(
        save=lambda *_: None, save_run=lambda *_: None
    )
