"""SparseLoCo: a peer shares its sparse update, and applies all that count in each round."""

from collections.abc import Sequence
from concurrent.futures import Future

import numpy as np

from jaxdec.contrib.peers.protocol import messages
from jaxdec.contrib.peers.protocol.learner import Arrays, Encoded, SparseLearner
from jaxdec.contrib.peers.protocol.messages import Header, Spec
from jaxdec.contrib.peers.protocol.records import MessageError, Tally
from jaxdec.contrib.peers.protocol.tallied_averaging import TalliedAveraging
from jaxdec.contrib.peers.protocol.tallies import Sharing


class SparseAveraging(TalliedAveraging):
    """Every peer downloads all updates. The final model is the mean of the peers' models."""

    _learner: SparseLearner

    def unshared(self) -> Arrays:
        return [*self._learner.model()]

    def _specs(self, fragment: int) -> list[Spec]:
        return [Spec((self._learner.update_bytes(fragment),), np.dtype(np.uint8))]

    def _size(self, fragment: int) -> int:
        return messages.size(self._specs(fragment))

    def _write(self, job: Sharing, fragments: Sequence[int]) -> Future[list[Encoded]]:
        size = self._learner.update_size(fragments[0])
        update = self._learner.start_exchange(job.round, fragments[0])
        messages.write(job.path(self._messenger.peer.id), Header(job.round), update)
        written = Future[list[Encoded]]()
        written.set_result([Encoded(size, self._learner.anchor_digest(fragments[0]))])
        return written

    def _settle(self, fragment: int, is_counted: bool) -> None:
        self._learner.settle(fragment)

    def _use(self, job: Sharing, fragments: Sequence[int], tally: Tally) -> Sequence[str]:
        counted = {peer: x for peer in tally.peers if (x := self._read(job, peer)) is not None}
        weights = [x for peer, x in zip(tally.peers, tally.weights, strict=True) if peer in counted]
        self._learner.apply_updates(fragments[0], [*counted.values()], weights)
        return tuple(counted)

    def _read(self, job: Sharing, peer: str) -> np.ndarray | None:
        """Returns a peer's update, or None if it is unusable, which all peers then find."""
        fragment = self.plan.fragment(job.round)
        try:
            _, (update,) = messages.read(job.path(peer), self._specs(fragment))
            self._learner.check_update(fragment, update)
        except MessageError as error:
            self._messenger.complain(peer, "update", error)
            return None
        return update
