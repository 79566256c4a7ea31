"""A peer's part in the last round, which stores the final model on the hub."""

import itertools

from jaxdec.contrib.peers.protocol import final_model, messages, outliers
from jaxdec.contrib.peers.protocol.averaging import Averaging
from jaxdec.contrib.peers.protocol.learner import Learner, Observer
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messages import Header
from jaxdec.contrib.peers.protocol.messenger import Messenger
from jaxdec.contrib.peers.protocol.records import ByteSpan, RunState


class Ending:
    """Every member offers its model. The peer that has opened the round stores their mean."""

    def __init__(
        self,
        messenger: Messenger,
        learner: Learner,
        observer: Observer,
        averaging: Averaging,
        sizes: outliers.Sizes,
    ):
        self._messenger = messenger
        self._learner = learner
        self._observer = observer
        self._averaging = averaging
        self._sizes = sizes
        self._contributed = set[str]()  # The uploads of which this peer has sent its share.

    def offer(self, record: RunState, taken: int) -> None:
        """Offers the part of this peer's model that the others do not have."""
        for fragment, steps in enumerate(self._averaging.unsent_steps(taken)):
            cycles = self._averaging.plan.cycles(steps)
            self._sizes.add(fragment, self._learner.update_size(fragment) / cycles, share=0)
        header = Header(record.round, self._sizes.largest)
        path, _ = self._messenger.write(header, self._averaging.unshared())
        self._messenger.offer(record.round, path)

    def store(self, record: RunState, patience: float, weight: float) -> None:
        """Averages the members' models, and uploads the result. This peer's has `weight`."""
        messenger = self._messenger
        self._averaging.finish_last_round()
        if self._averaging.is_lost:
            return
        offered = self._averaging.unshared()
        count = len([*self._learner.statistics()])
        statistics = self._statistics(count, weight)
        mean, used = final_model.mean(
            messenger, record, offered, patience, self._sizes.largest, statistics
        )
        included = tuple(self._averaging.included(used))
        messenger.result(messenger.peer.call(Member.included, included))
        self._observer.journal("averaged", round=record.round, members=used)
        common = sum(1 for _ in self._learner.model()) - len(mean)
        model = itertools.chain(itertools.islice(self._learner.model(), common), mean)
        path, specs = messenger.write(Header(record.round), model)
        spans = [ByteSpan(0, messages.size(specs[:common]))] if common else []
        messenger.result(messenger.peer.call(Member.upload, path, record.step, True, spans))

    def _statistics(self, count: int, weight: float) -> final_model.Statistics:
        peer = self._messenger.peer
        others = self._messenger.others() if count else []
        weights = {x.peer: x.work.weight for x in others} | {peer.id: weight}
        unchecked = {x.peer for x in others if not x.is_checked}
        if not peer.options.is_checked:
            unchecked.add(peer.id)
        return final_model.Statistics(count, weights, unchecked)

    def contribute(self, record: RunState) -> None:
        """Uploads a share of the final parameters, if the last round has given them to all."""
        if not self._averaging.poll_last_round(record):
            return
        for upload in record.uploads:
            is_final = upload.common is not None and not upload.common.round
            if is_final and upload.name not in self._contributed:
                self._contributed.add(upload.name)
                path, _ = self._messenger.write(Header(record.round), self._learner.model())
                self._messenger.peer.call(Member.contribute, upload, path)
