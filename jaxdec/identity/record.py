"""The record of what a run trains, beyond its config, and the differences between two records."""

import dataclasses
import functools
import importlib.metadata
import json
from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

import jaxdec
from jaxdec import topology
from jaxdec.config import task, used_objects
from jaxdec.config.completion import with_overrides
from jaxdec.config.settings import Settings, resolve
from jaxdec.data import digests, partition, sources
from jaxdec.data.normalize import columns
from jaxdec.identity import built_in, descriptions, own_modules, package, traces, weights
from jaxdec.identity.descriptions import Description
from jaxdec.run.evaluation.evaluate import logged_prefix
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.topology import Topology, blocks

Part = Literal["training", "frozen", "test data", "evaluation", "metrics", "weights", "precision"]
Code = dict[Part, dict[str, Description]]
SCORING = ("test data", "evaluation", "metrics")  # The parts on which training does not depend.
RULES = 3  # See `Identity.rules`.

_OPTIONS = ("enable_x64", "default_prng_impl", "threefry_partitionable", "random_seed_offset")
_PRECISION = "jax_default_matmul_precision"
_OWN = "the nodes' own "
_version = functools.cache(importlib.metadata.version)


@dataclasses.dataclass(frozen=True)
class Identity:
    """What a run trains, as JSON values. Nothing in it is a value of the data.

    Attributes:
      code: The description of each of the user's functions on a placeholder for the graph, or None
        if it is not known.
      own: The same on the run's own graph, which has `own_nodes` nodes.
      options: JAX's options for random numbers and for precision.
      reader: A digest of the code behind training data that `data` has only samples of, or None if
        it is not known.
      environment: The versions and the device, with which the same code may have another jaxpr.
      source: Digests of the config file and its modules, if these hold all the code.
      nodes: The number of nodes.
      graphs: Digests of the graphs that the user's function has returned.
      data: The summary of each dataset, by a name such as "train", "train(3)" or "test".
      own_tests: The summary of each test set of which every node has its own part, if known.
      parameters: The shapes of the trained parameters.
      initial: A digest of the initial weights, or one for each node that has its own.
      frozen: A digest of the frozen weights.
      rules: The version of the rules by which the run computes its metrics.
      package: The source of jaxdec that has last trained or scored the run, if it is known.
      built_in: The descriptions of what that source does in the run.
      scored: The description of the loss on as many rows of each test set as it scores at once.
    """

    code: Code | None = None
    environment: list[Any] | None = None
    source: dict[str, str | None] = dataclasses.field(default_factory=dict)
    nodes: int | None = None
    graphs: list[digests.Digest] | None = None
    data: dict[str, digests.Description] = dataclasses.field(default_factory=dict)
    own_tests: dict[str, digests.Description] | None = None
    parameters: list[list[int]] | None = None
    initial: dict[str, digests.Digest] = dataclasses.field(default_factory=dict)
    frozen: digests.Digest | None = None
    own: Code | None = None
    own_nodes: int | None = None
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    reader: str | None = None
    rules: int = 0
    package: dict[str, Any] | None = None
    built_in: Code | None = None
    scored: dict[str, Description] = dataclasses.field(default_factory=dict)

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> "Identity":
        """Returns the record among `fields`."""
        return cls(**{x.name: fields[x.name] for x in dataclasses.fields(cls) if x.name in fields})

    @property
    def batch_shapes(self) -> traces.Shapes | None:
        """The shapes of the batch for which the loss was traced."""
        return (self.code or {}).get("training", {}).get(traces.LOSS, {}).get("inputs")

    def with_weights_of(self, other: "Identity") -> "Identity":
        """Returns a copy that has the initial and frozen weights of `other`."""
        code: Code = {part: x for part, x in (self.code or {}).items() if part != "weights"}
        code |= {part: x for part, x in (other.code or {}).items() if part == "weights"}
        return dataclasses.replace(self, code=code, initial=other.initial, frozen=other.frozen)


class Difference(NamedTuple):
    """One way in which two records differ, or with `is_known=False` may differ.

    With `is_seen`, the descriptions differ, but the environment may be the cause. `curves` has the
    logged metrics that have another meaning now, or a prefix such as "eval/" for all of its kind.
    """

    part: Part
    text: str
    is_known: bool = True
    is_seen: bool = False
    curves: tuple[str, ...] = ()


