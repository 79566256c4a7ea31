"""Builds the run of an experiment. Every entry point that trains does so in this way."""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import elastic, factories
from jaxdec.config.completion import complete_config, frozen, with_overrides
from jaxdec.config.task import Task
from jaxdec.data.shards import Shards
from jaxdec.data.sources import UserData
from jaxdec.identity.processes import built
from jaxdec.migration.epochs import counted_rows
from jaxdec.run import device_memory, loss_weights
from jaxdec.run.build import Template, build
from jaxdec.run.memo import Memo
from jaxdec.run.optimizer.algorithm import Factory
from jaxdec.run.processes import JAX_PROCESSES, Processes
from jaxdec.run.run import Run
from jaxdec.topology import changing
from jaxdec.topology.labels import are_positions, in_order
from jaxdec.trainer.epochs import count_rows, steps_for
from jaxdec.trainer.open_fields import config_for_workdir
from jaxdec.workdir.base_model import with_pinned_revision
from jaxdec.xla.calls import determinism


@dataclasses.dataclass(frozen=True)
class Experiment:
    """A config, and whatever the user has passed as objects.

    Attributes:
      config: The config. Building the run does not change it.
      task: The model, loss and data, or None if the config names them.
      optimizer: The factory of the user's optimizer, or None if the config names one.
      outer: Likewise for the outer optimizer, which follows several local steps.
      epochs: The passes over the task's data, which replace `config.steps`.
      graphs: The topology, if it is a function of the step.
      labels: The labels of `graphs`, or of the graph in `config.topology.graph`.
      lift: Where the nodes run, if `config.lift` leaves that open and the caller has chosen.
      counts_held_out: Whether `epochs` includes a validation split. With None, the workdir decides.
    """

    config: ConfigDict
    task: Task | None = None
    optimizer: Factory | None = None
    outer: Factory | None = None
    epochs: float | None = None
    graphs: Callable[[int], Any] | None = None
    labels: Sequence[Hashable] | None = None
    lift: str | None = None
    counts_held_out: bool | None = None

    def build(
        self,
        processes: Processes = JAX_PROCESSES,
        folder: storage.Path | None = None,
        template: Template | None = None,
        memo: Memo | None = None,
    ) -> Run:
        """Builds the run, and checks that all processes have built the same one.

        The run takes what its workdir `folder` has settled, such as a pretrained model's revision.
        An elastic run takes its size from the job. `template` is a run whose optimizer need not be
        inspected again. `memo` is what a study's runs share.

        Raises:
          ConfigError: The experiment is invalid on some process, or differs between processes.
        """
        config = config_for_workdir(complete_config(self.config), folder, processes)
        if config.clock.enabled:
            from jaxdec.engines.simulator.check import apply_preset

            config = with_overrides(config, clock={"method": factories.clock_method(config)})
            apply_preset(config)
        if self.task is not None and self.epochs is not None:
            steps = self._steps(self.epochs, self.task, config, processes, folder)
            config = with_overrides(config, steps=steps)
        graphs, labels = self._named_graphs()

        def make(fitted: ConfigDict, **options: Any) -> Run:
            fitted = with_pinned_revision(fitted, folder)
            with determinism.required(fitted.deterministic), device_memory.explaining_model():
                run = build(
                    with_overrides(fitted, lift=self.lift) if self.lift else fitted,
                    self.task,
                    self.optimizer,
                    outer=self.outer,
                    graphs=graphs,
                    labels=labels,
                    processes=processes,
                    template=template,
                    memo=memo if processes.count == 1 else None,
                    **options,
                )
            if self.lift:  # The workdir stays that of the config.
                run = dataclasses.replace(
                    run, config=frozen(with_overrides(run.config, lift=fitted.lift))
                )
            return run

        for_job = functools.partial(elastic.build_for_job, config, processes, make)
        run = built(elastic.resize_to_job(config, processes), for_job, processes)
        if not (weights := loss_weights.for_mixing(run, graphs, folder)):
            return run
        user_data = run.data.dataset if isinstance(run.data.dataset, UserData) else None
        del run  # Two models may not fit into memory.
        weighted = functools.partial(make, loss_weights=weights, user_data=user_data)
        return elastic.build_for_job(config, processes, weighted)

    def _steps(
        self,
        epochs: float,
        task: Task,
        config: ConfigDict,
        processes: Processes,
        folder: storage.Path | None,
    ) -> int:
        """Returns the number of steps in `epochs` passes over the rows that are trained on."""
        train = task.train
        if isinstance(train, Shards) and self.labels is not None:
            train = train.matched(self.labels)
        rows = count_rows(epochs, train, config, processes)
        counted = counted_rows(
            epochs, rows, config.batch_size, folder, processes, counts_held_out=self.counts_held_out
        )
        return steps_for(epochs, counted, config.batch_size, config.restore)

    def _named_graphs(self) -> tuple[Callable[[int], Any] | None, Sequence[Hashable] | None]:
        """Returns the topology function, if there is one, and the labels that name the nodes."""
        graphs, labels, train = self.graphs, self.labels, self.task and self.task.train
        if graphs is None or labels is None:
            return graphs, labels
        shards = train if isinstance(train, Shards) else None
        are_names = shards.has_values(labels) if shards else not are_positions(in_order(labels))
        if are_names:
            return changing.in_order_of(labels, graphs), labels
        if shards:
            shards.check_order(labels)
        return graphs, None
