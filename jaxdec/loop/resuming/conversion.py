"""Converts a saved state for a run with other nodes, another graph or other communication."""

import collections
import dataclasses
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.algorithms import outer as outers
from jaxdec.algorithms import table
from jaxdec.algorithms.rescaling import LAST_RATE
from jaxdec.config import factories, serialization
from jaxdec.distributed import engine_table
from jaxdec.gossip import feedback
from jaxdec.loop.resuming import moments, velocities
from jaxdec.run.optimizer import infinite_entries
from jaxdec.run.program import Program
from jaxdec.workdir import array_names, workdir
from jaxdec.workdir.array_names import Named, Selection
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored_arrays import place

# Reads saved arrays from the given saved nodes, or as their mean if there is no list of nodes.
Reader = Callable[[Selection, Sequence[int] | None], Named]

_FRAGMENT = re.compile(r"^opt_state\.fragments\.\d+\.")
# What the state of an optimizer has beside and around its usual one, in few bits or with momentum.
_REFERENCE = re.compile(r"^.*?\.link_references\.\d+")
_VELOCITY = re.compile(r"\.gossip_velocity(\.|$)")
_ERROR = re.compile(rf"\.{feedback.ERRORS}(\.|$)")
_DELAY = re.compile(rf"\.({feedback.UNSENT}|{feedback.LOOK_AHEAD})(\.|$)")
_WRAPPER = re.compile(r"\.wrapped_state(?=\.|$)")
_SAME_STATE = {"diloco": "nesterov"}
_SAME_FIELD = {"momentum": "trace", "steps": "count"}  # What optax calls them.
_MOMENTA = ("velocity", "trace")  # With the learning rate, and without it.


@dataclasses.dataclass
class Conversion:
    """Says where each array of a run's starting state comes from.

    The optimizer initializes the arrays that are not in `saved_names`, `counters` or `constants`.

    Attributes:
      program: The program of the run that continues.
      saved_names: The name in the checkpoint of each array that is read from it.
      averaged: The arrays that are read as the mean over the saved nodes.
      counters: The step counters that the checkpoint lacks. They start at its step.
      constants: The values of other arrays that it lacks.
      notes: Messages that tell the user what was not kept.
      mismatch: Describes an array that cannot be converted, if there is one.
      needs_mean: Whether the saved nodes differ, but those of the run must be equal.
      factors: What some of the saved arrays are multiplied by.
      limits: The largest values of some of the saved arrays.
      by_label: The saved node from which each node starts, if labels decide that.
    """

    program: Program
    saved_names: dict[str, str] = dataclasses.field(default_factory=dict)
    averaged: set[str] = dataclasses.field(default_factory=set)
    counters: set[str] = dataclasses.field(default_factory=set)
    constants: dict[str, float] = dataclasses.field(default_factory=dict)
    notes: list[str] = dataclasses.field(default_factory=list)
    mismatch: str | None = None
    needs_mean: bool = False
    factors: dict[str, float] = dataclasses.field(default_factory=dict)
    limits: dict[str, int] = dataclasses.field(default_factory=dict)
    by_label: list[int] | None = None

    def state(
        self, read: Reader, step: int, sources: Sequence[int] | None, like: TrainState | None = None
    ) -> TrainState:
        """Returns the starting state, given the saved node from which each node starts.

        `like` may leave out arrays of the run's state. Its NumPy arrays stay on the host, and keep
        their values unless the checkpoint has some.
        """
        like = like or self.program.abstract_state()
        wanted = array_names.named_leaves(like)
        arrays: dict[str, Any]
        arrays = {name: _filled(step, wanted[name]) for name in ("step", *self.counters)}
        arrays |= {name: _filled(x, wanted[name]) for name, x in self.constants.items()}
        for is_mean in (False, True):
            names = [name for name in self.saved_names if (name in self.averaged) == is_mean]
            names = [name for name in names if name in wanted]
            while names:  # Arrays that come from the same saved array need their own buffers.
                batch = {self.saved_names[name]: name for name in names}
                selection = Selection({saved: wanted[name] for saved, name in batch.items()})
                found = read(selection, None if is_mean else sources)
                arrays |= {name: found[saved] for saved, name in batch.items()}
                names = [name for name in names if name not in arrays]
        for name in sorted(self.factors.keys() & wanted.keys()):
            arrays[name] = (self.factors[name] * arrays[name]).astype(wanted[name].dtype)
        arrays |= {name: arrays[name].clip(max=x) for name, x in self.limits.items()}
        if self.program.objective.has_infinite:  # Some anchors may be copies of the parameters.
            for name in self.averaged & wanted.keys():
                arrays[name] = infinite_entries.zeroed(arrays[name])
        for name, x in wanted.items():
            if isinstance(x, np.ndarray):
                arrays[name] = np.require(arrays.get(name, x), requirements=["C", "W"])
        if missing := {name: x.sharding for name, x in wanted.items() if name not in arrays}:
            arrays |= self._initial_optimizer_state(
                array_names.map_named(arrays.get, like), missing
            )
        return array_names.map_named(arrays.get, like)

    def _initial_optimizer_state(self, state: TrainState, shardings: Named) -> dict[str, jax.Array]:
        """Returns the named arrays of a new optimizer state, without allocating its other ones."""
        params = state.params
        if self.program.settings.sync is not None:  # The outer optimizer updates its anchors.
            anchors = (fragment.anchor for fragment in state.opt_state.fragments)
            params = jax.tree.map(
                lambda *xs: next(x for x in xs[1:] if x is not None), params, *anchors
            )

        def init(params: PyTree) -> dict[str, jax.Array]:
            arrays = array_names.named_leaves({"opt_state": self.program.tx.init(params)})
            return {name: arrays[name] for name in shardings}

        return self.program.placement.lift(init, donate_argnums=(), out_shardings=shardings)(params)