def is_needed(run: Run) -> bool:
    """Returns whether a run has parts that its config does not describe."""
    settings = run.settings
    return bool(not settings.model_name or traces.optimizers(run.program) or graphs_of(settings))


def environment(program: Program) -> list[Any]:
    """Returns `Identity.environment`."""
    versions = [jaxdec.__version__, *map(_version, ("jax", "flax", "optax"))]
    model = program.settings.config.model  # A task may read these fields, and a resume change them.
    return [*versions, program.placement.device.device_kind, model.remat, model.flash_attention]


def jax_options() -> dict[str, Any]:
    """Returns the options of JAX that decide a run's random numbers and dtypes."""
    return {f"jax_{name}": getattr(jax.config, f"jax_{name}") for name in _OPTIONS}


def describe_code(
    run: Run, like: Code | None, on: Topology | None, *, own_tests: bool = True
) -> Code:
    """Describes a run's code as `traces` does, at the batch shapes of `like` where possible.

    With `own_tests=False`, it does not depend on the test sets of this process's nodes.
    """
    code: Code = {"training": traces.describe_optimizers(run.program, on)}
    if run.settings.model_name is not None:
        return code
    shapes = Identity(like).batch_shapes or _shapes(run, run.settings.accumulate if on else 1)
    trained, metrics = traces.describe_training(run.program, shapes, run.shared, on)
    return {
        "training": {traces.LOSS: trained} | code["training"],
        "metrics": {"training metrics": metrics | {"prefix": "train/"}},
        "evaluation": _evaluations(run, (like or {}).get("evaluation", {}), on, own_tests),
    }


