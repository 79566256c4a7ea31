"""Builds a run from a config: its model, data, optimizer and training step."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

from jaxdec import data, limits, nodes
from jaxdec._typing import PyTree
from jaxdec.config import communication, factories, reads, sharing, validate
from jaxdec.config.settings import BuiltinData, Settings, resolve, resolve_data, with_loss_weights
from jaxdec.config.task import VALIDATION, Task, load
from jaxdec.console import screen
from jaxdec.data import sources
from jaxdec.data.normalize import Normalizer
from jaxdec.data.shards import Shards
from jaxdec.distributed.placement import REPLICATED, Placement
from jaxdec.errors import ConfigError, setting, warn
from jaxdec.gossip import Gossip
from jaxdec.models import blocks, builders, sharding
from jaxdec.models.gpt import Gpt
from jaxdec.models.node_mesh import has_stacked
from jaxdec.models.pure import Pure, with_master_weights
from jaxdec.models.sharding import Annotation
from jaxdec.run import balance, device_memory, model_needs, node_starts, precision
from jaxdec.run.initialization import frozen_initializer, initializes_infinite
from jaxdec.run.memo import IdentityKey, Memo
from jaxdec.run.optimizer import calling, hierarchy, muon_run
from jaxdec.run.optimizer.algorithm import Algorithm, Factory
from jaxdec.run.optimizer.optimizer_layout import layouts
from jaxdec.run.processes import JAX_PROCESSES, Processes
from jaxdec.run.program import Program, nodes_of, weight_bytes
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData
from jaxdec.run.tasks import batched_items
from jaxdec.run.tasks.builtin import make_task
from jaxdec.run.tasks.objective import WEIGHT, Objective
from jaxdec.run.tasks.tracing import make_objective
from jaxdec.run.tasks.used_columns import columns_read
from jaxdec.topology import isolated
from jaxdec.xla import compiler
from jaxdec.xla.cpu import cpu_effort
from jaxdec.xla.gpu import cudnn


class Template(NamedTuple):
    """A run whose optimizer equals that of another run, except perhaps for its learning rate."""

    run: Run
    has_same_rate: bool


def build(
    config: ConfigDict,
    task: Task | None = None,
    optimizer: Callable[[Gossip], optax.GradientTransformationExtraArgs] | None = None,
    *,
    abstract: bool = False,
    devices: Sequence[jax.Device] | None = None,
    lazy: bool = False,
    outer: Factory | None = None,
    graphs: Callable[[int], Any] | None = None,
    labels: Sequence[Hashable] | None = None,
    processes: Processes = JAX_PROCESSES,
    user_data: sources.UserData | None = None,
    host_of: Mapping[jax.Device, int] | None = None,
    template: Template | None = None,
    memo: Memo | None = None,
    loss_weights: tuple[float, ...] = (),
) -> Run:
    """Validates a config and builds its run.

    Args:
      config: The config.
      task: The model, loss and data. If None, they come from the config.
      optimizer: The factory of a custom optimizer, as returned by `own_algorithm`.
      abstract: Whether to use only the shapes of a built-in dataset and model. Such a run can be
        lowered but not trained.
      devices: The devices for the mesh. Defaults to `jax.devices()`. If the run is only compiled,
        they may describe hardware that this machine does not have.
      lazy: Whether to skip initializing the weights, because a checkpoint will replace them.
      outer: The factory of a custom outer optimizer. As in DiLoCo, that optimizer updates the model
        when nodes synchronize after several local steps.
      graphs: The topology, if it is a function of the step.
      labels: The labels of `graphs`, or of the graph in `config.topology.graph`.
      processes: The processes of the run. If each has one node, it builds only that node.
      user_data: The task's data, if an earlier run has opened it and may have read from it.
      host_of: The host of each of `devices`. Defaults to the hosts of the running job.
      template: A run with the same optimizer. If only the seeds and learning rates of the configs
        differ, and the models look alike to the optimizer, that is not inspected again.
      memo: What the runs of a study share.
      loss_weights: The nodes' mean weights, if the mixing is weighted by them.

    Raises:
      ConfigError: The config or task is invalid.
    """
    settings, builtin = validate.validate(
        config, abstract=abstract, devices=devices, graphs=graphs, loss_weights=loss_weights
    )
    settings = _with_labels_and_processes(settings, labels, processes)
    config, trains = settings.config, not (abstract or lazy)
    given: Any = dict(optimizer=optimizer, outer=outer, graphs=graphs, labels=labels)
    rebuild = functools.partial(build, task=task, processes=processes, **given)
    if memo is None or "shared_executables" in settings.disable_passes:
        memo = Memo()

    checks_memory = trains and device_memory.limit() is not None
    if checks_memory and task is None and builtin and config.model.pretrained is not None:
        _check_outline(config, builtin, functools.partial(rebuild, abstract=True, devices=devices))
        checks_memory = False
    # A peer's anchor is on the host, where the initial weights would be one more model.
    is_new = task is None and builtin is not None and config.model.pretrained is None
    defers = _is_sharded(settings) or (is_new and settings.traits.uses_hub)
    # On an accelerator, the weights are initialized while the step compiles.
    is_simulated = settings.traits.is_one_program and settings.lift == "simulate"
    defers |= is_new and is_simulated and checks_memory and not config.model.lora_rank

    own_fields = reads.OfTask()
    is_plain = "cpu_rewrites" in settings.disable_passes
    with contextlib.nullcontext() if is_plain else cpu_effort.for_initializers():
        if task is None and builtin is None:
            task = memo.task(_for_devices(config, devices), own_fields.watch)
        task, dataset, parts = _task_and_data(
            _for_devices(config, devices),
            task,
            builtin,
            abstract=abstract,
            lazy=lazy or defers,
            own=user_data,
            labels=settings.topology.labels,
            trains=trains,
        )
        if trains and isinstance(task.train, Shards):
            _check_node_order(task.train, settings)
        given_model = task.model
        placement = _place(settings, devices)
        first_node = nodes_of(placement, processes)[:1]
        task, objective = _objective(
            settings, task, dataset, parts, first_node, memo, lazy=defers or not trains
        )
    if user_data is None:  # Otherwise, what opens the data has not run again.
        own_fields.check()

    shapes = builtin.batch_shapes if builtin else 1
    if builtin is None and isinstance(dataset, data.Dataset):
        shapes = settings.batches(dataset, parts).distinct_shapes
    model = _place_model(settings, task, objective, placement, shapes)
    if isinstance(dataset, sources.UserData):
        model = _inspect_own_model(model, dataset, trains=trains)
    model = _match_settings(model)
    model = _with_shared_trace(model, memo)
    if template is not None and not _is_template(template.run, model):
        template = None
    algorithm, gossip = _make_optimizer(model, optimizer, outer, shapes, template)

    run_data = RunData(algorithm.settings, dataset, parts, model.placement, processes)
    program = _make_program(model, task, algorithm, gossip, run_data, processes, template)
    shared = _shared_evaluations(model.objective, memo)
    run = Run(config, task, program, run_data, rebuild, shared=shared)
    run = _with_hierarchy(run, model.specs, devices, host_of)
    if muon_run.name_of(settings.algorithm):
        run = run.with_program(algorithm=muon_run.for_model(run.program.algorithm, model.objective))
    run = balance.with_given_shares(run)
    if trains and isinstance(given_model, sources.EachNode):
        run = _with_starts(run, given_model.load)

    if trains and model.placement.platform == "cpu":
        _check_host_memory(run.program)
    _check(run, checks_memory=checks_memory)
    if defers and not abstract:
        return _with_placed_frozen(run, model.frozen_specs)
    return _with_frozen_on_device(run) if trains else run


class _PlacedModel(NamedTuple):
    """A model on its devices, with the PartitionSpecs of its trained and frozen parameters."""

    settings: Settings
    objective: Objective
    placement: Placement
    specs: PyTree
    frozen_specs: PyTree


def _with_labels_and_processes(
    settings: Settings, labels: Sequence[Hashable] | None, processes: Processes
) -> Settings:
    graph = settings.topology
    graph = graph if labels is None else dataclasses.replace(graph, labels=tuple(labels))
    return dataclasses.replace(settings, topology=graph, is_one_node=processes.node is not None)


def _check_node_order(train: Shards, settings: Settings) -> None:
    if not train.has_values(names := settings.topology.labels or ()):
        train.check_order(names)
    train.check_order(settings.topology.row_labels)


def _place_model(
    settings: Settings, task: Task, objective: Objective, placement: Placement, batch_shapes: int
) -> _PlacedModel:
    if _shares_devices(settings, objective, batch_shapes):
        settings = sharing.divide_among_devices(settings, jax.device_count())
        placement = _place(settings, None)
    pure = objective.pure
    specs = parameter_specs(settings, task.model, pure.params, pure.annotations)
    frozen_specs = parameter_specs(settings, task.model, pure.frozen, pure.annotations)
    return _PlacedModel(settings, objective, placement, specs, frozen_specs)


def _inspect_own_model(model: _PlacedModel, own: sources.UserData, *, trains: bool) -> _PlacedModel:
    """Finds which columns the loss reads, and whether any initial weight is infinite."""
    read = functools.partial(columns_read, model.objective, model.settings.node_batch_size)
    own.normalizer.set_columns_read(read)
    if not (trains and model.objective.pure.initialize):
        return model
    has_infinite = initializes_infinite(model.objective.pure, model.placement, model.specs)
    return model._replace(objective=dataclasses.replace(model.objective, has_infinite=has_infinite))


def _match_settings(model: _PlacedModel) -> _PlacedModel:
    settings, objective = model_needs.match_settings_and_model(model.settings, model.objective)
    return model._replace(settings=settings, objective=objective)


def _with_shared_trace(model: _PlacedModel, memo: Memo) -> _PlacedModel:
    """Lets all runs of a model and loss use one trace, unless a mesh may change what is traced."""
    settings, objective = model.settings, model.objective
    has_mesh = model.placement.mesh is not None or settings.mesh.devices_per_node > 1
    if has_mesh or "shared_executables" in settings.disable_passes:
        return model
    traces = _shared_evaluations(objective, memo).setdefault("traces", {})
    return model._replace(objective=dataclasses.replace(objective, traces=traces))


def _make_optimizer(
    model: _PlacedModel,
    optimizer: Factory | None,
    outer: Factory | None,
    batch_shapes: int,
    template: Template | None,
) -> tuple[Algorithm, Gossip]:
    """Returns the algorithm, which has the run's final settings, and its gossip operator."""
    settings, objective = model.settings, model.objective
    if template is not None:
        gossip, algorithm = template.run.program.gossip, template.run.program.algorithm
        algorithm = algorithm.for_run(settings, optimizer)
        if not template.has_same_rate:  # A user's momentum may depend on the rate.
            algorithm.check_stability(gossip)
    else:
        gossip = _gossip(settings, objective, model.placement, model.specs)
        algorithm = make_algorithm(settings, optimizer, objective, gossip, outer, batch_shapes)
    if optimizer is None or not _searches_from_mixed_weights(algorithm):
        return algorithm, gossip
    options = {**settings.algorithm.options, "order": "atc"}
    named = dataclasses.replace(settings.algorithm, options=options)
    model = model._replace(settings=dataclasses.replace(settings, algorithm=named))
    return _make_optimizer(model, optimizer, outer, batch_shapes, None)


