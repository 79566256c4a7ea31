"""`python -m jaxdec`, whose workers sleep 5 ms a gradient: a run lasts as long on any machine."""

import runpy
import time

from jaxdec.engines.asynchronous import trainer

if __name__ == "__main__":
    trainer._slow = lambda factor: lambda seconds: time.sleep(5e-3)
    runpy.run_module("jaxdec", run_name="__main__")
