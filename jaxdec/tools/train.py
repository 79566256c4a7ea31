"""Train from a config: jaxdec train --config=configs/NAME.py --workdir=DIR [--config.FIELD=VALUE].

--config takes a file or the name of a recipe. --workdir takes a folder or a gs:// URL that belongs
to this run: the same command resumes it, and --config.mode=evaluate evaluates its newest
checkpoint.

Several processes find each other under jaxdec launch, Slurm, Open MPI, Kubernetes and on Cloud TPU
pods. To start them by hand, pass --coordinator=HOST:PORT --processes=N --process=I. Behind a
firewall, also set the port of JAX's coordination service with --service_port=PORT.
--connect_timeout=SECONDS limits the wait for the other processes.
"""

from collections.abc import Sequence

from jaxdec import trainer
from jaxdec.tools import command
from jaxdec.training.run_context import keep_compiled


def main(_: Sequence[str]) -> None:
    """Trains. Exits with 2 for a config that cannot run, 1 after a failure, 75 to be restarted."""
    config = command.CONFIG.value
    with command.failures():
        folder = command.workdir()
    with command.connected(config.engine) as world:
        if world is None or world.rank == 0:
            keep_compiled()
        trainer.train_and_evaluate(config, folder, world)


def start() -> None:
    """Parses the command line and trains."""
    command.start(main, str(__doc__))
