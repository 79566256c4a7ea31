"""Orbax's checkpoint manager, made to report a failed write at once."""

import jax
import orbax.checkpoint as ocp

from jaxdec import errors
from jaxdec.distributed import hosts
from jaxdec.storage import short_message


class Manager(ocp.CheckpointManager):
    """An Orbax checkpoint manager that ends all processes as soon as a background write fails.

    With Orbax's own manager, the processes would hang for twenty minutes before the error is
    raised, because the failed one waits at a different barrier than the others. A subclass is
    needed because Orbax has no public hook for failures.
    """

    has_failed = False

    @staticmethod
    def check_hook() -> None:
        """Warns in a multi-process run if Orbax lacks the private method that is overridden."""
        if not hasattr(ocp.CheckpointManager, "_wait_for_checkpointers") and (
            jax.process_count() > 1
        ):
            name = "CheckpointManager._wait_for_checkpointers"
            consequence = "a failed checkpoint write will hang all processes for twenty minutes"
            message = errors.unsupported("orbax-checkpoint", name, consequence)
            errors.warn(message, RuntimeWarning)

    def _wait_for_checkpointers(self) -> None:
        try:
            super()._wait_for_checkpointers()
        except Exception as error:
            self.has_failed = True
            if jax.process_count() > 1:
                hosts.abort(
                    f"could not write a checkpoint to {self.directory}: {short_message(error)}"
                )
            raise
