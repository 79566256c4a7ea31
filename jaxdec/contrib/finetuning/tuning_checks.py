"""Checks that a fine-tuning run can learn its data, and tells where it starts."""

from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
from flax import nnx

from jaxdec.contrib.finetuning.models import pretrained
from jaxdec.data import packing
from jaxdec.errors import ConfigError, first_few, warn
from jaxdec.loop.run_context import RunContext
from jaxdec.models.adapters.base import by_name
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData

# An embedding is untrained if it is this near to another or to zero, in units of a typical
# embedding's distance from the mean. SmolLM2-135M has 0.02 and 0.03 for its two chat tokens, and
# 0.17 and 0.20 after instruction tuning.
UNTRAINED_DISTANCE = 0.06
MANY_PASSES = 10
_CHUNK = 4096  # rows that are copied at a time
_SHOWN = 4


def untrained_tokens(run: Run) -> list[str]:
    """Returns the added tokens of the data whose embeddings are untrained and frozen.

    Raises:
      ConfigError: The model has no embedding at all for a token.
    """
    rows = packing.rows_of(run.data.dataset.train)
    assert run.program.origin is not None
    if rows is None:
        return []
    found: set[int] = set()
    frozen = by_name(run.program.model.frozen)
    model: Any = run.task.model
    columns = _used_ids(rows)
    size = model.embed.num_embeddings
    if (last := max(ids.max() for ids in columns.values())) >= size:
        raise ConfigError(
            f"the data has the token {rows.added_tokens.get(last, last)}, but "
            f"{run.program.origin.name} has only {size} embeddings; remove the token, or add its "
            "row with resize_token_embeddings in transformers"
        )
    tables = (
        {"embed": [*columns]} if model.head is None else {"embed": ["inputs"], "head": ["labels"]}
    )
    for module, names in tables.items():
        name = f"{module}.embedding.value"
        ids = np.intersect1d([*rows.added_tokens], np.concatenate([columns[x] for x in names]))
        if name in frozen and len(ids):
            table: Any = frozen[name]
            if isinstance(table, jax.Array) and not table.is_fully_addressable:
                table = by_name(nnx.state(pretrained.reopen(run.program.origin)))[name]
            found.update(_untrained_ids(np.asarray(table), ids.astype(int)))
    return [rows.added_tokens[i] for i in sorted(found)]


def _used_ids(rows: packing.PackedExamples) -> dict[str, np.ndarray]:
    """Returns the distinct ids of the "inputs" and of the "labels"."""
    found = {}
    for name, is_real in (
        ("inputs", rows.tree["segments"] > 0),
        ("labels", rows.tree["labels"] >= 0),
    ):
        is_used = np.zeros(rows.tree[name].max() + 1, bool)
        for start in range(0, len(rows), _CHUNK):
            chunk = slice(start, start + _CHUNK)
            is_used[rows.tree[name][chunk][is_real[chunk]]] = True
        found[name] = np.flatnonzero(is_used)
    return found


def _untrained_ids(table: np.ndarray, ids: np.ndarray) -> Iterator[int]:
    """Yields those of `ids` whose rows of an embedding table cannot be told from others or zero."""
    sample = table[:: 1 + len(table) // _CHUNK].astype(np.float32)
    mean = sample.mean(axis=0)
    limit = UNTRAINED_DISTANCE**2 * np.median(np.square(sample - mean).sum(axis=1))
    own = table[ids].astype(np.float32)
    nearest, own = np.square(own).sum(axis=1), own - mean
    for start in range(0, len(table), _CHUNK):
        others = table[start : start + _CHUNK].astype(np.float32) - mean
        squares = np.square(own).sum(axis=1)[:, None] + np.square(others).sum(axis=1)
        squares -= 2 * own @ others.T
        squares[ids[:, None] == start + np.arange(len(others))] = np.inf
        nearest = np.minimum(nearest, squares.min(axis=1))
    yield from ids[nearest < limit].tolist()


def refuse_untrained(tokens: list[str], program: Program, *, has_begun: bool) -> None:
    """Raises a `ConfigError` about `untrained_tokens`, or only warns if the run has begun."""
    assert program.origin is not None
    listed = first_few(tokens, _SHOWN)
    message = (
        f"the data or its chat template has {listed}, whose embeddings are untrained in "
        f"{program.origin.name}, and LoRA does not train them; start from a model that knows these "
        "tokens, such as the instruction-tuned version, or train all parameters with "
        "model.lora_rank=0"
    )
    if not has_begun:
        raise ConfigError(message)
    warn(message)


def print_first_loss(context: RunContext, evaluation: Evaluation) -> None:
    """Prints the test loss of a published model before it is tuned. All processes must call this.

    It is not recorded, so callbacks and a resumed run never take it for an evaluation.
    """
    run, state = context.run, context.state
    if int(state.step) > 0:
        return
    scores = evaluation(state.params, state.statistics, 0, run.program.node_weights(state))
    losses = {name.removeprefix("eval/"): x for name, x in scores.items() if name.endswith("/loss")}
    if shown := "  ".join(f"test {name} {x:.4g}" for name, x in losses.items()):
        context.log.note(f"before the first step: {shown}")


def repetition(run_data: RunData) -> str | None:
    """Returns advice if the run would pass over its packed rows so often that it memorizes them."""
    settings, train = run_data.settings, run_data.dataset.train
    assert train is not None
    if (passes := settings.steps * settings.batch_size / len(train)) <= MANY_PASSES:
        return None
    steps, sync = max(1, 3 * len(train) // settings.batch_size), settings.sync
    is_short = sync is not None and steps < sync.every + sync.delay
    remedy = f"steps={steps}" + " and local_steps=None" * is_short
    return (
        f"the {settings.steps:,} steps pass {passes:,.0f} times over the {len(train):,} rows, "
        f"which the model may learn by heart; add records, or take 3 passes with {remedy}"
    )
