"""Train from a config: jaxdec train --config=configs/NAME.py --workdir=DIR [--config.FIELD=VALUE].

--config takes a file, the name of a built-in config (a recipe), or a workdir with its saved values.
--workdir takes a folder or a gs:// URL for the outputs. Give each run its own workdir. To resume a
run, repeat its command. To evaluate its newest checkpoint, add --config.mode=evaluate.
If the workdir in --config stores Python code that you have not run here, it needs --trust_code.

Several processes find each other under jaxdec launch, Slurm, Open MPI, Kubernetes and on Cloud TPU
pods. To start them by hand, pass --coordinator=HOST:PORT --processes=N --process=I. Behind a
firewall, also set the port of JAX's coordination service with --service_port=PORT.
--connect_timeout=SECONDS limits the wait for the other processes.
"""

from collections.abc import Sequence

from jaxdec.errors import TrainingDivergedError
from jaxdec.identity.own_modules import Code
from jaxdec.loop.run_context import keeping_compiled
from jaxdec.tools import command
from jaxdec.trainer import trainer
from jaxdec.workdir import workdir


def main(_: Sequence[str]) -> None:
    """Runs `jaxdec train`.

    Exits with 2 if the config cannot run, with 1 if training fails, and with 75 if the run was
    interrupted and should be restarted.
    """
    config = command.CONFIG.value
    with command.failures():
        folder = command.workdir()
    with command.connected(config.engine) as world, keeping_compiled():
        Code().check(config, folder)
        try:
            trainer.train_and_evaluate(config, folder, world)
        except TrainingDivergedError as error:
            workdir.note_divergence(folder, error)
            raise


def start() -> None:
    """Parses the command line and trains."""
    command.start(main, str(__doc__))
