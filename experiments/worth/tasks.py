"""The models and data that the study trains.

Run: python -m experiments.worth.tasks    (writes the files of the task "lora")
"""

import dataclasses
import functools
import pathlib
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from configs import finetune, pretrain
from experiments.finetune import pairs
from jaxdec import Gossip, algorithms, topology
from jaxdec.run.build import model_of
from jaxdec.xla.tracing.jaxprs import work_of

Flags = dict[str, Any]  # The values of --config.FIELD by field.

PAIRS = pathlib.Path("runs/worth/pairs")
RECIPES = {"pretrain": pretrain, "finetune": finetune}


@dataclasses.dataclass(frozen=True, eq=False)
class Task:
    """A model and its data.

    Attributes:
      recipe: The value of --config.
      flags: What the task changes in the recipe.
      batches: The number of batches that each node of a group trains on.
      rows: The sequences of one batch.
      compared_with: The task whose single machines its groups are compared with, if not its own.
    """

    recipe: str
    flags: Flags
    batches: int
    rows: int = 4
    compared_with: str | None = None

    def recipe_config(self) -> ConfigDict:
        name, _, variant = self.recipe.partition(":")
        return RECIPES[name].get_config(variant)

    @functools.cached_property
    def config(self) -> ConfigDict:
        config = self.recipe_config()
        config.update_from_flattened_dict(self.flags)
        return config

    @functools.cached_property
    def model(self) -> Any:
        """The model's pure functions, and the shapes of its arrays."""
        return model_of(self.config)[1]

    @functools.cached_property
    def muon_cost(self) -> float:
        """The FLOPs of Muon's matrix products, divided by those of one batch's gradient."""
        model, tokens = self.model, np.zeros((self.rows, self.config.data.context), np.int32)
        muon = algorithms.muon_adamw(Gossip(topology.isolated(1)), 1.0)

        def output(params: Any, frozen: Any) -> jax.Array:
            return model.bind(params, model.statistics, frozen)(tokens).sum()

        def update(params: Any) -> Any:
            return muon.update(params, muon.init(params), params, phase=0)

        return _flops(update, model.params) / _flops(jax.grad(output), model.params, model.frozen)


def _flops(function: Any, *arguments: Any) -> float:
    return sum(map(work_of, jax.make_jaxpr(function)(*arguments).eqns))


TASKS = {
    "stdlib": Task("pretrain:int2", {}, batches=960),
    "long": Task("pretrain:int2", {}, batches=3000, compared_with="stdlib"),
    "lora": Task(
        "finetune:fast",
        {
            "model.remat": False,
            "data.files": f"{PAIRS}/train*.jsonl",
            "data.test_files": f"{PAIRS}/test.jsonl",
            "data.context": 64,
        },
        batches=40,
        rows=1,
    ),
}


if __name__ == "__main__":
    pairs.configured(PAIRS)
