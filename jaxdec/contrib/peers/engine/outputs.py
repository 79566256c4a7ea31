"""The logs, evaluations and checkpoints of one peer."""

import collections
import contextlib
import dataclasses
import functools
import json
from typing import IO, Any

import numpy as np

from jaxdec import storage
from jaxdec._arrays import weighted_mean
from jaxdec.contrib.peers.engine.evaluation import PeerEvaluation
from jaxdec.contrib.peers.engine.replica import BaseLearner
from jaxdec.contrib.peers.protocol import options
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.records import HistoryEntry
from jaxdec.errors import print_warning
from jaxdec.loop.reporter import Reporter, due
from jaxdec.loop.reporting.metrics import WEIGHTS
from jaxdec.loop.run_context import RunContext
from jaxdec.run import logged_loss
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.storage import as_checkpoint_error

JOURNAL = "rounds.jsonl"
ABSENT_ENTRIES = 3  # A part of the data gets a warning if this many entries in a row lack it.


class Outputs:
    """Implements `protocol.learner.Observer`. The journal stays open until `stack` closes."""

    def __init__(
        self, context: RunContext, replica: BaseLearner, peer: Peer, stack: contextlib.ExitStack
    ):
        self._context = context
        self._replica = replica
        self._peer = peer
        evaluation = context.run.evaluator.create()
        assert isinstance(evaluation, PeerEvaluation)
        self._evaluation = evaluation
        self._reporter = Reporter(context, self._evaluation)
        if logged_loss.is_followed(context.run.program):
            follow = logged_loss.follower(context.run.program)
            context.log.on_loss = functools.partial(self._follow_loss, follow)
        self._step = self._reporter.step
        self._taken = 0
        self._logged = max((x["step"] for x in context.log.history if "peers" in x), default=0)
        self._has_parts = (
            context.run.data.dataset.train is None and not context.run.data.draws_in_order
        )
        self._absences = collections.Counter[int]()
        self._trained = set[int]()
        self._journal: IO[bytes] | None = None
        if context.folder is not None and not storage.is_remote(context.folder):
            with as_checkpoint_error(f"writing {JOURNAL}"):
                self._journal = stack.enter_context(open(context.folder / JOURNAL, "ab", 0))  # noqa: SIM115
        self.journal("connected", peer=peer.id, node=peer.node)

    def _follow_loss(self, follow: logged_loss.Follow, loss: float) -> None:
        state = self._replica.current
        self._replica.current = dataclasses.replace(state, opt_state=follow(state.opt_state, loss))

    def should_leave(self) -> bool:
        return self._context.terminated.is_set()

    def note(self, text: str) -> None:
        self._context.log.note(text)

    def warn(self, text: str) -> None:
        print_warning(text)

    def journal(self, event: str, **fields: Any) -> None:
        if event == "step":
            self._taken += 1
            self._context.trace.step(self._reporter.step + self._taken)
        if self._journal is not None:
            with as_checkpoint_error(f"writing {JOURNAL}"):
                self._journal.write(json.dumps({"event": event} | fields).encode() + b"\n")

    def _check_parts(self, entry: HistoryEntry) -> None:
        """Warns of parts of `each_node` that no peer trains on."""
        count = self._context.run.settings.nodes
        self._trained |= (present := {node % count for node in entry.nodes})
        for part in range(count):
            self._absences[part] = (
                0 if part in present else self._absences[part] + bool(self._taken)
            )
        if absent := [part for part in range(count) if self._absences[part] == ABSENT_ENTRIES]:
            print_warning(
                f"no peer trains on {_parts(absent)} of each_node at step {entry.step}; start "
                f"another peer, or one with {options.NODE}={absent[0]}"
            )

    def log(self, entry: HistoryEntry) -> None:
        if self._has_parts:
            self._check_parts(entry)
        nodes = {node: x for node, x in zip(entry.nodes, entry.metrics, strict=False) if x}
        if entry.step <= self._logged or not nodes:
            return
        self._logged = entry.step
        found: dict[str, Any] = {"peers": len(entry.nodes)}
        found |= self._speed(entry.examples_per_second)
        objective = self._context.run.program.objective

        def of_nodes(name: str, missing: float = np.nan) -> list[float]:
            return [nodes.get(node, {}).get(name, missing) for node in range(max(nodes) + 1)]

        for name in ("gradient_norm", *objective.metrics):
            if name != WEIGHT and any(name in x for x in nodes.values()):
                every = of_nodes(name)
                found |= {f"train/{name}": np.nanmean(every), f"train/{name}_nodes": every}
        if objective.pooling is not None:
            found[WEIGHTS] = weights = of_nodes(WEIGHT, 0)
            for name in objective.pooling.scalar_names:
                found[f"train/{name}_nodes"] = every = of_nodes(name)
                found[f"train/{name}"] = weighted_mean(every, weights)
        self._context.log.record(entry.step, found)

    def _speed(self, examples_per_second: float) -> dict[str, float]:
        """Returns the throughput of all peers, and the MFU and the wait for data of this one."""
        clock = self._replica.clock
        clock.pause()
        tally, rate = clock.end_lap()
        clock.resume()
        settings = self._context.run.settings
        found = self._context.throughput.lap(tally, rate / settings.nodes)
        if "tokens_per_second" not in found:
            return found | {"examples_per_second": examples_per_second}
        scale = examples_per_second / (rate * settings.node_batch_size)
        return found | {k: scale * found[k] for k in ("examples_per_second", "tokens_per_second")}

    def reached(self, step: int) -> bool:
        self._context.checkpoints.check()
        if step <= self._step:  # The run has resumed from before this workdir's checkpoint.
            return False
        now = due(self._context.run.settings, step, self._step)
        self._advance(step)
        if now.saves:
            self.save(step)
        return now.evaluates and self._evaluate(step)

    def _advance(self, step: int) -> None:
        self._context.log.advance(max(step - self._step, 0))
        self._step = step

    def save(self, step: int) -> None:
        """Saves a checkpoint in the workdir, unless that has one of this step or a later one."""
        if step > (self._context.checkpoints.latest_step() or 0):
            self._replica.metrics()  # A model that has diverged is not saved.
            self._reporter.save(step, self._replica.checkpoint(step), [])

    def finish(self, step: int) -> None:
        """Saves and evaluates the final model, which the replica now holds."""
        if step < self._context.run.settings.steps:  # This peer may have been ahead of the stop.
            step = max(step, self._step + 1)
        self._advance(step)
        self.save(step)
        self._evaluate(step, is_last=True)
        never = sorted(set(range(self._context.run.settings.nodes)) - self._trained)
        if self._trained and never:
            print_warning(f"the run has ended without training on {_parts(never)} of each_node")

    def _evaluate(self, step: int, *, is_last: bool = False) -> bool:
        """Evaluates this peer's model, and returns whether a callback asks to stop."""
        state = self._replica.current
        self._evaluation.consensus_distance = self._replica.consensus_distance
        sent = self._peer.result(self._peer.call(Member.traffic))
        self._reporter.evaluate(step, state, sent, is_last=is_last)
        self.journal("evaluated", step=step)
        self._reporter.run_callbacks(step, state, save=lambda: self.save(step))
        return self._reporter.is_stopped


def _parts(indices: list[int]) -> str:
    return f"part{'s' * (len(indices) > 1)} {', '.join(map(str, indices))}"