def _make_program(
    model: _PlacedModel,
    task: Task,
    algorithm: Algorithm,
    gossip: Gossip,
    run_data: RunData,
    processes: Processes,
    template: Template | None,
) -> Program:
    return Program(
        algorithm.settings,
        model.objective,
        algorithm,
        gossip,
        model.placement,
        processes,
        batches=run_data.batch_shapes,
        count_examples=run_data.count_examples,
        model_name=_model_name(model.settings, task),
        origin=task.model.origin if type(task.model) is Gpt else None,
        frozen_specs=model.frozen_specs if _is_sharded(model.settings) else REPLICATED,
        template=template.run.program if template and template.has_same_rate else None,
    )


def _shared_evaluations(objective: Objective, memo: Memo) -> dict[Any, Any]:
    """Returns the cache of evaluations that all runs with this model and loss share."""
    others = "pure", "metrics", "pooling", "traces"
    code = tuple(x for name, x in vars(objective).items() if name not in others)
    return memo.setdefault(code, {}, (objective.pure.params, objective.pure.frozen))


def _with_frozen_on_device(run: Run) -> Run:
    """Lets the step, the evaluation and the result share one copy of the frozen parameters."""
    if run.program.placement.platform == "cpu" or not device_memory.weights_fit(run.program):
        return run
    return run.with_frozen(Placement(1).replicate(run.program.model.frozen))


