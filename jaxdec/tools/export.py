"""Write a run's mean model as a plain Flax NNX checkpoint: jaxdec export WORKDIR OUT.

If a config file with task(config) defined the run, this executes its Python source, which is stored
in the workdir's config.json. Export only workdirs that you trust.
"""

import argparse
import sys

import jax
import orbax.checkpoint as ocp

from jaxdec import storage
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.training.checkpointing.retries import as_checkpoint_error, retried
from jaxdec.training.results.loading import load


def export(workdir: storage.PathLike, out: storage.PathLike) -> int:
    """Writes the mean model of a run's newest checkpoint, and returns its step.

    Raises:
      ConfigError: no run is there, it has no checkpoint, or `out` exists.
      CheckpointError: the checkpoint cannot be read.
    """
    out = storage.path(out, "OUT")
    if retried(f"looking for {out}", out.exists):
        raise ConfigError(f"{out} exists; choose another folder")
    result = load(workdir)
    with as_checkpoint_error(f"writing {out}"), ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(storage.absolute(out), jax.device_put(result.host_arrays()))
    return int(result.summary["steps"])


def main(argv: list[str] | None = None) -> int:
    """Run the command. Returns 2, after one line on stderr, where it could not."""
    parser = argparse.ArgumentParser(prog="jaxdec export", description=__doc__)
    parser.add_argument("workdir", help="folder or gs:// URL of a run")
    parser.add_argument("out", help="folder or gs:// URL to write")
    arguments = parser.parse_args(argv)
    try:
        step = export(arguments.workdir, arguments.out)
    except (ConfigError, CheckpointError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    print(f"the mean model of step {step} is in {arguments.out}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
