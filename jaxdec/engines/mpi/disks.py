"""Finds out which MPI processes share the workdir, and which have a separate copy on their host."""

import contextlib
import secrets
from collections.abc import Callable

from jaxdec import storage
from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError, flag


class Disks:
    """Finds out which MPI processes share a file system, and picks one writer on each.

    Hosts without a shared file system each have their own copy of the workdir.

    Attributes:
      world: The MPI processes.
      token: A random ID for this launch of the job, equal on all processes.
      is_owner: Whether this process is the writer for its file system. The writer has the lowest
        rank there, and writes the files that concern the whole run, such as config.json.

    Raises:
      ConfigError: The workdir cannot be written.
    """

    def __init__(self, world: World, folder: storage.Path):
        self.world, self.token = world, world.broadcast(lambda: secrets.token_hex(8))
        self.is_owner = world.rank == 0
        if storage.is_remote(folder):
            return
        markers = [folder / f".{self.token}.{rank}" for rank in range(world.rank + 1)]
        try:
            folder.mkdir(parents=True, exist_ok=True)
            markers[-1].touch()
            world.barrier()
            self.is_owner = not any(marker.exists() for marker in markers[:-1])
            world.barrier()
        except OSError as error:
            raise ConfigError(
                f"{flag('workdir')}={folder} cannot be used: {error}; use another"
            ) from error
        finally:
            with contextlib.suppress(OSError):
                markers[-1].unlink()

    def on_each[T](self, f: Callable[[], T], error: type[Exception]) -> T | None:
        """Calls `f` once per copy of the workdir, in a process that has access to that copy.

        All processes get the same return value: the first result of `f` that is not None. If any
        call raises an exception of type `error`, all processes raise it.
        """
        value, message = None, None
        try:
            value = f() if self.is_owner else None
        except error as raised:
            message = str(raised)
        outcomes = self.world.gather((value, message))

        def combine() -> T | None:
            if failures := [message for _, message in outcomes if message is not None]:
                raise error(failures[0])
            return next((value for value, _ in outcomes if value is not None), None)

        return self.world.on_process_0(combine, error)
