"""Runs MODULE ARGUMENTS... without saving plots, which takes a third of a short run."""

import runpy
import sys
import types


def skip_plots():
    """Replaces the module that draws, so that matplotlib is not even imported."""
    sys.modules["jaxdec.training.reporting.plots"] = types.SimpleNamespace(save_run=lambda *_: None)


if __name__ == "__main__":
    skip_plots()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__")