def for_resume(program: Program, nodes: int, like: TrainState | None = None) -> Conversion:
    """Returns the conversion of one of the run's own checkpoints, which has `nodes` nodes."""
    before = serialization.fields_of(program.settings.config) | {"nodes": nodes}
    saved = array_names.named_leaves(like or program.abstract_state())
    planner = _Planner(program, before, saved, is_same_optimizer=program.settings.check_workdir)
    return planner.plan({}, 0.0)


def for_restore(
    program: Program, before: dict[str, Any], saved: Named, step: int = 0
) -> Conversion:
    """Returns the conversion of the arrays `saved` of another run, whose config was `before`."""
    now = serialization.fields_of(program.settings.config)
    factors = moments.factors(before, now, step) | velocities.factors(before, now, step)
    planner = _Planner(program, before, saved, is_same_optimizer=False)
    return planner.plan(factors, velocities.last_rate(before, step))


class _Planner:
    """Matches the arrays of a run with the saved ones, by name."""

    def __init__(
        self, program: Program, before: dict[str, Any], saved: Named, *, is_same_optimizer: bool
    ):
        self._result, self._is_same_optimizer = Conversion(program), is_same_optimizer
        self._before, self._now = before, serialization.fields_of(program.settings.config)
        self._saved, self._wanted = saved, array_names.named_leaves(program.abstract_state())
        self._suffixes = {name.removeprefix("params") for name in _under("params", self._wanted)}

    def plan(self, factors: dict[str, float], last_rate: float) -> Conversion:
        """Returns the conversion, which multiplies fields of the optimizer by their `factors`.

        `last_rate` is the learning rate of the saved run's last step, or 0 if it is unknown.
        """
        result, wanted = self._result, self._wanted
        for name in (*_under("params", wanted), *_under("statistics", wanted)):
            result.saved_names[name] = name
        old, new = (
            "opt_state" if config["local_steps"] is None else "opt_state.inner"
            for config in (self._before, self._now)
        )
        ours, theirs = _usual(_under(new, wanted)), _usual(_under(old, self._saved))
        saved = {new + key.removeprefix(old): name for name, key in theirs.items()}
        if workdir.is_switch(self._before, self._now):
            self._match_moments(ours, saved, not factors.keys().isdisjoint(_MOMENTA))
            result.needs_mean = not result.program.settings.algorithm.gossips
        else:
            result.mismatch = self._match(ours, saved, self._now["algorithm"]["name"])
            self._match_form(ours, last_rate)
        for name in ours.keys() & result.saved_names.keys():
            if (field := self._fields(name)[-1]) in factors:
                result.factors[name] = factors[field]
        if result.factors and factors.keys().isdisjoint(_MOMENTA):
            result.notes.append("Adam's moments are rescaled for the new settings")
        self._match_buffers()
        self._match_delay(ours)
        if self._now["local_steps"] is not None:
            self._match_outer()
        return result

    def _match_form(self, keys: dict[str, str], last_rate: float) -> None:
        """Converts DecentLaM's momentum to its other form. They differ only in the last rate."""
        old, new = (x["algorithm"]["rescale_momentum"] for x in (self._before, self._now))
        if old != new:
            rates = (name for name, key in keys.items() if self._fields(key)[-1] == LAST_RATE)
            for name in rates:
                self._result.saved_names.pop(name, None)
                self._result.constants[name] = last_rate
            self._result.notes.append(f"the momentum is converted to rescale_momentum={new}")

    def _match_moments(
        self, keys: dict[str, str], saved: dict[str, str], converts_velocity: bool
    ) -> None:
        """Like `_match`, but keeps only what the states of two algorithms have in common."""
        result = self._result
        same = _SAME_FIELD | ({"velocity": "trace"} if converts_velocity else {})
        ours = self._by_role({key: name for name, key in keys.items()}, self._wanted, same)
        theirs = self._by_role(saved, self._saved, same)
        if not (_sums_gradients(self._before) and _sums_gradients(self._now)):
            theirs = {}
        for role, names in ours.items():
            if len(theirs.get(role, ())) == len(names):
                result.saved_names.update(zip(names, theirs[role], strict=True))
        fields = {name: self._fields(keys[name]) for names in ours.values() for name in names}
        counters = {name for name in fields if fields[name][-1] in ("count", "steps")}
        new = [fields[name] for name in fields.keys() - result.saved_names.keys() - counters]
        for name in counters:
            if [*fields[name][:-1], "mu"] in new:  # It corrects the bias of a new moment.
                result.saved_names.pop(name, None)
            elif name not in result.saved_names:
                result.counters.add(name)
        anew = sorted({[x for x in path if not x.isdigit()][-1] for path in new})
        method = "gossip" if result.program.settings.algorithm.gossips else "all-reduce"
        result.notes.append(f"the run switches to {method}")
        if anew:
            result.notes.append(f"it resets the optimizer's {', '.join(anew)}")

    def _by_role(
        self, names: dict[str, str], arrays: Named, same: dict[str, str]
    ) -> dict[Any, list[str]]:
        """Groups the names of arrays, given by key, that differ only in their place in a chain.

        `same` has the role of each field that is named otherwise.
        """
        groups = collections.defaultdict(list)
        for key, name in sorted(names.items()):
            fields = self._fields(key)
            if "hyperparams" not in fields and fields[-1] != LAST_RATE:
                role = (same.get(x, x) for x in fields if not x.isdigit() and x != "inner")
                parameter = key.removeprefix(".".join(fields))
                groups[*role, parameter, array_names.stored_shape(arrays[name])[1:]].append(name)
        return groups

    def _match_buffers(self) -> None:
        """Keeps the errors of an all-reduce, and the buffers of gossip on unchanged links."""
        result, before, now = self._result, self._before, self._now
        for name in filter(_ERROR.search, sorted(self._wanted.keys() & self._saved.keys())):
            result.saved_names[name] = name
        ours, theirs = ({*filter(_REFERENCE.match, x)} for x in (self._wanted, self._saved))
        is_same = ours == theirs and before["nodes"] == now["nodes"]
        is_same &= _graph(before) == _graph(now)
        # A config cannot tell whether another run had the same function of the step.
        is_same &= self._is_same_optimizer or now["topology"]["name"] != factories.FUNCTION
        for name in sorted(ours):
            parameter = _REFERENCE.sub("params", name)
            if is_same:
                result.saved_names[name] = name
            elif parameter in self._saved:  # Otherwise, the optimizer's `init` takes the mean.
                result.saved_names[name] = parameter
                result.averaged.add(name)
        if ours and not is_same:
            result.notes.append("the references of gossip start from the mean model")
        velocities = {*filter(_VELOCITY.search, self._wanted)}
        if is_same and velocities <= self._saved.keys():
            result.saved_names.update({name: name for name in sorted(velocities)})
        elif velocities:
            result.notes.append("the momentum of gossip starts from zero")

    def _match_delay(self, keys: dict[str, str]) -> None:
        """Keeps the unsent step of a delayed all-reduce, if both runs have one."""
        result = self._result
        ours, theirs = ({*filter(_DELAY.search, x)} for x in (self._wanted, self._saved))
        if ours == theirs:
            result.saved_names.update({name: name for name in sorted(ours)})
            # Rounding the look-ahead for another format would move each node's common model.
            result.needs_mean |= any(self._wanted[x].dtype != self._saved[x].dtype for x in ours)
            return
        result.needs_mean = True  # Nothing would bring the nodes' common models together.
        if not theirs:
            return
        result.notes.append("the gradient that the delayed all-reduce had not sent yet is dropped")
        paths = {name: self._fields(key) for name, key in keys.items()}
        if not any("gradient_step" in path for path in paths.values()):
            # The saved schedules are one step behind. Adam's count belongs to its moments.
            for name, path in paths.items():
                if path[-1] in ("count", "steps") and [*path[:-1], "mu"] not in paths.values():
                    result.saved_names.pop(name, None)
                    result.counters.add(name)

    def _match_pending(self) -> None:
        """Lets only the delayed exchanges finish that the saved run has started and not finished.

        An exchange takes effect if the state's count of steps reaches back to its start.
        """
        result, before, now, name = self._result, self._before, self._now, "opt_state.steps"
        if result.program.settings.traits.uses_hub:
            result.counters.add(name)
            return
        old, new = ((x["local_steps"], x["outer"]["fragments"]) for x in (before, now))
        if old != new or engine_table.row(before["engine"]).uses_hub:
            result.constants[name] = 0
            return
        result.saved_names[name] = name
        if before["outer"]["delay"] < now["outer"]["delay"]:
            result.limits[name] = before["outer"]["delay"]

    def _match_outer(self) -> None:
        """Keeps the outer optimizer's state if it fits, however it was split into fragments."""
        result, outer = self._result, self._now["outer"]["name"]
        self._match_pending()
        keys = {
            name: _FRAGMENT.sub("", name) for name in _under("opt_state.fragments", self._wanted)
        }
        saved = {_FRAGMENT.sub("", x): x for x in _under("opt_state.fragments", self._saved)}
        old, new = (_SAME_STATE.get(x, x) for x in (self._before["outer"]["name"], outer))
        is_kept = self._before["local_steps"] is not None and old == new
        ours, theirs = (
            {key for key in each if array_names.ROUNDING_ERROR in self._fields(key)}
            for each in (keys.values(), saved)
        )
        if is_kept:
            wanted = set(_under("outer", keys.values())) - (ours - theirs)
            own, dropped = {name: key for name, key in keys.items() if key in wanted}, theirs - ours
            known = {key: saved[key] for key in _under("outer", saved) if key not in dropped}
            is_kept = self._match(own, known, outer, adds_counters=False) is None
        for name, key in keys.items():
            if _is_under("anchor", key):
                result.saved_names[name] = saved.get(key, "params" + key.removeprefix("anchor"))
                if not is_kept:  # An outer all-reduce would never remove a difference.
                    result.averaged.add(name)
            elif _is_under("snapshot", key) and is_kept and key in saved:
                result.saved_names[name] = saved[key]
        if is_kept and ours - theirs:  # Rounded updates would never remove a difference either.
            shared = (name for name, key in keys.items() if not _is_under("snapshot", key))
            result.averaged |= result.saved_names.keys() & shared
            result.notes.append(
                f"{outer} now rounds updates, so its anchors and momentum are averaged"
            )
        if not is_kept:
            result.notes.append(f"the outer optimizer {outer} starts anew, from the mean model")

    def _match(
        self,
        keys: dict[str, str],
        saved: dict[str, str],
        algorithm: str,
        adds_counters: bool = True,
    ) -> str | None:
        """Plans how to read one optimizer's state, or describes why it does not fit.

        Args:
          keys: For the name of each array of the state, the key under which to look for it.
          saved: The saved arrays' names, by key.
          algorithm: The optimizer's name in the config.
          adds_counters: Whether the optimizer is updated at every step, so that the counter of a
            new schedule can start at the step of the checkpoint.
        """
        fields = {key: self._fields(key) for key in (*keys.values(), *saved)}
        every = {field for path in fields.values() for field in path}
        reset, averaged = self._outdated_fields(algorithm, every)
        ignored = reset | (set() if self._is_same_optimizer else {"hyperparams"})
        adds_counters &= "gradient_step" not in every  # `optax.MultiSteps` skips steps.
        if not all(any(fields[key][-1] == LAST_RATE for key in x) for x in (keys.values(), saved)):
            ignored.add(LAST_RATE)  # A momentum may start or stop following the rate.
        names = {name: key for name, key in keys.items() if ignored.isdisjoint(fields[key])}
        counters = {
            name
            for name, key in names.items()
            if adds_counters and key not in saved and fields[key][-1] == "count"
        }
        ours = {key: self._wanted[name] for name, key in names.items() if name not in counters}
        theirs = {
            key: self._saved[name]
            for key, name in saved.items()
            if key in ours or (ignored.isdisjoint(fields[key]) and fields[key][-1] != "count")
        }
        if mismatch := array_names.difference(theirs, ours):
            return mismatch
        result = self._result
        result.counters |= counters
        for name, key in names.items():
            if name not in counters:
                # Each fragment has its own counters, all with the same key.
                is_own = name != key and name in self._saved
                result.saved_names[name] = name if is_own else saved[key]
                if not averaged.isdisjoint(fields[key]):
                    result.averaged.add(name)
        if changes := [
            *(f"{x} reset" for x in sorted(reset)),
            *(f"{x} averaged" for x in sorted(averaged)),
        ]:
            result.notes.append(
                f"the optimizer's state depends on the graph and its nodes: {', '.join(changes)}"
            )
        return None

    def _outdated_fields(
        self, algorithm: str, fields: Collection[str]
    ) -> tuple[set[str], set[str]]:
        """Returns those of a state's `fields` that have to be reset, and those to average."""
        before, now = self._before, self._now
        is_resized = before["nodes"] != now["nodes"]
        if not is_resized and _graph(before) == _graph(now):
            return set(), set()
        reset: set[str] = set()
        averaged: set[str] = set()
        for name, row in (table.TABLE | outers.TABLE).items():
            declared = {*row.member_state, *row.graph_state, *row.averaged_state}
            # The user's function may build any algorithm, which its state then identifies.
            is_used = algorithm in (name, factories.OWN)
            is_used |= row.push_sum  # Any optimizer can run under `push_sum`.
            if is_used and declared <= set(fields):
                reset |= {*row.graph_state, *(row.member_state if is_resized else ())}
                averaged |= set(row.averaged_state)
        return reset, averaged

    def _fields(self, name: str) -> list[str]:
        """Splits the name of an optimizer's array into fields, without the parameter's name."""
        dots = (dot.start() for dot in re.finditer(r"\.", name))
        return name[: next((i for i in dots if name[i:] in self._suffixes), None)].split(".")