def _searches_from_mixed_weights(algorithm: Algorithm) -> bool:
    """Returns whether the default order would start a line search where no gradient was taken."""
    named = algorithm.settings.algorithm
    is_default = named.name == factories.DECENTRALIZED and named.order is None
    return is_default and algorithm.sync is None and "value_fn" in algorithm.extra_args


def _model_name(settings: Settings, task: Task) -> str:
    """Returns the name of a built-in model, or the class name of a custom one."""
    return settings.model_name or type(task.model).__name__


def make_algorithm(
    settings: Settings,
    own: Factory | None,
    objective: Objective,
    gossip: Gossip,
    own_outer: Factory | None = None,
    batch_shapes: int = 1,
) -> Algorithm:
    """Returns a run's `Algorithm`.

    `own` and `own_outer` create the user's optimizer and outer optimizer, and are None for named
    ones. Each of the `batch_shapes` needs its own compiled steps.
    """
    if settings.sync is not None:
        with factories.as_config_error():
            settings.sync.assign(objective.pure.params)
    if objective.spans_nodes and settings.nodes > 1:
        warn(
            "the model or loss uses axis_name='node', and the bytes sent leave out what it sends "
            "over that axis; to compare methods by their bytes, use axis_name=None"
        )
    may_average_gradients = not settings.algorithm.gossips or settings.algorithm.is_method
    is_weighted = WEIGHT in objective.metrics or settings.config.node_microbatches is not None
    extra_args = (WEIGHT,) if may_average_gradients and is_weighted else ()
    exchange = model_needs.exchange(settings, objective)
    algorithm = Algorithm(
        settings, None, None, extra_args, settings.sync, own_outer, exchange=exchange
    ).with_optimizer(own)
    if own is None and own_outer is None and not algorithm.has_method:
        return algorithm.adapted(objective, gossip)
    return calling.find(algorithm, objective, gossip, batch_shapes)


