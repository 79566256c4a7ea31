"""A dense NumPy model of a run that is interrupted, resized and restored. It does not use jaxdec.

Each row of an array is a node, and each column is one trained number of the model.
"""

import collections
import copy
import dataclasses
import math
from typing import NamedTuple

import numpy as np

from tests.references import algorithms as reference
from tests.references.local_steps import _outer_step, sparse_bytes

MOMENTUM, OUTER_RATE, OUTER_MOMENTUM, DECAY, CONSENSUS_RATE = 0.5, 0.7, 0.25, 0.1, 0.5
TEST_TARGET, PATIENCE, MIN_DELTA = 0.5, 3, 1e-3
KEEP = 0.2  # With more, equally spaced entries would tie, and rounding would decide.
# What float32 may change, and the distance from a tie at which it cannot change a decision.
TOLERANCE, MARGIN = 1e-4, 2e-4
# For each wire format, its bytes per number and its step relative to the largest number.
WIRES = {None: (4, 0), "bfloat16": (2, 2**-8), "float16": (2, 2**-11), "int8": (1, 1 / 127)}
WIRES |= {"int4": (0.5, 1 / 7), "int2": (0.25, 1 / 2)}
ROW_BYTES = {"int2": 68, "int4": 130}
PERIODS = 2, 4  # Of the model and the velocity in the algorithm "periodic".
DRIFT = 10  # The steps by which rounding may have moved a node.


class UndecidedError(Exception):
    """Rounding errors would decide how the run continues, so no result is the right one."""


def _relay_sgd(s, t, X, G, W, lr, *, momentum):
    """A model from d hops away is d − 1 steps old. Until one arrives, a nearer start stands in."""
    n = len(W)
    hops = sum(np.linalg.matrix_power(W, k) == 0 for k in range(n))
    s["m"] = momentum * s["m"] + G
    s["past"] = [X - lr * s["m"], *([X] if t == 0 else s["past"])]

    def arrived(i, j):
        if hops[i, j] <= t + 1:
            return s["past"][max(hops[i, j] - 1, 0)][j]
        is_between = (hops[i] == t + 1) & (hops[i] + hops[j] == hops[i, j])
        return s["past"][-1][is_between.argmax()]

    return np.array([np.mean([arrived(i, j) for j in range(n)], axis=0) for i in range(n)])


def _periodic(s, t, X, G, W, lr, *, momentum):
    """A user's method. `W` has one matrix for the model and one for the velocity."""
    s["m"] = momentum * W[1] @ (s["m"] + 0 * G) + lr * G
    return W[0] @ (X - s["m"])


def _scaled_adam(s, t, X, G, W, lr, *, b1, b2, eps, scale_to_nodes):
    """AdamW with the rule for n nodes. A resize converts the second moment."""
    n, before, t = len(X), s["n"], s["count"]
    own = 1 - (1 - b2) / n
    if before:
        s["v"] = s["v"] * n / before * (1 - own**t) / (1 - (1 - (1 - b2) / before) ** t)
    s.update(m=b1 * s["m"] + (1 - b1) * G, v=own * s["v"] + (1 - own) * G**2, n=n, count=t + 1)
    u = s["m"] / (1 - b1 ** (t + 1)) / (np.sqrt(s["v"] / (1 - own ** (t + 1))) + eps)
    return W @ X - lr * np.interp(t, [0, 1000], [1, n**0.5]) * u


# For each algorithm: its reference step, the models that it sends, and its hyperparameters.
ALGORITHMS = {
    "optax": (reference._awc_dmsgd, 1, {"momentum": MOMENTUM}),
    "injected": (reference._awc_dmsgd, 1, {"momentum": MOMENTUM}),
    "periodic": (_periodic, 1, {"momentum": MOMENTUM}),
    "decentlam": (reference._decentlam, 1, {"momentum": MOMENTUM}),
    "unscaled_decentlam": (
        reference._decentlam,
        1,
        dict(momentum=MOMENTUM, rescale_momentum=False),
    ),
    "gradient_tracking": (reference._gradient_tracking, 2, {}),
    "momentum_tracking": (reference._momentum_tracking, 2, {"momentum": MOMENTUM}),
    "exact_diffusion": (reference._exact_diffusion, 1, {"momentum": MOMENTUM}),
    "relay_sgd": (_relay_sgd, 1, {"momentum": MOMENTUM}),
    "sgp": (reference._sgp, 1, {"momentum": MOMENTUM}),
    "choco": (reference._choco, 1, {"consensus_rate": CONSENSUS_RATE, "order": "atc"}),
    "decentralized_adamw": (_scaled_adam, 1, dict(b1=0.5, b2=0.9, eps=0.1, scale_to_nodes=True)),
}