def _usual(names: Iterable[str]) -> dict[str, str]:
    """Maps the names of an optimizer's arrays to those that they have without any buffer."""
    buffers = _REFERENCE, _VELOCITY, _ERROR, _DELAY
    kept = (name for name in names if not any(x.search(name) for x in buffers))
    return {name: _WRAPPER.sub("", name) for name in kept}


def _sums_gradients(config: dict[str, Any]) -> bool:
    """Returns whether the moments of a config's optimizer mean what they do in optax."""
    algorithm = config["algorithm"]
    if algorithm["name"] not in table.BUILTIN:
        return True
    counterpart = table.counterpart(algorithm["name"], algorithm)
    return counterpart is not None and counterpart["optimizer"] != "lars"  # It sums scaled updates.


def _graph(config: dict[str, Any]) -> tuple[Any, ...]:
    seed = config["seed"] if config["topology"]["redraw"] else None
    return config["topology"], config["mesh"]["local"] or 1, seed


def _is_under(parent: str, name: str) -> bool:
    return name == parent or name.startswith(f"{parent}.")


def _under(parent: str, names: Iterable[str]) -> list[str]:
    return [name for name in names if _is_under(parent, name)]


def _filled(value: float, like: Any) -> jax.Array:
    return place(np.full(like.shape, value).__getitem__, like)