def _check_outline(config: ConfigDict, builtin: BuiltinData, outline: Callable[..., Run]) -> None:
    """Checks the memory for a published model before its weights, which may not fit, are read."""
    sized = config.copy_and_resolve_references()
    sized.data.context = builtin.dataset.input_shape[0]
    outlined = outline(sized)
    if jax.process_count() == 1 or not device_memory.weights_fit(outlined.program):
        device_memory.check(outlined.program, outline)


def _shares_devices(settings: Settings, objective: Objective, batch_shapes: int) -> bool:
    size = weight_bytes(objective.pure, settings.nodes)
    # Each device would repeat the convolutions that follow a collective in the model.
    return sharing.pays(settings, size, batch_shapes) and not objective.spans_nodes


def _gossip(
    settings: Settings, objective: Objective, placement: Placement, specs: PyTree
) -> Gossip:
    return communication.make_gossip(
        settings,
        platform=placement.platform,
        specs=specs,
        size=objective.pure.bytes,
        scans_layers=has_stacked(objective.pure.params) or objective.repeats_overflows,
    )


def _with_hierarchy(
    run: Run,
    specs: PyTree,
    devices: Sequence[jax.Device] | None,
    host_of: Mapping[jax.Device, int] | None,
) -> Run:
    """Returns the run with hierarchical gossip, if its graph, algorithm and hosts allow that."""
    settings = hierarchy.choose_settings(
        run.program.algorithm, run.program.objective, devices, host_of
    )
    if settings is run.settings:
        return run
    algorithm = dataclasses.replace(run.program.algorithm, settings=settings)
    return run.with_program(
        settings=settings,
        gossip=_gossip(settings, run.program.objective, run.program.placement, specs),
        algorithm=algorithm,
        placement=_place(settings, devices),
    )


