"""Train on a virtual clock: what slow workers, slow links and shared networks do to four methods.

Run: jaxdec simulate --config=FILE --workdir=DIR [--config.field=value]

Gradients and averages are those of the config; how long they take is what `config.clock` says. Two
runs of a config are equal to the bit, virtual times included. `config.engine` goes by the method.
"""

from collections.abc import Sequence

from jaxdec.tools import command
from jaxdec.tools.simulator.run import simulate
from jaxdec.training.run_context import keep_compiled


def main(_: Sequence[str]) -> None:
    """Simulate. Exits: 2 a config that cannot run, 1 a run that failed."""
    keep_compiled()
    with command.failures():
        simulate(command.CONFIG.value, command.workdir())


def start() -> None:
    """Simulate by the flags of the command line."""
    command.start(main, str(__doc__))


if __name__ == "__main__":
    start()
