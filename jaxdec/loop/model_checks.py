"""Refuses a new run whose model needs a decision from the user. A run that has begun goes on."""

from typing import Any

from jaxdec import storage
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError, first_few, setting, warn
from jaxdec.run.run import Run
from jaxdec.run.tasks import tracing
from jaxdec.workdir import workdir


def check(run: Run, folders: list[storage.Path]) -> None:
    """Checks a run that continues the first of `folders` that holds a run, if any does.

    All processes must call this.
    """

    def saved() -> dict[str, Any] | None:
        for folder in folders:
            if workdir.read_if_exists(folder / "config.json") is not None:
                config = workdir.read_config(folder, str(folder))
                return {name: config[name] for name in ("nodes", "engine", "learned_state")}
        return None

    objective, settings, dataset = run.program.objective, run.settings, run.data.dataset
    is_open = objective.learned and settings.config.learned_state is None
    if is_open and _has_several_nodes(settings.config):
        before = run.processes.on_first(saved, ConfigError)
        # Only a run that began before this field existed has several nodes without it.
        if not (before and before["learned_state"] is None and _has_several_nodes(before)):
            names = [name.removesuffix(".value") for name in sorted(objective.learned)]
            raise ConfigError(
                f"the loss reads {first_few(names, 3)}, which each node computes from its own "
                f"batches; set {setting('learned_state')}='shared' to average that between the "
                "nodes, as for a codebook, or 'local' to keep it apart, as for a recurrent carry"
            )
    problems = [*objective.pure.adapter.stuck] if objective.pure.adapter else []
    has_tests = bool(dataset.test_sets or getattr(dataset, "own_test_sets", None))
    batch = run.program.batches[0]
    if has_tests and tracing.is_evaluated_at_random(objective, run.task.loss, batch):
        problems.append(
            "the Linen model draws random numbers in evaluation, as dropout does in training, and "
            "the loss cannot tell it the mode; give the loss the argument train, and pass that on "
            "to the model if it has a mode"
        )
    if problems and run.processes.on_first(saved, ConfigError) is None:
        raise ConfigError(problems[0])
    for problem in problems:
        warn(problem)


def _has_several_nodes(config: Any) -> bool:
    return config["nodes"] > 1 or engine_table.row(config["engine"]).uses_hub
