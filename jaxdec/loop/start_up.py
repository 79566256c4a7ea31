"""Prepares the rest of a run's start on an accelerator, while its step is traced and compiled.

All is done before the state is created. Autotuning beside the steps would slow them down, and
compete with them for memory.
"""

import contextlib
from collections.abc import Callable, Iterator
from concurrent import futures

from jaxdec.loop import divergence
from jaxdec.run import device_memory
from jaxdec.run.run import Run
from jaxdec.xla.calls import background


@contextlib.contextmanager
def preparing(run: Run, *, is_new: bool) -> Iterator[Callable[[], None]]:
    """Initializes the model of a new run during the `with` block.

    It yields a function that starts to compile the other programs of nodes on one device. The end
    of the block waits for both.
    """
    program, compiler = run.program, background.BackgroundCompiler()
    weights = None
    if is_new and not program.initializes_in_place:
        weights = background.submit(lambda: program.initial_params)

    def compile_others() -> None:
        with contextlib.suppress(Exception):  # The evaluation raises it, once the steps are saved.
            for lowered in run.evaluator.programs():
                compiler.start(lowered)
        compiler.start(divergence.lower(program.abstract_state(), run.settings.scored))
        if is_new:
            compiler.start(program.lower_initialization()["optimizer"])

    try:
        yield compile_others
    finally:  # No thread outlives a run that is refused.
        compiler.wait()
        futures.wait([weights] if weights else [])
    if weights is not None:
        with device_memory.explaining_model():
            weights.result()
