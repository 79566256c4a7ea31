"""Runs the workers' threads until they have made the requested number of gradient updates."""

import threading
from collections.abc import Callable, Sequence
from functools import partial

from jaxdec.engines.asynchronous.worker import POLL, Counter, Worker


def run(
    workers: Sequence[Worker],
    tickets: Counter,
    watch: Callable[[], None] = lambda: None,
    finish: Callable[[], None] = lambda: None,
) -> None:
    """Trains with the given workers. Faster workers compute more of the gradients.

    Args:
      workers: The workers of this process. Each runs in two threads.
      tickets: An iterator shared by the workers. A worker takes one item before it computes a
        gradient. Training ends when no items remain.
      watch: Called periodically on the calling thread during training.
      finish: Called once on the calling thread after training, while the workers still answer
        requests from other processes.

    Raises:
      Exception: The first error of a worker, `watch` or `finish`, after all threads have stopped.
    """
    errors: list[BaseException] = []
    ended = threading.Event()

    def guarded(target: Callable[[], None]) -> None:
        try:
            target()
        except BaseException as error:
            errors.append(error)
            tickets.close()

    def started(target: Callable[[], None]) -> threading.Thread:
        thread = threading.Thread(target=partial(guarded, target))
        thread.start()
        return thread

    def communicate(worker: Worker) -> None:
        guarded(partial(worker.communicate, ended))
        worker.disconnected.set()

    # Workers keep answering requests until no worker starts an exchange any more.
    communicating = [started(partial(communicate, worker)) for worker in workers]
    computing = [started(partial(worker.compute, tickets)) for worker in workers]
    while alive := [each for each in computing if each.is_alive()]:
        alive[0].join(timeout=POLL)
        if not errors:
            guarded(watch)
    for worker, each in zip(workers, communicating, strict=True):
        while each.is_alive() and not worker.settled.wait(POLL):
            pass
    if not errors:
        guarded(finish)
    ended.set()
    for each in communicating:
        each.join()
    if errors:
        raise errors[0]
