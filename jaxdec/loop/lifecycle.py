"""Starts a run from its store, and writes its summary and plots after training."""

import contextlib
import functools
import importlib.util
from collections.abc import Callable, Iterator
from typing import Any

import jax
from rich.console import Console

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.algorithms import scaling
from jaxdec.config import factories, ignored, stable_graphs
from jaxdec.config.settings import Settings
from jaxdec.console import is_silenced, screen
from jaxdec.data import packing
from jaxdec.errors import ConfigError, setting, warn, warn_on_failure
from jaxdec.loop import divergence, earlier_history, idle_devices, introduction, messages, rescoring
from jaxdec.loop.data_order import DataOrder
from jaxdec.loop.reporting import callback_record, wandb_board
from jaxdec.loop.reporting.callback_record import CallbackRecord
from jaxdec.loop.reporting.callback_runner import CallbackRunner
from jaxdec.loop.reporting.metrics import (
    BEST_SCORES,
    RunLog,
    history_of,
    logged_by_callbacks,
    with_null,
)
from jaxdec.loop.results import model_files
from jaxdec.loop.run_context import (
    Profiler,
    RunContext,
    no_gc_of_existing_objects,
    stop_requests,
)
from jaxdec.loop.store import Store
from jaxdec.loop.weight_revision import WeightRevision
from jaxdec.models.gpt import Gpt
from jaxdec.models.transformer import Transformer
from jaxdec.run import device_memory, loss_weights
from jaxdec.run.optimizer import hierarchy, muon_run
from jaxdec.run.processes import Processes
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.workdir import best, workdir
from jaxdec.workdir.checkpoint import Checkpoints
from jaxdec.xla.calls import determinism

with lazy_imports():
    from jaxdec.contrib.finetuning import tuning_checks

# Accuracy suffers if Adam's second moment averages over fewer labels than this.
FEW = 2000


def console_for(processes: Processes) -> Console:
    """Returns a console that prints only on the first process."""
    return screen(quiet=not processes.is_first)


@contextlib.contextmanager
def start_run(
    store: Store, check_memory: Callable[[], object] = lambda: None
) -> Iterator[RunContext | None]:
    """Yields all that a training loop needs, or None if the store's run has already finished.

    To finish the run, set `store.measured` inside the `with` block. `check_memory` runs after the
    workdir's checks and the header, and before a new workdir or the state is created.
    """
    console = console_for(store.run.processes)
    _check(store.run.settings, store.folder)

    @functools.cache
    def introduce() -> None:
        if not is_silenced():  # Counting the traffic may trace the optimizer.
            for line in _introduction(store.run, store.folder):
                console.print(line, soft_wrap=True)
        with device_memory.explaining_step(store.run.program):
            check_memory()

    with (
        determinism.required(store.run.settings.deterministic),
        device_memory.explaining_state(store.run.program),
        store.open(introduce) as is_finished,
    ):
        if is_finished:
            plan, message = store.rescoring, f"the run in {store.folder} has already finished"
            action = f"scoring it again; changed: {plan.reasons}" if plan else "nothing to do"
            console.print(f"{message}; {action}", soft_wrap=True, markup=False)
            if plan is not None:
                rescoring.score_again(store, plan)
                if store.folder is not None and store.is_owner:
                    _plot(store.run, store.folder, store.records)
            yield None
            return
        introduce()
        record = None if store.folder is None else CallbackRecord(store.run)
        with (
            _context(store, console, record) as context,
            device_memory.explaining_step(store.run.program),
        ):
            yield context
        store.records = context.log.history
        store.kept = None if context.callbacks is None else context.callbacks.best
        if store.measured is not None:
            _finish(store, store.measured | _best_scores(store, context), context.log, record)


def _best_scores(store: Store, context: RunContext) -> dict[str, Any]:
    """Returns the summary's entry with the scores of the kept model, unless that is the last."""
    if context.callbacks is None or store.run.task.scores is None:
        return {}
    if store.folder is not None and store.run.settings.traits.has_workers:
        kept = best.read(store.folder)  # Only the leader of asynchronous workers gets here.
    else:
        kept = store.read_best(store.folder)
    if kept is None or kept.step == context.log.history[-1]["step"]:
        return {}
    return {BEST_SCORES: with_null(context.callbacks.final_scores(kept))}


