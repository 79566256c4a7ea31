"""A run, which has four parts. The module `build` creates it."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

from ml_collections import ConfigDict

from jaxdec._typing import PyTree
from jaxdec.config.settings import Settings
from jaxdec.config.task import Task
from jaxdec.data import changes
from jaxdec.run.evaluator import Evaluator
from jaxdec.run.processes import Processes
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.run.run_traffic import Traffic


@dataclasses.dataclass(frozen=True)
class Run:
    """All objects of a training run. Creating one neither writes files nor compiles the step.

    A function that needs only the `program`, `data`, `evaluator` or `traffic` takes that part.

    Attributes:
      config: The frozen config that the workdir saves.
      task: The model, loss and data as the user or the config gave them.
      program: The model, optimizer and training step.
      data: The training and test data.
      rebuild: Builds the same task and optimizer for another config.
      draws_plots: Whether the finished run saves plots in its workdir.
      shared: A memo that runs with the same model and loss fill in for each other.
      is_ongoing: Whether it belongs to a study that has runs left to train.
      score_names: The names that `Task.scores` has returned so far.
    """

    config: ConfigDict
    task: Task
    program: Program
    data: RunData
    rebuild: Callable[..., "Run"]
    draws_plots: bool = True
    shared: dict[Any, Any] = dataclasses.field(default_factory=dict, repr=False)
    is_ongoing: bool = False
    score_names: set[str] = dataclasses.field(default_factory=set, repr=False)

    @property
    def settings(self) -> Settings:
        """What is derived from the config."""
        return self.program.settings

    @property
    def processes(self) -> Processes:
        """The processes that train the run."""
        return self.program.processes

    @functools.cached_property
    def evaluator(self) -> Evaluator:
        """Scores the models."""
        if self.task.scores is None:
            return Evaluator(self.program, self.data, None, self.shared)
        function, names = changes.noting(self.task.scores), self.score_names

        def scores(model: Any) -> dict[str, Any]:
            names.update(map(str, found := function(model)))
            return found

        return Evaluator(self.program, self.data, scores, self.shared)

    @functools.cached_property
    def traffic(self) -> Traffic:
        """Counts the bytes sent."""
        return Traffic(self.program)

    def with_program(self, **fields: Any) -> "Run":
        """Returns a copy whose program has other `fields`. The data gets those that it has too."""
        shared = {x.name: fields[x.name] for x in dataclasses.fields(RunData) if x.name in fields}
        data = dataclasses.replace(self.data, **shared) if shared else self.data
        return dataclasses.replace(
            self, program=dataclasses.replace(self.program, **fields), data=data
        )

    def with_frozen(self, frozen: PyTree) -> "Run":
        """Returns a copy of the run that has `frozen` as its non-trainable parameters."""
        return dataclasses.replace(self, program=self.program.with_frozen(frozen))
