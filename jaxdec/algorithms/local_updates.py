"""Local steps: nodes train independently, and an outer optimizer combines them periodically."""

import bisect
import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks
from jaxdec.gossip import stack_inspection, stacked
from jaxdec.xla.tracing import replicated

MAX_PERIOD = 10**7  # `SyncSchedule.phases` has an entry for each step of a period.


class Sync(NamedTuple):
    """Identifies one synchronization of a group of parameters between nodes.

    The parameters are divided into groups, called fragments, that are synchronized separately.
    `fragment` is the group's index, and `round` counts its earlier synchronizations.
    """

    fragment: int
    round: int  # The number of earlier exchanges of this fragment, which selects the gossip round.


@dataclasses.dataclass(frozen=True)
class SyncSchedule:
    """The steps at which nodes that take local steps start and finish exchanging parameters.

    The parameters are divided into groups, called fragments, that are exchanged separately. Steps
    count from 0.

    Attributes:
      every: The number of steps between two exchanges of a fragment.
      delay: The number of steps from the start of an exchange until its result is applied.
      fragments: The number of fragments. Their exchanges start at evenly spaced steps.
    """

    every: int
    delay: int = 0
    fragments: int = 1

    def __post_init__(self) -> None:
        if not isinstance(self.every, int | np.integer) or self.every < 1:
            raise ValueError(f"the number of local steps must be an integer ≥ 1, got {self.every}")
        for name, value, least in (("delay", self.delay, 0), ("fragments", self.fragments, 1)):
            if not isinstance(value, int | np.integer) or not least <= value <= self.every:
                raise ValueError(
                    f"{name}={value} must be an integer from {least} to the number of local "
                    f"steps, {self.every}"
                )

    @functools.cached_property
    def offsets(self) -> tuple[int, ...]:
        """The step at which each group of parameters is first sent to other nodes.

        The groups are sent at different steps to spread out the traffic.
        """
        return tuple((i + 1) * self.every // self.fragments - 1 for i in range(self.fragments))

    def started(self, step: int) -> Sync | None:
        """Returns the exchange of parameters that starts at the end of `step`, or None."""
        round_, offset = divmod(step, self.every)
        fragment = bisect.bisect_left(self.offsets, offset)
        return Sync(fragment, round_) if self.offsets[fragment] == offset else None

    def finished(self, step: int) -> Sync | None:
        """Returns the exchange of parameters whose result is applied in `step`, or None.

        This is the exchange that started at step `step - delay`. If that number is negative,
        nothing was sent: any exchange returned then has a negative `round` and no effect.
        """
        return self.started(step - self.delay)

    def round_at(self, step: Any) -> Any:
        """Returns the round of an exchange that finishes in `step`, which may be traced."""
        return (step - self.delay) // self.every

    def assign(self, params: PyTree) -> dict[int, int]:
        """Divides the parameter leaves into `fragments` groups of similar total size.

        Leaves are assigned from largest to smallest, each to the group that is smallest so far.
        Returns a mapping from leaf index to group index.
        """
        sizes = [math.prod(np.shape(x)) for x in jax.tree.leaves(params)]
        if self.fragments > len(sizes):
            raise ValueError(
                f"fragments={self.fragments} exceeds the number of parameter arrays; use at most "
                f"{len(sizes)}"
            )
        totals, owners = [0] * self.fragments, {}
        for i in sorted(range(len(sizes)), key=lambda i: -sizes[i]):
            owners[i] = totals.index(min(totals))
            totals[owners[i]] += sizes[i]
        return owners

    def largest_share(self, params: PyTree) -> float:
        """Returns the share of the parameters that the largest fragment holds.

        >>> SyncSchedule(2, fragments=2).largest_share([np.ones(6), np.ones(3), np.ones(1)])
        0.6
        """
        sizes = [math.prod(np.shape(x)) for x in jax.tree.leaves(params)]
        owners = self.assign(params)
        totals = np.bincount([owners[i] for i in range(len(sizes))], sizes)
        return float(totals.max() / max(sum(sizes), 1))

    def phases(self, rounds: tuple[int, ...]) -> tuple[int, ...]:
        """Returns, for each step, the first step that can use the same compiled program.

        A step may start exchanging one group of parameters, and may finish exchanging one. Two
        steps can share a program if they start the same group, finish the same group, and use the
        same mixing matrix. The result covers `every * len(rounds)` steps, after which the pattern
        repeats.

        Args:
          rounds: For each mixing matrix in the topology's repeating sequence, the index of the
            first matrix that equals it.
        """
        period = self.every * len(rounds)
        if period > MAX_PERIOD:
            raise ValueError(
                f"local_steps={self.every} times the topology's period of {len(rounds)} exceeds "
                f"the limit of {MAX_PERIOD:,}; use at most {MAX_PERIOD // len(rounds)} local steps"
            )
        starts = [step + offset for step in range(0, period, self.every) for offset in self.offsets]
        busy = {*starts, *((step + self.delay) % period for step in starts)}
        first: dict[object, int] = {}
        phases = [next((step for step in range(period) if step not in busy), 0)] * period
        for step in sorted(busy):
            start, end = self.started(step), self.finished(step)
            work = start and start.fragment, end and (end.fragment, rounds[end.round])
            phases[step] = first.setdefault(work, step)
        return tuple(phases)


class FragmentState(NamedTuple):
    """The outer optimizer's state for one fragment, a group of parameters that are sent together.

    Its trees have None in place of the parameters that are outside the group.
    """

    anchor: optax.Params  # The parameters z of the outer optimizer.
    outer: optax.OptState
    snapshot: optax.Params | None  # The parameters when the exchange started, if it is delayed.


class LocalStepsState(NamedTuple):
    """State of `local_steps`."""

    steps: jax.Array  # The number of steps completed on this schedule, an int32 scalar.
    inner: optax.OptState
    fragments: tuple[FragmentState, ...]


@dataclasses.dataclass(frozen=True)
class LocalSteps:
    """An optimizer that takes local steps and periodically exchanges parameters between nodes.

    It implements `local_steps`. Communication is in the separate method `exchange`, so that a
    caller can run it in the background.

    The result of an exchange may be applied several steps after the exchange starts. Until then,
    the optimizer state keeps the inputs of the exchange. A checkpoint therefore never has to wait
    for an exchange, and a resumed run simply repeats the exchange.

    Attributes:
      inner: The optimizer of the local steps.
      outer: The optimizer of the exchanges.
      schedule: When the exchanges happen.
      inner_takes_phase: Whether `inner` also receives `phase` and `key`.
      outer_args: Which other keywords of `update` are passed on to `outer`.
    """

    inner: optax.GradientTransformationExtraArgs
    outer: optax.GradientTransformationExtraArgs
    schedule: SyncSchedule
    inner_takes_phase: bool = False
    outer_args: tuple[str, ...] = ()

    def init(self, params: optax.Params) -> LocalStepsState:
        """Returns the initial state, in which the outer optimizer has its own copy of `params`."""
        fragments = []
        for i in range(self.schedule.fragments):
            anchor = jax.tree.map(jnp.array, self.select(params, i))
            snapshot = jax.tree.map(jnp.array, anchor) if self.schedule.delay else None
            fragments.append(FragmentState(anchor, self.outer.init(anchor), snapshot))
        return LocalStepsState(jnp.zeros([], jnp.int32), self.inner.init(params), tuple(fragments))

    def select(self, tree: PyTree, fragment: int) -> PyTree:
        """Keeps the leaves in the parameter group numbered `fragment`, and sets the rest to None.

        `tree` must have the structure and shapes of the parameters.
        """
        leaves, structure = jax.tree.flatten(tree)
        owners = self.schedule.assign(tree)
        kept = [x if owners[i] == fragment else None for i, x in enumerate(leaves)]
        return jax.tree.unflatten(structure, kept)

    def exchange(
        self,
        state: FragmentState,
        round_: int | jax.Array,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, FragmentState]:
        """Synchronizes one group of parameters between nodes by a step of the outer optimizer.

        The outer gradient is the group's value after the previous outer step (`state.anchor`) minus
        its value after the local steps (`state.snapshot`). `round_` selects the mixing matrix. This
        is the only method of the class that communicates.

        Returns:
          The correction to add to the group's parameters, and the group's new state.
        """
        gradient = blocks.subtract(state.anchor, state.snapshot)
        extra = {name: x for name, x in extra.items() if name in self.outer_args}
        updates, outer = self.outer.update(
            gradient, state.outer, state.anchor, phase=round_, key=key, **extra
        )
        anchor = optax.apply_updates(state.anchor, updates)
        snapshot = anchor if self.schedule.delay else None
        return blocks.subtract(anchor, state.snapshot), FragmentState(anchor, outer, snapshot)

    def update(
        self,
        updates: optax.Updates,
        state: LocalStepsState,
        params: optax.Params | None = None,
        *,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        exchanged: tuple[optax.Updates, FragmentState] | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, LocalStepsState]:
        """Runs one local optimizer step, and starts or finishes any parameter exchange now due.

        `phase` is the step number. When an exchange finishes in this step, `update` normally calls
        `self.exchange`. A caller that has already made that call passes its result as `exchanged`.
        """
        blocks.need_params("local_steps", params)
        every, delay = self.schedule.every, self.schedule.delay
        axes = jax.sharding.get_abstract_mesh().manual_axes or ("node",)
        step = replicated.largest(state.steps, axes) if phase is None else phase
        forwarded = {"phase": step, "key": key} if self.inner_takes_phase else {}
        updates, inner = self.inner.update(updates, state.inner, params, **forwarded, **extra)
        updates = jax.tree.map(lambda u, x: jnp.asarray(u, jnp.result_type(x)), updates, params)

        def start(i: int, updates: PyTree, fragment: FragmentState) -> tuple[PyTree, FragmentState]:
            snapshot = self.select(optax.apply_updates(params, updates), i)
            return updates, fragment._replace(snapshot=snapshot)

        def finish(i: int, updates: PyTree, old: FragmentState) -> tuple[PyTree, FragmentState]:
            if not delay:
                _, old = start(i, updates, old)
            result = exchanged or self.exchange(old, self.schedule.round_at(step), key, **extra)
            if delay:  # The schedule is periodic, but nothing was sent before the state began.
                unchanged = optax.tree.zeros_like(old.anchor), old
                result = optax.tree.where(state.steps >= delay, result, unchanged)
            change, fragment = result
            return _add_fragment(updates, change), fragment

        fragments = list(state.fragments)
        for i, offset in enumerate(self.schedule.offsets):
            finishes = (step - delay) % every == offset
            updates, fragments[i] = _run_if(finishes, finish, i, updates, fragments[i])
            if delay:
                _, fragments[i] = _run_if(step % every == offset, start, i, updates, fragments[i])
        return updates, LocalStepsState(optax.safe_increment(state.steps), inner, tuple(fragments))


def local_steps(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    every: int,
    *,
    delay: int = 0,
    fragments: int = 1,
) -> optax.GradientTransformationExtraArgs:
    """Creates an optimizer that communicates only once per `every` steps.

    Each node trains its parameters x with the optimizer `inner`, and keeps a second copy z, called
    the anchor. Once per `every` steps, the optimizer `outer` updates z, using z − x as the
    gradient. Then x is set to the new z.

    This outer step is called an exchange, and is the only time that nodes communicate. If the
    topology varies over time, it advances by one mixing matrix per exchange. With Nesterov momentum
    as `outer` on the complete graph, the method is DiLoCo.

    Pass the step number to `update` as `phase`. If `phase` is a Python int, the steps between
    exchanges contain no collective operation, and share one compiled program under `nodes.simulate`
    or `nodes.on_mesh`. Without `phase`, the transform counts steps itself and uses `lax.cond`.

    Args:
      inner: An optax optimizer without communication. Its state stays local, and it receives all
        keywords of `update`, but `phase` and `key` only if it requires one of them.
      outer: Any jaxdec algorithm, such as `jaxdec.algorithms.outer.nesterov(gossip)`.
      every: The number of local steps between exchanges.
      delay: The number of steps from the start of an exchange until its result is applied, at most
        `every`. Local training continues meanwhile. To keep that progress, the result is applied as
        x ← x + (z − x₀), where x₀ is the value of x when the exchange started.
      fragments: The number of groups, of similar total size, into which the parameter leaves are
        divided. The groups are sent at different steps. Each has its own outer state, and is
        exchanged once per `every` steps.

    Returns:
      An optax transform. Call its `update` inside a function that runs on each node, such as one
      wrapped by `nodes.simulate` or `nodes.on_mesh`.

    Raises:
      ValueError: If `every`, `delay` or `fragments` is out of range.

    Examples:
      >>> import jax, jax.numpy as jnp, optax, jaxdec
      >>> outer = jaxdec.algorithms.outer.local_sgd(jaxdec.Gossip(jaxdec.topology.complete(2)))
      >>> tx = jaxdec.algorithms.local_steps(optax.sgd(0.5), outer, every=2)
      >>> @jaxdec.nodes.simulate
      ... def step(x, state, target, *, phase):
      ...     updates, state = tx.update(x - target, state, x, phase=phase)
      ...     return x + updates, state
      >>> x = jnp.zeros(2)
      >>> state = jax.vmap(tx.init)(x)
      >>> for t in range(2):
      ...     x, state = step(x, state, jnp.array([0.0, 8.0]), phase=t)
      ...     print(x)
      [0. 4.]
      [3. 3.]
    """
    local = LocalSteps(
        optax.with_extra_args_support(inner),
        optax.with_extra_args_support(outer),
        SyncSchedule(every, delay, fragments),
    )

    def update(*args: Any, **kwargs: Any) -> tuple[optax.Updates, LocalStepsState]:
        if stacked.current_round.value is not None:
            stacked.refuse("local_steps")
        if stack_inspection.completed_steps() is not None:
            raise ValueError(
                "optax.MultiSteps around local_steps would discard outer steps; wrap the inner "
                "optimizer instead: local_steps(optax.MultiSteps(inner, k), outer, every=k * every)"
            )
        takes_phase = _requires_phase(local.inner, *args, **kwargs)
        return dataclasses.replace(local, inner_takes_phase=takes_phase).update(*args, **kwargs)

    return optax.GradientTransformationExtraArgs(local.init, update)


def _requires_phase(
    inner: optax.GradientTransformationExtraArgs,
    updates: optax.Updates,
    state: LocalStepsState,
    params: optax.Params | None = None,
    **extra: Any,
) -> bool:
    """Returns whether the inner optimizer cannot be traced without `phase` and `key`."""
    blocks.need_params("local_steps", params)
    others = {name: x for name, x in extra.items() if name not in ("phase", "key")}
    try:
        jax.eval_shape(lambda: inner.update(updates, state.inner, params, **others))
    except TypeError:
        return True
    return False


def _add_fragment(tree: PyTree, fragment: PyTree) -> PyTree:
    return jax.tree.map(lambda x, y: x if y is None else x + y, tree, fragment)


def _run_if(condition: bool | jax.Array, f: Callable[..., Any], i: int, *operands: Any) -> Any:
    """Returns `f(i, *operands)` if `condition` is true, and otherwise `operands` unchanged.

    `condition` may be a Python bool or a traced value. `i` is the index of a parameter group, and
    is never traced.
    """
    if isinstance(condition, jax.Array):
        return jax.lax.cond(condition, functools.partial(f, i), lambda *same: same, *operands)
    return f(i, *operands) if condition else operands