def _shapes(run: Run, parts: int) -> traces.Shapes:
    """Returns the shapes of one of the `parts` of a node's batch."""
    batch = columns(run.program.batches[0])
    return {name: [x.shape[0] // parts, *x.shape[1:]] for name, x in batch.items() if x.ndim}


def run_identity(run: Run, like: Identity, *, is_finished: bool = False) -> Identity:
    """Returns a run's whole record on the first process. All processes must call this.

    A finished run keeps the nodes of `like`, even if an elastic job has another size.
    """
    settings, model, found = run.settings, run.program.model, Identity()
    if run.processes.is_first:
        graph = traces.own_graph(_with_nodes(settings, like.own_nodes if is_finished else None))
        found = Identity(
            describe_code(run, like.code, None),
            environment(run.program),
            own=describe_code(run, like.own, graph),
            own_nodes=graph.n,
            options=jax_options() | {_PRECISION: getattr(jax.config, _PRECISION)},
        )
    if settings.model_name is None:
        own = {k: _summary(run, x) for k, x in run.data.named_sources().items()}
        everyone = map(json.loads, run.processes.gather(json.dumps(own)))
        found = dataclasses.replace(
            found,
            data={name: x for each in everyone for name, x in each.items()},
            own_tests=_own_tests(run),
            scored=_scored(run),
            parameters=[list(x.shape) for x in jax.tree.leaves(model.params)],
        )
    if settings.model_name is None and settings.restore is None:  # That brings its own weights.
        initial, frozen = weights.weight_digests(run.program)
        found = dataclasses.replace(found, initial=initial, frozen=frozen)
        if model.initialize and found.code is not None:
            found.code["weights"] = {
                "initial weights": traces.describe_initializer(model.initialize)
            }
    if run.config.task.source is not None and run.config.task.file != task.OBJECTS:
        source = own_modules.Code().digests(run.config)
        found = dataclasses.replace(found, source=source, reader=_reader(run))
    if run.processes.is_first:
        found = _with_package(found, run, like, is_finished)
    return dataclasses.replace(found, nodes=settings.nodes, graphs=graphs_of(settings), rules=RULES)


def _with_package(found: Identity, run: Run, like: Identity, is_finished: bool) -> Identity:
    now = package.describe()
    if is_finished and not package.is_edited(like.package, now):  # Nothing would be compared.
        return dataclasses.replace(found, package=like.package, built_in=like.built_in)
    former = (like.built_in or {}).get("training", {}).get(built_in.LOSS, {}).get("inputs")
    shapes = former or _shapes(run, run.settings.accumulate)
    described = built_in.describe(run, shapes, found.data.get("train"))
    return dataclasses.replace(found, package=now, built_in=described)


def _reader(run: Run) -> str | None:
    train = (x for name, x in run.data.named_sources().items() if name.startswith("train"))
    is_built_in = not isinstance(run.data.dataset, sources.UserData)
    is_whole = is_built_in or all(type(x) is sources.ArraySource for x in train)
    return "none" if is_whole else used_objects.of_source(run.task.train)


def _with_nodes(settings: Settings, nodes: int | None) -> Settings:
    if nodes in (None, settings.nodes) or not settings.elastic or settings.graphs is not None:
        return settings
    resized = with_overrides(settings.config, nodes=nodes, mesh={"node": None, "local": None})
    return resolve(resized, loss_weights=(1.0,) * nodes * bool(settings.loss_weights))


def graphs_of(settings: Settings) -> list[digests.Digest] | None:
    """Returns digests of a run's graphs, if a function of the user's has made them."""
    if settings.graphs is not None:
        return [settings.graphs.digest()]
    names = {settings.config.topology.name, settings.config.topology.outer}
    if not names & (topology.NAMES.keys() - topology.BUILTIN):
        return None
    graph = settings.topology
    edges = np.hstack([blocks.edges(graph, phase) for phase in graph.distinct_phases])
    links = np.append(edges[:2].astype(int), list(map(graph.phase, range(graph.period))))
    return [digests.digest(links), digests.digest(edges[2])]


def differences(old: Identity, new: Identity, *, may_swap: bool = False) -> list[Difference]:
    """Lists how two records differ. One that is empty says that they are the same experiment.

    `may_swap` lets a node have the former data of another, as happens if hosts with their own data
    return in another order.
    """
    found = list(_data_differences(old, new, may_swap))
    if None not in (old.parameters, new.parameters) and old.parameters != new.parameters:
        found.append(Difference("training", "model (the shapes of its trained parameters)"))
    graphs = zip(old.graphs or (), new.graphs or (), strict=False)
    if old.nodes == new.nodes and not all(digests.same_digest(*pair) for pair in graphs):
        found.append(Difference("training", "topology (the graphs that it returns)"))
    for name in (x for x in old.options if old.options[x] != new.options.get(x, old.options[x])):
        text = f"JAX's option {name} ({old.options[name]}, now {new.options[name]})"
        found.append(Difference("precision" if name == _PRECISION else "training", text))
    of_code = [*_code_differences(old, new), *_scored_differences(old, new, found)]
    found += (x for x in of_code if x.is_known or not has_same_source(old, new))
    return [*found, *_built_in_differences(old, new), *_weight_differences(old, new)]


def has_same_source(old: Identity, new: Identity) -> bool:
    """Returns whether both runs are known to have the same config file and modules."""
    is_known = old.source.get(own_modules.USED) is not None and own_modules.USED in new.source
    return is_known and all(old.source.get(name, x) == x for name, x in new.source.items())


def _code_differences(old: Identity, new: Identity) -> Iterator[Difference]:
    if old.code is None or new.code is None:
        yield Difference("training", "code (the run has no description of it)", False)
        return
    theirs, ours = old.code, new.code
    if old.own and new.own and old.own_nodes == new.own_nodes:
        theirs, ours = theirs | old.own, ours | new.own
    for part in dict.fromkeys([*ours, *theirs]):
        before, now = theirs.get(part, {}), ours.get(part, {})
        for name in dict.fromkeys([*now, *before]):
            if found := _difference(old, new, part, name, before.get(name), now.get(name)):
                yield found._replace(curves=_curves(part, before.get(name), now.get(name)))


def _scored_differences(
    old: Identity, new: Identity, of_data: list[Difference]
) -> Iterator[Difference]:
    """Yields the edits that may show only on many rows, such as another cutoff of a ranking."""
    replaced = {name for each in of_data if each.is_known for name in each.curves}
    for name, now in new.scored.items():
        before = old.scored.get(name, {})
        if "each" not in before or "each" not in now or ("own" in now and old.nodes != new.nodes):
            continue
        if any(before[key] != now[key] for key in ("inputs", "batches")):
            if not replaced.issuperset(curves := _curves("evaluation", before, None)):
                yield Difference("evaluation", f"{name} (which rows it joins)", curves=curves)
        elif change := descriptions.change(before, now):
            found = _unless_moved(old, new, "evaluation", name, change)
            yield found._replace(curves=_curves("evaluation", before, now))


def _built_in_differences(old: Identity, new: Identity) -> Iterator[Difference]:
    """Yields what an edit of jaxdec has changed, among the things with the same inputs."""
    if not (old.built_in and new.built_in and package.is_edited(old.package, new.package)):
        return
    for part, described in new.built_in.items():
        for name, now in described.items():
            before = old.built_in.get(part, {}).get(name, {})
            is_comparable = before.get("inputs") == now.get("inputs")
            if change := is_comparable and descriptions.change(before, now):
                found = _unless_moved(old, new, part, name, f"{change}, after an edit of jaxdec")
                yield found._replace(curves=_curves(part, before, now))


def _difference(
    old: Identity,
    new: Identity,
    part: Part,
    name: str,
    before: Description | None,
    now: Description | None,
) -> Difference | None:
    if before is None or now is None:
        # Only a sharded run has an initializer, in place of its weights.
        reason = "the sharding differs" if part == "weights" else "added or removed"
        return Difference(part, f"{name} ({reason})", part != "weights")
    if before.get("inputs") != now.get("inputs"):
        return Difference(part, f"{name} (it needs other shapes now)", False)
    if change := descriptions.change(before, now):
        is_rounding = change == descriptions.PRECISION and part == "training"
        return _unless_moved(old, new, "precision" if is_rounding else part, name, change)
    unknown = now.get("unknown") or before.get("unknown")
    return Difference(part, f"{name} ({unknown})", False) if unknown else None


def _curves(part: Part, before: Description | None, now: Description | None) -> tuple[str, ...]:
    """Returns `Difference.curves`, for a description that has changed or become None."""
    if part not in SCORING or before is None or "inputs" not in before | (now or {}):
        return ()
    if "each" not in before:
        return ("train/" if part == "metrics" else "eval/",)
    each = (now or {}).get("each", {})
    same = {k for k, x in each.items() if "unknown" not in x and k in before["each"]}
    same = {k for k in same if not descriptions.change(before["each"][k], each[k])}
    return tuple(before["prefix"] + name for name in before["each"] if name not in same)


def _weight_differences(old: Identity, new: Identity) -> Iterator[Difference]:
    if old.frozen and new.frozen and not digests.same_digest(old.frozen, new.frozen):
        yield _unless_moved(old, new, "frozen", "model", "its frozen weights")
    is_comparable = ("weights" in (old.code or {})) == ("weights" in (new.code or {}))
    names = old.initial.keys() & new.initial.keys() if is_comparable else ()
    if not all(digests.same_digest(old.initial[name], new.initial[name]) for name in names):
        yield _unless_moved(old, new, "weights", "initial weights", "their values")


def _unless_moved(old: Identity, new: Identity, part: Part, name: str, change: str) -> Difference:
    """Returns a difference that is known only if the environment cannot have caused it."""
    if old.environment == new.environment:
        return Difference(part, f"{name} ({change})")
    text = f"{name} ({change}, along with a package's version or the device)"
    return Difference(part, text, is_known=False, is_seen=True)


def _data_differences(old: Identity, new: Identity, may_swap: bool) -> Iterator[Difference]:
    if not (old.data and new.data):
        return
    if ("train" in old.data) != ("train" in new.data):
        yield Difference(
            "training", f"train ({'now' if 'train' in old.data else 'no longer'} each_node)"
        )
    before, now = dict(old.data), dict(new.data)
    is_resized = old.nodes != new.nodes
    if old.own_tests is not None and new.own_tests is not None and not is_resized:
        before |= {_OWN + name: x for name, x in old.own_tests.items()}
        now |= {_OWN + name: x for name, x in new.own_tests.items()}
    of_nodes = [x for name, x in before.items() if name.startswith("train(")]
    for name in dict.fromkeys([*now, *before]):
        part: Part = "training" if name.startswith("train") else "test data"
        scored = (old.code or {}).get("evaluation", {}).get(_evaluation_of(name))
        curves = _curves(part, scored, None) if old.code else ("eval/",)
        if name not in before or name not in now:
            changed = Difference(part, f"{name} (added or removed)", curves=curves)
            yield from [changed] * (part != "training")
            continue
        is_own, former = name.startswith("train("), before[name]
        if is_resized and is_own:  # The data has been divided anew.
            former = now[name] | {"shapes": former["shapes"]}
        elif is_resized and "batches" in now[name]:  # The batch size may have been rounded.
            former = former | {"length": None}
        compare = functools.partial(_dataset_differences, part, name, now[name])
        found = compare(former)
        if found and may_swap and is_own:  # The mildest of the comparisons counts.
            found = min(map(compare, of_nodes), key=lambda x: [y.is_known for y in x])
        yield from (x._replace(curves=curves) for x in found)


def _dataset_differences(
    part: Part, name: str, now: digests.Description, before: digests.Description
) -> list[Difference]:
    if changes := digests.changes(name, before, now):
        return [Difference(part, each) for each in changes]
    if before.get("batches") != now.get("batches"):
        return [Difference(part, f"{name} (the loader gives other batches)", False)]
    return []


def _evaluations(
    run: Run, former: Mapping[str, Description], on: Topology | None, own_tests: bool
) -> dict[str, Description]:
    """Describes the loss on the columns of each test set, or without any on those of training."""
    program, dataset = run.program, run.data.dataset
    tests: dict[str, Any] = dict(dataset.test_sets)
    for name in dataset.own_test_sets if own_tests else ():
        assert isinstance(dataset, sources.UserData)
        tests[name] = next(
            filter(None, (dataset.test_of(name, i) for i in program.own_nodes)), None
        )
    found = {}
    for name, test in tests.items():
        label = _evaluation_of(sources.label_of_test(name))
        shapes = former.get(label, {}).get("inputs")
        described = traces.describe_evaluation(program, test, shapes, run.shared, on)
        found[label] = described | {"prefix": logged_prefix(name)}
    if not tests:
        shapes = former.get("evaluation", {}).get("inputs")
        described = traces.describe_evaluation(program, None, shapes, run.shared, on)
        found = {"evaluation": described | {"prefix": "eval/"}} if "operations" in described else {}
    if run.task.scores is not None:
        found["scores"] = {}  # Its code is compared along with that of the callbacks.
    return found


def _scored(run: Run) -> dict[str, Description]:
    """Returns `Identity.scored` on the first process. All processes call this."""
    if run.program.objective.has_only_means:
        return {}
    batches, found = run.evaluator.largest_batches(), {}
    for name, (batch, numbers) in batches.items() if run.processes.is_first else ():
        described = traces.describe_evaluation(run.program, [batch], None, run.shared, None)
        notes: Description = {"prefix": logged_prefix(name), "batches": numbers}
        notes |= {"own": True} if name in run.data.dataset.own_test_sets else {}
        found[_evaluation_of(sources.label_of_test(name))] = described | notes
    return found


def _evaluation_of(test: str) -> str:
    return f"evaluation of {test.removeprefix(_OWN)}"


def _summary(run: Run, source: Any) -> digests.Description:
    found = digests.describe(source, run.shared, is_cut=run.settings.eval_examples is not None)
    is_split = run.config.data.partition not in partition.IID
    if is_split and (train := run.data.dataset.train) is not None and source is train:
        found["digests"]["'s split"] = digests.digest(train.groups)  # Batches lack text labels.
    return found


def _own_tests(run: Run) -> dict[str, digests.Description]:
    """Summarizes each test set of which every node has its own part. All processes call it."""
    dataset, nodes, found = run.data.dataset, run.data.own_nodes, {}
    in_order = run.settings.traits.is_one_program  # Hosts with their own data may swap places.
    for name in dataset.own_test_sets:
        assert isinstance(dataset, sources.UserData)
        own = [(node, _summary(run, dataset.test_of(name, node))) for node in nodes]
        everyone = map(json.loads, run.processes.gather(json.dumps(own)))
        parts = dict(part for each in everyone for part in each)
        found[sources.label_of_test(name)] = digests.pool_summaries(
            [parts[i] for i in sorted(parts)], in_order=in_order
        )
    return found