def _check(settings: Settings, folder: storage.Path | None) -> None:
    if settings.wandb is not None and importlib.util.find_spec("wandb") is None:
        raise ConfigError(
            f"{setting('wandb')}={settings.wandb!r} needs the package wandb: pip install "
            "'jaxdec[wandb]'; or leave the field None"
        )
    for field in ("wandb", "profile_steps"):
        if (value := getattr(settings, field)) and folder is None:
            raise ConfigError(f"{setting(field)}={value!r} needs a workdir; pass one")


def _introduction(run: Run, folder: storage.Path | None) -> Iterator[str]:
    """Yields the first lines of a run's output."""
    settings = run.settings
    placed = {"simulate": "simulated", "mesh": "on a mesh"}[settings.lift]
    placed += f" with {settings.nodes_per_device} per device" * (settings.nodes_per_device > 1)
    placed = placed if settings.traits.is_one_program else f"engine {settings.engine}"
    has_graph = settings.algorithm.gossips and not settings.traits.uses_hub
    graph = f" on {run.program.topology.name}" if has_graph else ""
    name = "delayed " * settings.algorithm.delayed + settings.algorithm.name
    name = f"AD-PSGD with {name}" if settings.traits.has_workers else name
    yield (
        f"{name}{graph}: {settings.nodes} nodes, {placed}, "
        f"{sum(x.size for x in jax.tree.leaves(run.program.model.params)):,} parameters per node"
        + ("" if folder is None else f" → {folder}")
    )
    yield from introduction.lines(run.data)
    if settings.nodes > 1 and not settings.traits.uses_hub:
        yield introduction.traffic(run)
    yield from filter(
        None, (idle_devices.note(settings), _hierarchy_note(run.program), _scaling_note(settings))
    )
    if settings.chooses_push_sum:
        yield "the graph is only column-stochastic, so the optimizer runs under push_sum"
    _, obstacle = stable_graphs.for_elastic_run(run.config, factories.topology_fields(run.config))
    if obstacle and has_graph:
        yield f"elastic: {run.program.topology.name} replaces the config's graph ({obstacle})"
    for first, end in settings.skip_batches:
        yield f"data: the batches between steps {first} and {end} are skipped"
    if sync := settings.sync:
        chosen = {} if settings.open_config is None else settings.outer.options
        yield (
            f"{sync.every} local steps per exchange: outer optimizer {settings.outer.name}, "
            f"delay={sync.delay}, fragments={sync.fragments}"
            + "".join(f", {name}={value}" for name, value in chosen.items())
        )
    yield from muon_run.describe(run.program.algorithm, run.program.model.params)
    if origin := run.program.origin:
        adapters = f"LoRA of rank {origin.lora_rank}" if origin.lora_rank else "no LoRA"
        dtypes = origin.dtype + (f" with {origin.quantize} weights" if origin.quantize else "")
        yield f"pretrained: {origin.name} at {origin.revision[:8]}, {adapters}, {dtypes}"
    if report := getattr(run.data.dataset.train, "report", None):
        yield f"data: {report}"
    is_conversations = packing.rows_of(run.data.dataset.train) is not None
    if is_conversations and (advice := tuning_checks.repetition(run.data)):
        yield advice
    if isinstance(run.task.model, Gpt):
        batch = run.program.abstract_batch()
        is_packed = isinstance(batch, dict) and "segments" in batch
        has_inputs = isinstance(batch, dict) and hasattr(batch.get("inputs"), "shape")
        yield run.task.model.describe_attention(
            batch["segments"].shape[-1] if is_packed else 0,
            batch["inputs"].shape[-1] if has_inputs else None,
        )
    if isinstance(run.task.model, Transformer):
        yield run.task.model.describe_attention()
    if hint := _second_moment_note(run.program):
        yield hint


def _second_moment_note(program: Program) -> str | None:
    """Returns a note that Adam's second-moment estimate may be too noisy, or None.

    Each node averages squared gradients over about 1 / (1 − β₂) of its own batches. The note
    is given if those batches together hold fewer than `FEW` prediction targets, such as one
    class label per image or one token per text position.
    """
    if program.settings.scaled is not None:
        return None
    b2, nodes = program.settings.algorithm.options.get("b2"), program.settings.nodes
    if program.settings.algorithm.name != "decentralized_adamw" or b2 is None or nodes == 1:
        return None
    batch = program.abstract_batch()
    labels = jax.tree.leaves(batch.get("labels")) if isinstance(batch, dict) else []
    remembered = sum(x.size for x in labels) / nodes / (1 - b2)
    if not 0 < remembered < FEW:
        return None
    return (
        f"with {setting('algorithm.b2')}={b2}, Adam's second moment averages over only "
        f"{remembered:,.0f} labels per node; to match all-reduce, set it to "
        f"{1 - (1 - b2) / nodes:.6g}"
    )