def with_masses(run: Run) -> Run:
    """Returns a copy of a run whose step takes the nodes' masses, and has the same state."""
    return _with_settings(run, with_loss_weights(run.settings, (1.0,) * run.settings.nodes))


def with_graph_passed(run: Run) -> Run:
    """Returns a copy of a run whose step takes its graph as data, and has the same state."""
    return _with_settings(run, dataclasses.replace(run.settings, is_graph_passed=True))


def _with_settings(run: Run, settings: Settings) -> Run:
    program = run.program
    gossip = _gossip(settings, program.objective, program.placement, program.gossip.specs)
    algorithm = dataclasses.replace(program.algorithm, settings=settings, found=None)
    if algorithm.has_method:  # What its steps send may depend on the graph.
        own = algorithm.own, program.objective, gossip, algorithm.own_outer, program.batch_shapes
        algorithm = make_algorithm(settings, *own)
    return run.with_program(settings=settings, gossip=gossip, algorithm=algorithm, template=None)


def _check_host_memory(program: Program) -> None:
    """Refuses nodes on a CPU whose weights and gradients alone exceed its memory."""
    count = program.placement.n
    size = 2 * count * program.model.bytes // jax.process_count()
    what = f"the weights and gradients of {count:,} nodes"
    limits.check_host_memory(what, size, "use fewer nodes, a smaller model or more hosts")


def _check(run: Run, *, checks_memory: bool) -> None:
    """Checks what needs the whole run, before a workdir is created."""
    settings, program = run.settings, run.program
    if settings.graph_is_data or settings.has_masses:
        run.traffic.mean_bytes_sent()  # This reads and checks all graphs.
    precision.warn_of_dtype(program.objective, program.placement.device)
    # The engine of one program checks the memory, once all processes have built the same run.
    is_pretrained = program.origin is not None
    is_later = settings.traits.is_one_program and (not is_pretrained or jax.process_count() > 1)
    if checks_memory and not is_later and (is_pretrained or not device_memory.is_tiny(program)):
        device_memory.check(program)


def _with_placed_frozen(run: Run, specs: PyTree) -> Run:
    """Returns the run with one sharded copy of its frozen parameters, for step and evaluation."""
    model = run.program.model
    if not jax.tree.leaves(model.frozen):
        return run
    if model.initialize is None:
        return run.with_frozen(run.program.placement.replicate(model.frozen, specs))
    return run.with_frozen(frozen_initializer(model, run.program.placement, specs)())


def _is_template(run: Run, model: _PlacedModel) -> bool:
    """Returns whether the optimizer of a run would find only other values, such as a seed."""

    def outline(settings: Settings, objective: Objective) -> tuple[Any, ...]:
        pure, others = objective.pure, ("pure", "loss", "pooling", "traces")
        arrays, structure = jax.tree.flatten((pure.params, pure.statistics))
        fields = settings.config.to_dict()
        return (
            fields | {"seed": None, "algorithm": fields["algorithm"] | {"learning_rate": None}},
            (settings.topology, settings.loss_weights, settings.gossip_momentum),
            [x for name, x in vars(objective).items() if name not in others],
            (structure, [(x.shape, x.dtype) for x in arrays]),
            [layout.shown for layout in layouts(pure)] if run.program.algorithm.layout else None,
        )

    return outline(run.settings, run.program.objective) == outline(model.settings, model.objective)