@dataclasses.dataclass(frozen=True)
class Setting:
    """What a user may change when restoring a run."""

    nodes: int
    graph: str
    rate: float
    rate_decays: bool
    local_steps: int | None
    outer: str
    delay: int
    fragments: int
    restore_rule: str
    lift: str
    eval_every: int
    checkpoint_every: int
    participation: float = 1.0
    wire_dtype: str | None = None
    gossip_momentum: float | None = None
    shares: tuple[int, ...] | None = None  # Of microbatches. All rows then have node 0's value.

    @property
    def rounds_updates(self):
        """Whether DiLoCo averages updates in a wire format. All nodes then share one momentum."""
        return bool(self.local_steps and self.outer == "diloco" and self.wire_dtype)

    @property
    def has_few_bits(self):
        """Whether every step sends int2 or int4, in rows of 256 entries."""
        return self.wire_dtype in ROW_BYTES and not self.local_steps


@dataclasses.dataclass(frozen=True)
class Problem:
    """What stays the same. Column j adds `uses[j] * (x - target)² / 2` to the loss."""

    algorithm: str
    initial: np.ndarray
    uses: np.ndarray
    arrays: np.ndarray  # The index of the array that each column belongs to.
    decayed: np.ndarray  # Whether the masked outer optimizer decays each column.
    spread: float = dataclasses.field(default=0.0, kw_only=True)  # Node i starts i times as far up.
    is_quadratic = True

    def loss(self, x, target):
        return (self.uses * (x - target) ** 2).sum() / 2

    def gradient(self, x, target):
        return self.uses * (x - target)

    def sizes(self, columns=slice(None)):
        """Returns the size of each array that has some of these columns, by its index."""
        return collections.Counter(self.arrays[columns])


def targets(nodes, shift):
    """Returns the value of each node's training data."""
    return np.array([1.0, 2.0, -0.5, 1.5, 0.0, 2.5])[:nodes] + shift