def _scaling_note(settings: Settings) -> str | None:
    """Says what `scale_to_nodes` has made of the given settings."""
    if (own := settings.scaled) is None:
        return None
    given = settings.config.algorithm
    clipping = "" if own.clip_norm is None else f", clip_norm={own.clip_norm:.4g}"
    return (
        f"scale_to_nodes: each node uses learning_rate={given.learning_rate * own.factor:.4g}, "
        f"weight_decay={(given.weight_decay or 0) / own.factor:.4g}, b2={own.b2:.6g}{clipping}; "
        f"the first two start at the given values, and change over {scaling.RAMP_STEPS:,} steps"
    )


def _hierarchy_note(program: Program) -> str | None:
    """Says whether a mesh whose graph has groups uses hierarchical gossip, or why it does not."""
    settings = program.settings
    if program.gossip.local_axis is not None:
        return (
            f"hierarchical gossip: groups of {settings.mesh.local} nodes on a host average first, "
            "and send one model"
        )
    if settings.lift != "mesh" or not settings.algorithm.gossips or program.topology.local == 1:
        return None
    obstacle = hierarchy.obstacle(program.algorithm, program.objective)
    reason = obstacle or "the hosts, which hold no two nodes of a group"
    return f"each node sends its own model, because of {reason}"


@contextlib.contextmanager
def _context(store: Store, console: Console, record: CallbackRecord | None) -> Iterator[RunContext]:
    """Finds the run's starting state, and opens its logs and checkpoints."""
    run, folder, settings = store.run, store.folder, store.run.settings
    note = functools.partial(console.print, soft_wrap=True)
    state, window, sent, position, revised = store.start(note)
    start, checkpoints, is_first = int(state.step), store.checkpoints, run.processes.is_first
    if is_first:
        _warn_if_never_exchanged(settings, settings.steps)
        ignored.warn(settings.config)
    revision = WeightRevision(run, start, revised) if loss_weights.are_revised(run) else None
    run = revision.run if revision else run
    # Steps before a restore or a resize may have sent more or fewer bytes than this run's.
    offset = 0 if sent is None else round(sent - run.traffic.bytes_until(start))
    if isinstance(checkpoints, Checkpoints):
        order = DataOrder(run.data, start, position)
        checkpoints.describe = functools.partial(_describe, run, order, offset, revision)
    to_wandb: contextlib.AbstractContextManager[Any] = contextlib.nullcontext()
    if settings.wandb is not None and folder is not None and is_first:
        to_wandb = wandb_board.wandb_logger(settings.wandb, folder, run.config, start)
    # Of asynchronous workers, only the leader knows all metrics.
    writes = store.is_owner if settings.traits.is_synchronous else is_first
    pooling = run.program.objective.pooling
    with (
        to_wandb as board,
        stop_requests(run.data, checkpoints) as terminated,
        checkpoints,
        Profiler(folder, start + run.program.first_steps, settings.profile_steps) as trace,
        RunLog(
            folder, settings.steps, console, start, board, quiet=not writes, pooling=pooling
        ) as log,
        no_gc_of_existing_objects(),
    ):
        introduction.tell(log, settings, start)
        runner = None
        if folder is not None:
            log.history = store.agreed(log.history)
            store.rewind_best(folder, _rewind(log, start, settings))
        earlier = callback_record.read(folder) if folder is not None and log.history else {}
        # Peers take the history from their hub.
        if store.source is not None and not (log.history or settings.traits.uses_hub):
            records, earlier = earlier_history.inherited(run, store.source.folder, start)
            log.inherit(records)
        if record is not None and "callbacks" in earlier:
            record.resume(record.match(earlier)[0])
        if callbacks := run.task.callbacks:
            runner = CallbackRunner(
                callbacks, run.evaluator, folder, log, checkpoints.steps, record
            )
            with device_memory.explaining_evaluation(run.evaluator):
                if store.source is not None:
                    runner.inherit_best(store.source.folder, start, store.read_best)
                runner.rescore_best(store.read_best)
        yield RunContext(
            run,
            folder,
            state,
            window,
            checkpoints,
            log,
            trace,
            terminated,
            runner,
            bytes_offset=offset,
            position=position,
            non_finite=divergence.non_finite(state, settings.scored),
            revision=revision,
        )
    store.run = revision.run if revision else store.run


