"""Runs jaxdec with 5 ms of sleep per gradient, so that a run lasts on a fast machine too."""

import runpy
import time

from jaxdec.engines.asynchronous import build

if __name__ == "__main__":
    build._slow = lambda factor: lambda seconds: time.sleep(5e-3)
    runpy.run_module("jaxdec", run_name="__main__")