class State:
    """The nodes after `step` steps, which is also what a checkpoint holds.

    Messages are not rounded here. Gossip preserves the mean of rounded models, so with a quadratic
    loss only the single nodes differ from this model, until some of them count more than others.

    Attributes:
      drift: A bound on how far wire formats have moved the nodes.
      mean_drift: The same for the mean model.
    """

    def __init__(self, problem, setting):
        self.problem, self.setting = problem, setting
        self.pending_from = 0  # Exchanges that would have started before this step are not applied.
        self.step = self.restarted = self.sent = self.drift = self.mean_drift = 0
        offsets = np.outer(problem.spread * np.arange(setting.nodes), problem.uses > 0)
        self.x = problem.initial + offsets
        self.inner = collections.defaultdict(float)
        self._start_outer(self.x)

    def _start_outer(self, anchor):
        anchor = np.broadcast_to(anchor, self.x.shape)
        buffer = anchor * (self.setting.outer == "gasloc")
        self.outer = {"anchor": anchor.copy(), "snapshot": anchor.copy(), "buffer": buffer}

    def mean(self):
        weights = self.inner.get("w", np.ones((len(self.x), 1)))
        return (weights * self.x).sum(axis=0) / weights.sum()

    def test_loss(self):
        return self.problem.loss(self.mean(), TEST_TARGET)

    def continued(self, new):
        """Returns the state from which a run with the setting `new` starts."""
        old, state, n = self.setting, copy.deepcopy(self), new.nodes
        state.setting = new

        def mean(x):
            return np.tile(x.mean(axis=0), (n, 1))

        def resized(x):
            is_mean = n != old.nodes and new.restore_rule == "mean"
            if n == old.nodes and {old.graph, new.graph} == {"named", "mirrored"}:
                return x[::-1]
            return mean(x) if is_mean else x[np.arange(n) * old.nodes // n]

        is_mean = n != old.nodes and new.restore_rule == "mean"
        if n != old.nodes and not is_mean:
            state.mean_drift = self.drift
        state.x = np.tile(self.mean(), (n, 1)) if is_mean else resized(self.x)
        state.inner.update({k: resized(x) for k, x in self.inner.items() if type(x) is np.ndarray})
        if n != old.nodes:
            state.inner.update(Y=0.0, G=0.0, c=0.0)
        is_new_graph = (n, new.graph) != (old.nodes, old.graph)
        if is_new_graph or new.has_few_bits != old.has_few_bits or not new.gossip_momentum:
            state.inner.pop("pull", None)
        if is_new_graph and "X_hat" in self.inner:
            state.inner["X_hat"] = mean(self.inner["X_hat"])
        if n != old.nodes or (is_new_graph and self.problem.algorithm in ("sgp", "relay_sgd")):
            state.restarted = self.step
            state.inner.pop("w", None)
        if (old.local_steps, old.fragments) != (new.local_steps, new.fragments):
            state.pending_from = self.step
        elif new.delay > old.delay:
            state.pending_from = max(self.pending_from, self.step - old.delay)
        is_kept = old.outer == new.outer or {old.outer, new.outer} == {"diloco", "nesterov"}
        if old.local_steps is None or not is_kept:
            anchor = self.x if old.local_steps is None else self.outer["anchor"]
            state._start_outer(anchor.mean(axis=0))
        else:
            state.outer = {name: resized(x) for name, x in self.outer.items()}
            if new.outer == "sparseloco" and n != old.nodes:
                state.outer["buffer"] = mean(self.outer["buffer"])
            if new.rounds_updates and not old.rounds_updates:
                state.outer |= {name: mean(self.outer[name]) for name in ("anchor", "buffer")}
            if not old.delay:
                state.outer["snapshot"] = state.outer["anchor"].copy()
        return state

    def advance(self, matrix, shift):
        """Takes a step. `matrix(t)` is the mixing matrix of round t."""
        setting, t, absent = self.setting, self.step, ~self._present()[:, None]
        x, inner, outer = copy.deepcopy((self.x, self.inner, self.outer))
        values = targets(setting.nodes, shift)
        gradient = np.array([*map(self.problem.gradient, self.x, values)])
        if setting.shares:
            gradient = np.array([self.problem.gradient(row, values[0]) for row in self.x])
        rate = setting.rate / (1 + 0.1 * t * setting.rate_decays)
        step, models, options = ALGORITHMS[self.problem.algorithm]
        if self.problem.algorithm == "choco":
            options = options | {"compress": lambda x, t: x}
        is_periodic, is_directed = self.problem.algorithm == "periodic", setting.graph == "directed"
        periods = PERIODS if is_periodic else (1,)
        due = {k: matrix(t // k) for k in periods if (t + 1) % k == 0 and not setting.local_steps}
        W = [self._mixing(due.get(k, np.eye(setting.nodes))) for k in periods]
        W = W if is_periodic else W[0]
        self.x = step(self.inner, t - self.restarted, self.x, gradient, W, rate, **options)
        if beta := setting.gossip_momentum:
            self.x += beta * self.inner["pull"]
            self.inner["pull"] = beta * self.inner["pull"] + 0.2 * (W @ x - x)
            rounding = 2**-8 * (abs(self.inner["pull"]).max() + self.drift) / (1 - beta)
            self.drift, self.mean_drift = self.drift + rounding, self.mean_drift + rounding
        for used in due.values():
            self._send(used, [*self.problem.sizes().values()] * models + [1] * is_directed)
        if setting.local_steps:
            self._exchange(matrix)
        if absent.any():
            self.x = np.where(absent, x, self.x)
            for new, old in ((self.inner, inner), (self.outer, outer)):
                new.update({name: np.where(absent, old[name], new[name]) for name in new})
        is_sparse = setting.local_steps and setting.outer == "sparseloco"
        moves_mean = is_directed or is_sparse or self.problem.algorithm == "allreduce"
        moves_mean = moves_mean or "v" in self.inner  # Adam is not linear.
        if absent.any() or moves_mean or not self.problem.is_quadratic:
            self.mean_drift = self.drift
        self.step += 1

    def _present(self):
        setting = self.setting
        rng = np.random.default_rng([0, 2**31, self.step // (setting.local_steps or 1)])
        return rng.permutation(setting.nodes) < round(setting.participation * setting.nodes)

    def _mixing(self, W):
        """Returns the doubly stochastic matrix that is left of W among the nodes present."""
        if self.setting.participation == 1:
            return W
        present = self._present()
        W = W / present.mean() if self.setting.graph == "complete" else (W + W.T) / 2
        W = W * np.outer(present, present) * (1 - np.eye(len(W)))
        return W + np.diag(1 - W.sum(axis=1))

    def _exchange(self, matrix):
        setting, t, outer = self.setting, self.step, self.outer
        for i, part in enumerate(self._fragments()):
            offset = (i + 1) * setting.local_steps // setting.fragments - 1
            round_, position = divmod(t - setting.delay, setting.local_steps)
            if position == offset and t - setting.delay < self.pending_from:  # It sends in vain.
                self._send_fragment(matrix(round_), part)
            elif position == offset:
                sent = (outer["snapshot"] if setting.delay else self.x)[:, part]
                anchor, outer["buffer"][:, part] = self._outer_step(
                    self._mixing(matrix(round_)), sent, part
                )
                self.x[:, part] += anchor - sent
                outer["anchor"][:, part] = outer["snapshot"][:, part] = anchor
                self._send_fragment(matrix(round_), part)
            if t % setting.local_steps == offset:
                outer["snapshot"][:, part] = self.x[:, part]

    def _outer_step(self, W, sent, part):
        name, z, buffer = self.setting.outer, self.outer["anchor"], self.outer["buffer"]
        if name == "masked":
            return W @ (sent - DECAY * (self.problem.decayed * z)[:, part]), 0
        if name == "sparseloco":
            self._check_largest(OUTER_MOMENTUM * buffer[:, part] + z[:, part] - sent, part)
        name = "nesterov" if name == "diloco" else name
        options = OUTER_RATE, OUTER_MOMENTUM, KEEP, self.problem.arrays[part]
        z, buffer = _outer_step(name, W, sent, z[:, part], buffer[:, part], *options)
        if self.setting.rounds_updates:
            return z, W @ buffer
        return z, 0 if buffer is None else buffer

    def _check_largest(self, updates, part):
        """Requires a gap between the entries that SparseLoCo sends and the others, or zero."""
        for index, size in self.problem.sizes(part).items():
            found = -np.sort(-abs(updates[:, self.problem.arrays[part] == index]))
            found, kept = np.pad(found, [(0, 0), (0, 1)]), max(1, round(KEEP * size))
            if self.drift or (found[:, kept - 1] - found[:, kept]).min() < MARGIN / 10:
                raise UndecidedError

    def _fragments(self):
        """Gives each array, largest first, to the fragment that is smallest so far."""
        parts = np.zeros((self.setting.fragments, self.x.shape[1]), bool)
        for index, _ in self.problem.sizes().most_common():
            parts[parts.sum(axis=1).argmin()] |= self.problem.arrays == index
        return parts

    def _send_fragment(self, W, part):
        sizes = self.problem.sizes(part).values()
        if self.setting.outer == "sparseloco":
            self.sent += (len(W) - 1) * sum(sparse_bytes(size, KEEP) for size in sizes)
        else:
            self._send(W, sizes)

    def _send(self, W, sizes):
        n, setting = len(W), self.setting
        senders = self._present()
        links = (W if setting.participation == 1 else W + W.T) * (1 - np.eye(n))
        messages = np.count_nonzero(links[np.ix_(senders, senders)])
        if self.problem.algorithm == "allreduce" and setting.wire_dtype is None:
            messages = 2 * (n - 1)
        elif self.problem.algorithm == "allreduce":
            messages, sizes = 2 * (n - 1) * n, [math.ceil(size / n) for size in sizes]
            self.sent += len(sizes) * messages / n  # A byte for the magnitude of each array.
        elif setting.graph == "complete" and not setting.has_few_bits:
            messages = 2 * (senders.sum() - 1)
        for size in sizes:
            self.sent += self._bytes(size) * messages / n
            if not setting.rounds_updates or self._is_sliced(size):
                self.drift = max(self.drift, self.rounding())

    def rounding(self):
        """Returns a bound on how far the wire format moves models of the current size."""
        return DRIFT * WIRES[self.setting.wire_dtype][1] * abs(self.x).max()

    def _is_sliced(self, size):
        """Whether a global average sends slices in the wire format, instead of summing floats."""
        setting = self.setting
        return setting.wire_dtype and setting.participation == 1 and size >= 16 * setting.nodes

    def _bytes(self, size):
        """Returns the bytes of an array on the wire. Every 256 integers have a scale."""
        wire, slices = self.setting.wire_dtype, 1
        if self.setting.has_few_bits:
            return ROW_BYTES[wire] * math.ceil(size / 256)
        if self.setting.graph == "complete":
            wire, slices = (wire, self.setting.nodes) if self._is_sliced(size) else (None, 1)
        size = math.ceil(size / slices)
        scales = 4 * math.ceil(size / 256) * (wire in ("int8", "int4", "int2"))
        return slices * (math.ceil(WIRES[wire][0] * size) + scales)


class Evaluation(NamedTuple):
    loss: float
    mean: np.ndarray
    sent: float  # Bytes.
    drift: float  # Of the mean.


def _is_below(loss, other, drift):
    """Compares two losses, unless rounding errors could change the answer."""
    if other < np.inf and (drift or abs(loss - other) < MARGIN * (1 + loss)):
        raise UndecidedError
    return loss < other


class Workdir:
    """The checkpoint and the evaluations of a run.

    Attributes:
      source: The workdir that the run starts from, if any.
      checkpoint: The newest saved state, if any.
      evaluations: The `Evaluation` of each evaluated step.
      kept: The last step whose evaluation the callbacks have seen.
    """

    def __init__(self, problem, steps, stops_early, source=None):
        self.problem, self.steps, self.stops_early = problem, steps, stops_early
        self.source, self.checkpoint, self.is_finished = source, None, False
        self.evaluations, self.kept = {}, 0

    @property
    def first_step(self):
        return self.source.checkpoint.step if self.source else 0

    def earlier(self):
        """Returns the evaluations of the runs that this one comes from, until it began."""
        found = self.source.earlier() | self.source.evaluations if self.source else {}
        return {step: x for step, x in found.items() if step <= self.first_step}

    def best(self, until=np.inf):
        """Returns the step with the lowest test loss that the callbacks have seen, or None."""
        steps = [step for step in self.evaluations if step <= min(until, self.kept)]
        return min(steps, key=lambda step: self.evaluations[step].loss, default=None)

    def train(self, setting, matrix, shift, interruption, at, keeps_best):
        """Trains until the end, or until `interruption` happens at step `at`."""
        if self.is_finished:
            return
        state = self._start(setting, keeps_best)
        if self.checkpoint and self._is_due(state.step, setting.eval_every):
            self._evaluate(state)
            self.is_finished = self._runs_callbacks(state)
        while state.step < self.steps and not self.is_finished:
            state.advance(matrix, shift)
            happens = interruption if state.step == at else None
            if happens == "kill":
                return
            if happens == "sigterm" or self._is_due(state.step, setting.checkpoint_every):
                self.checkpoint = copy.deepcopy(state)
            stops = False
            if self._is_due(state.step, setting.eval_every):
                self._evaluate(state)
                if interruption == "error" and state.step >= at:
                    self.checkpoint = state
                    return
                if stops := self._runs_callbacks(state):
                    self.checkpoint = state
            if happens == "sigterm":
                return
            self.is_finished = stops
        self.is_finished = True

    def _start(self, setting, keeps_best):
        saved = self.checkpoint or (self.source and self.source.checkpoint)
        state = State(self.problem, setting) if saved is None else saved.continued(setting)
        self.evaluations = {t: x for t, x in self.evaluations.items() if t <= state.step}
        self.kept = state.step
        inherits = self.source and not self.checkpoint and keeps_best
        if inherits and (step := self.source.best(until=state.step)):
            self.evaluations[step] = best = self.source.evaluations[step]
            for t, other in self.source.evaluations.items():
                if t != step and t <= min(state.step, self.source.kept):
                    _is_below(best.loss, other.loss, best.drift + other.drift)
        return state

    def _is_due(self, step, every):
        return step % every == 0 or step == self.steps

    def _evaluate(self, state):
        found = Evaluation(state.test_loss(), state.mean(), state.sent, state.mean_drift)
        self.evaluations[state.step] = found

    def _runs_callbacks(self, state):
        """Returns whether early stopping ends the run."""
        self.kept, lowest, waited = state.step, np.inf, 0
        for _, (loss, *_) in sorted(self.evaluations.items()) if self.stops_early else ():
            is_better = _is_below(loss, lowest - MIN_DELTA, state.mean_drift)
            lowest, waited = (loss, 0) if is_better else (lowest, waited + 1)
        return waited >= PATIENCE