def _with_starts(run: Run, model_of_node: Callable[[int], Any]) -> Run:
    """Returns the run with the initial weights that `model_of_node` gives each of its nodes."""
    node_starts.check_supported(run.program.algorithm, run.program.gossip, run.program.model.params)
    batch = run.program.batches[0]
    first = functools.partial(
        _first_batch, run.settings, run.task, run.data.dataset, run.data.parts
    )

    def objective_of_node(node: int) -> Objective:
        options: Any = {"seed": run.settings.seed, "trainable": run.task.trainable}
        objective = make_objective(
            model_of_node(node), run.task.loss, batch, first_batch=first, **options
        )
        return dataclasses.replace(objective, pure=with_master_weights(objective.pure))

    starts = node_starts.read(objective_of_node, run.program.own_nodes, batch)
    return run.with_program(starts=starts)


def model_of(config: ConfigDict) -> tuple[str, Pure]:
    """Returns (model name, model) for a config.

    A built-in model is not initialized: its weights are placeholders with only a shape and dtype.
    """
    name, objective = objective_of(config)
    return name, objective.pure


def objective_of(config: ConfigDict) -> tuple[str, Objective]:
    """Like `model_of`, but returns the model together with its loss."""
    settings = resolve(config, isolated(config.nodes))  # The model does not depend on the graph.
    config = settings.config
    builtin = None if config.task.file else resolve_data(config, settings, abstract=True)
    own = None if builtin else load(config)
    task, dataset, parts = _task_and_data(config, own, builtin, abstract=True)
    task, objective = _objective(settings, task, dataset, parts, [0], Memo(), lazy=True)
    return _model_name(settings, task), objective


def _for_devices(config: ConfigDict, devices: Sequence[jax.Device] | None) -> ConfigDict:
    """Chooses the dtype "auto" for `devices`, which this machine need not have."""
    if devices and config.model.dtype == "auto":
        config = config.copy_and_resolve_references()
        config.model.dtype = blocks.fast_dtype(devices[0])
    return config


def _is_sharded(settings: Settings) -> bool:
    return settings.mesh.model > 1 and (settings.lift == "mesh" or settings.is_one_node)


def parameter_specs(
    settings: Settings, model: Any, params: PyTree, annotations: dict[str, Annotation] | None = None
) -> PyTree:
    """Returns PartitionSpecs that shard `params` over the mesh axis "model".

    Returns None if the run does not shard its model.
    """
    mesh = settings.mesh
    if not _is_sharded(settings):
        return None
    # On a mesh with all three axes, a newer XLA aborts on a lookup in a sharded embedding.
    has_three_axes = mesh.data > 1 and settings.nodes > 1 and not settings.is_one_node
    splits = not has_three_axes or jax.__version_info__ < (0, 11)
    with factories.as_config_error():
        return sharding.specs(model, params, mesh.model, mesh.model_parallel, annotations, splits)


def _task_and_data(
    config: ConfigDict,
    task: Task | None,
    builtin: BuiltinData | None,
    *,
    abstract: bool,
    lazy: bool = False,
    own: sources.UserData | None = None,
    labels: Sequence[Hashable] | None = None,
    trains: bool = True,
) -> tuple[Task, data.Dataset | sources.UserData, Sequence[np.ndarray]]:
    """Returns (task, dataset, indices of each node's training examples) for a run.

    A task bundles the model, loss and data. Two flags apply to a built-in model: `abstract`
    replaces the weights with their shapes, and `lazy` postpones initializing the weights. `own` is
    the user's data, if it is open already. For `labels`, see `build`, and for `trains`, `UserData`.
    """
    if task is None:
        assert builtin is not None
        task = make_task(config, builtin.dataset, abstract=abstract, lazy=lazy)
        return task, builtin.dataset, builtin.parts
    if isinstance(task.train, data.Dataset):  # See `extend_task`.
        if task.test is not task.train.test or task.validation is not None:
            raise ConfigError(
                "a task whose train is a whole built-in dataset has that one's test and validation "
                "data; for others, pass train=dataset.train"
            )
        return task, task.train, factories.make_partition(config, task.train)
    if own is None:
        note = functools.partial(screen(quiet=jax.process_index() > 0).print, soft_wrap=True)
        train: Any = task.train
        if labels is not None and isinstance(train, Shards):
            train = train.matched(labels)
        own = sources.UserData(
            train,
            None,
            config.batch_size,
            config.eval_examples,
            Normalizer(note),
            config.nodes,
            has_workers=bool(config.data.workers),
            trains=trains,
            validation_split=config.data.validation_split,
        )
    validate.check_data(config, own)
    return task, own, factories.make_partition(config, own)