def _describe(
    run: Run, order: DataOrder, offset: float, revision: WeightRevision | None, step: int
) -> dict[str, Any]:
    """Returns what the checkpoint of `step` records besides the state."""
    if revision is not None:
        run, offset = revision.run, offset + revision.bytes_offset
    masses = run.program.masses
    return {
        "bytes_sent": run.traffic.bytes_until(step) + offset,
        "paths": model_files.ambiguous_paths(run.program.model),
        "data": order.position(step)._asdict() if run.settings.traits.is_synchronous else None,
        "pushes": run.program.pushes,
        "masses": None if masses is None else masses.tolist(),
        **_shares(run.program),
        **({"group": group} if (group := run.program.placement.group) else {}),
        **({} if revision is None else {loss_weights.REVISION: revision.describe()}),
    }


def _shares(program: Program) -> dict[str, list[int]]:
    return {} if program.shares is None else {"node_microbatches": list(program.shares.counts)}


def _rewind(log: RunLog, step: int, settings: Settings) -> int:
    """Returns the last step up to which the evaluations in `log` still apply."""
    history = history_of(record for record in log.history if record["step"] == step)
    scores = (x[step] for name, x in history.items() if name.startswith("eval/"))
    is_resized = any(isinstance(x, list) and len(x) != settings.nodes for x in scores)
    if not (is_resized and settings.restore_rule == "nearest"):
        return step
    # Other nodes have another mean model, so this step is evaluated again.
    log.history = [x for x in log.history if x["step"] < step or "consensus_distance" not in x]
    return step - 1


def _finish(
    store: Store, measured: dict[str, Any], log: RunLog, record: CallbackRecord | None
) -> None:
    """Sets the store's summary, and writes it and the plots to the workdir."""
    run, folder, settings = store.run, store.folder, store.run.settings
    is_looped = "execution" in measured and measured["execution"]["steps"] == "loop"
    store.summary = {
        "algorithm": settings.algorithm.name,
        **({"method": "ad_psgd"} if settings.traits.has_workers else {}),
        "topology": introduction.topology(run.config),
        "graph": run.program.topology.name if settings.algorithm.gossips else "none",
        "nodes": settings.nodes,
        "lift": _execution_mode(run),
        "steps": log.history[-1]["step"],  # A callback may have stopped the run early.
        **({"steps_per_epoch": length} if (length := run.data.steps_per_epoch()) else {}),
        "seed": settings.seed,
        **_shares(run.program),
        "examples_per_second": measured["steps_per_second"] * settings.batch_size,
        **measured,  # In translation, it has the number of sentence pairs instead.
        **log.final_scores(),
        "executables": 1 if is_looped else run.program.executables,
        "processes": run.processes.count,
        "device": run.program.placement.device.device_kind,
        "jax": jax.__version__,
    }
    for name, values in logged_by_callbacks(log.history).items():
        store.summary.setdefault(name, values[max(values)])
    if store.summary["steps"] < settings.steps and run.processes.is_first:
        _warn_if_never_exchanged(settings, store.summary["steps"])
    if folder is not None and record is not None and not log.quiet:
        best.finish(folder)
        record.settle()
        record.save(folder)
        messages.save(run, folder)
        workdir.write_json(folder / "summary.json", with_null(store.summary))
        _plot(run, folder, log.history)


def _plot(run: Run, folder: storage.Path, records: list[dict[str, Any]]) -> None:
    if not run.draws_plots:
        return
    with warn_on_failure("plotting"):  # Even the import fails if $MPLBACKEND is unknown.
        from jaxdec.loop.reporting import plots

        plots.save_run(folder / "plots", run.settings.graphs or run.program.topology, records)


def _execution_mode(run: Run) -> str:
    """Returns "simulate" or "mesh" if one program runs all nodes, or else what its workers are."""
    if run.settings.traits.is_one_program or run.config.clock.enabled:
        return run.settings.lift
    are_threads = run.settings.traits.has_workers and run.processes.count == 1
    return "threads" if are_threads else "processes"


def _warn_if_never_exchanged(settings: Settings, steps: int) -> None:
    """Warns if some parameters are never exchanged in a run of `steps` steps."""
    sync = settings.sync
    if sync is None or settings.nodes == 1 or steps >= sync.every + sync.delay:
        return
    which = "some parameters" if steps > sync.offsets[0] + sync.delay else "their models"
    warn(
        f"the run ends at step {steps}, before the nodes have exchanged {which}, which takes "
        f"{sync.every + sync.delay} steps with local_steps={sync.every} and delay={sync.delay}; "
        "train for longer, or take fewer local steps"
    )