def _objective(
    settings: Settings,
    task: Task,
    dataset: data.Dataset | sources.UserData,
    parts: Sequence[np.ndarray],
    nodes: Sequence[int],
    memo: Memo,
    *,
    lazy: bool,
) -> tuple[Task, Objective]:
    """Returns the task and its `Objective`, which is the model and loss as a pure function.

    If `task.model` is a function that builds a model, the returned task holds the built model.
    `parts[i]` holds the indices of node i's training examples. The batch shapes are found by
    reading the data of the nodes in `nodes`. With `lazy`, no parameters are placed on devices yet.
    """
    batch = settings.batches(dataset, parts, nodes).abstract()
    if isinstance(dataset, sources.UserData) and not dataset.test_sets:
        if settings.config.data.validation_split is None:
            dataset.add_test(task.test, batch)
            dataset.add_test(task.validation, batch, VALIDATION)
        if dataset.own_test_sets:
            validate.check_own_tests(settings)
    if isinstance(task.model, sources.EachNode):
        task = dataclasses.replace(task, model=task.model.load(0))
    options: Any = {"seed": settings.seed, "trainable": task.trainable, "lazy": lazy}
    options["has_only_means"] = settings.model_name is not None
    first_batch = functools.cache(lambda: _first_batch(settings, task, dataset, parts, nodes[0]))

    def trace(batch: data.Batch, **more: Any) -> Objective:
        return make_objective(task.model, task.loss, batch, **options, **more)

    train, *_ = dataset.named_sources(nodes[:1], settings.node_batch_size).values()
    key = (
        *map(IdentityKey, (task.model, task.loss, task.trainable)),
        settings.seed,
        lazy,
        repr(batch),
    )
    if (objective := memo.get(key)) is None:
        with batched_items.explain_batched_items("train", train, trace):
            objective = trace(batch, first_batch=first_batch)
        if not (lazy or first_batch.cache_info().currsize):  # Other runs have other batches.
            memo.setdefault(key, objective, (objective.pure.params, objective.pure.frozen))
    for name, test in dataset.test_sets.items():
        batched_items.check_test(sources.label_of_test(name), test, objective, batch)
    if objective.spans_nodes:
        validate.check_axis_spans_nodes(settings)
    pure = objective.pure
    if cudnn.is_available():  # Some engines compile the loss without `nodes`.
        given = pure.params, pure.statistics, pure.frozen, batch, jax.eval_shape(jax.random.key, 0)
        traced = jax.make_jaxpr(functools.partial(objective, train=True))(*given)
        cudnn.register_rules_for(traced.jaxpr)
    on_host = not lazy and (settings.is_one_node or jax.default_backend() != "cpu")
    if on_host:  # This frees one model's device memory.
        pure = pure._replace(params=jax.device_get(pure.params))
    if on_host or builders.is_builder(task.model):
        task = dataclasses.replace(task, model=pure.bind(pure.params, pure.statistics, pure.frozen))
    objective = dataclasses.replace(objective, pure=with_master_weights(pure))
    may_scale = settings.config.scale_float16_loss and not settings.traits.uses_hub
    if not (may_scale and precision.needs_loss_scale(objective, batch)):
        return task, objective
    # These forms of Adam and SGD tolerate a rare gradient of zeros, and a loop around the gradient
    # would cost them overlap. A user's loss may overflow for many steps in a row.
    takes_zeros = settings.algorithm.name in (*factories.OVERLAPPING, "allreduce")
    repeats = isinstance(dataset, sources.UserData) or not takes_zeros
    return task, precision.with_loss_scale(objective, repeats=repeats)


def _first_batch(
    settings: Settings,
    task: Task,
    dataset: data.Dataset | sources.UserData,
    parts: Sequence[np.ndarray],
    node: int = 0,
) -> data.Batch:
    """Returns node 0's first batch without consuming it. Peers take that of their own `node`."""
    is_alone = not (settings.is_one_node or jax.process_count() > 1)
    if isinstance(task.train, sources.EachNode) and not (is_alone or settings.traits.uses_hub):
        raise ConfigError(
            "the Linen module computes initial variables from its batch, but with "
            "train=each_node(...) only one process has that of node 0; initialize it yourself, and "
            "pass module.bind(variables)"
        )
    batches = settings.batches(dataset, parts, [node if settings.traits.uses_hub else 0], 1)
    [batch] = sources.drawn(batches)
    return jax.tree.map(lambda x: x[0], batch)


def _place(settings: Settings, devices: Sequence[jax.Device] | None) -> Placement:
    sizes = settings.mesh
    place = functools.partial(Placement, disable_passes=settings.disable_passes)
    if settings.is_one_node and not settings.traits.has_workers and sizes.devices_per_node > 1:
        if sizes.devices_per_node > jax.local_device_count():
            raise ConfigError(
                f"{setting('mesh.data')}={sizes.data} × {setting('mesh.model')}={sizes.model} "
                f"devices are needed per process, but found {jax.local_device_count()}; lower "
                f"these two fields, or on CPU set JAX_NUM_CPU_DEVICES={sizes.devices_per_node}"
            )
        placement = place(1, nodes.make_mesh(1, 1, sizes.data, sizes.model), sizes.batch_axes)
    elif settings.lift == "simulate":
        placement = place(1 if settings.is_one_node else settings.nodes, vmapped=settings.vmapped)
        options = communication.single_device_options(settings, placement.platform)
        options |= _options_for_device(settings.compiler_options, placement)
        return dataclasses.replace(placement, compiler_options=options)
    else:
        mesh = nodes.make_mesh(**sizes.sizes, devices=devices)
        placement = place(settings.nodes, mesh, sizes.batch_axes, vmapped=settings.vmapped)
    options = communication.compiler_options(settings, placement.platform)
    placement = dataclasses.replace(placement, compiler_options=options)
    if settings.compiler_options is not None and (reason := _refusal(placement)):
        raise ConfigError(_about_options(settings.compiler_options, reason))
    return placement


def _options_for_device(text: str | None, placement: Placement) -> compiler.Options:
    """Returns the user's options that apply to a simulation, whose config may be meant for a mesh.

    Raises:
      ConfigError: XLA refuses an option whose name says that it is for this platform.
    """
    found = {}
    for name, value in compiler.parse(text).items():
        if (platform := compiler.platform_of(name)) not in (None, placement.platform):
            continue
        reason = _refusal(dataclasses.replace(placement, compiler_options={name: value}))
        if reason is None:
            found[name] = value
        elif platform:
            raise ConfigError(_about_options(text, reason))
        else:  # Many options of TPUs do not name their platform.
            warn(f"{_about_options(text, reason)}; this {placement.platform} ignores {name}")
    return found


def _refusal(placement: Placement) -> str | None:
    """Returns why XLA refuses a placement's compiler options, by compiling a trivial function."""
    number = placement.abstract(np.zeros([], np.float32))
    try:
        placement.lift(lambda x: x, donate_argnums=()).lower(number).compile()
    except jax.errors.JaxRuntimeError as error:
        return str(error).splitlines()[0]
    return None


def _about_options(text: str | None, reason: str) -> str:
    return (
        f"{setting('compiler_options')}={text!r}: {reason}; use options that XLA supports in "
        f"jaxlib {jax.lib.__version__}"
    )
