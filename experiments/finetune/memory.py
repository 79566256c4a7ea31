"""Asks XLA's CUDA compiler how much GPU memory fine-tuning needs, without a GPU or any weights.

Run: python -m experiments.finetune.memory   (needs jaxdec[huggingface,audit-cuda])

Writes memory.jsonl and updates the README's table. A model is a config.json with its sizes.
"""

import json
import pathlib
import tempfile
from typing import Any, NamedTuple

import jax

from configs import finetune
from experiments.study import markdown, read_lines, report, write_lines
from jaxdec.config.settings import resolve
from jaxdec.planning.audit import AHEAD_OF_TIME, audit, memory, targets
from jaxdec.run.build import build

HERE = pathlib.Path(__file__).parent
KEYS = """model_type vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads
    num_key_value_heads head_dim tie_word_embeddings"""
MODELS = {
    "SmolLM2-135M": ("llama", 49152, 576, 1536, 30, 9, 3, 64, True),
    "Llama-3.2-1B": ("llama", 128256, 2048, 8192, 16, 32, 8, 64, True),
    "Llama-3.2-3B": ("llama", 128256, 3072, 8192, 28, 24, 8, 128, True),
    "Llama-3.1-8B": ("llama", 128256, 4096, 14336, 32, 32, 8, 128, False),
}


class Case(NamedTuple):
    """A run, of which `simulated` nodes share a GPU."""

    model: str
    quantize: str | None
    rows: int
    tokens: int
    simulated: int = 1
    variant: str = "fast"
    dtype: str | None = None


CASES = (
    Case("SmolLM2-135M", None, 2, 2048, simulated=4, variant=""),
    Case("SmolLM2-135M", None, 2, 2048, simulated=4, dtype="float32"),
    Case("SmolLM2-135M", None, 2, 2048, simulated=4),
    Case("Llama-3.2-1B", None, 1, 8192),
    Case("Llama-3.2-3B", "nf4", 1, 2048),
    Case("Llama-3.1-8B", "nf4", 2, 2048),
    Case("Llama-3.1-8B", "nf4", 1, 8192),
)


def write_model(folder: pathlib.Path, name: str) -> None:
    config = dict(zip(KEYS.split(), MODELS[name], strict=True), max_position_embeddings=8192)
    (folder / "config.json").write_text(json.dumps(config))


def measure(case: Case, folder: pathlib.Path) -> dict[str, Any]:
    """Returns the peak bytes of a step that ends in an exchange, and of evaluation."""
    config = finetune.get_config(case.variant)
    config.nodes = max(case.simulated, 2)
    config.batch_size, config.data.context = case.rows * config.nodes, case.tokens
    config.model.pretrained, config.model.quantize = str(folder), case.quantize
    config.model.dtype = case.dtype or config.model.dtype
    target, phases = targets.find("cuda:a100:2x1"), [resolve(config).sync.every - 1]
    if case.simulated == 1:
        summary = audit(config, target, phases, compares=False, all_stages=True).memory
    else:
        summary = _simulated(config, target, phases)
    peaks = {"exchange": summary.peaks["step"], "evaluation": summary.peaks["evaluation"]}
    return case._asdict() | peaks | {"state": summary.state, "jax": jax.__version__}


def _simulated(config: Any, target: targets.Target, phases: list[int]) -> memory.Memory:
    """Compiles nodes that share a GPU, which `audit` does not offer."""
    config.lift = "simulate"
    run = build(config, abstract=True, devices=target.devices[:1])

    sharding = jax.sharding.SingleDeviceSharding(target.devices[0])
    state, batch = jax.tree.map(
        lambda x: x.update(sharding=sharding),
        (run.program.abstract_state(), run.program.abstract_batch()),
    )

    def buffers(lowered: jax.stages.Lowered) -> dict[str, int]:
        return memory.buffers(lowered.compile(AHEAD_OF_TIME["cuda"]))

    steps = [run.program.train_step().lower(state, batch, phase=phase) for phase in phases]
    test = jax.tree.map(lambda x: x.update(shape=(run.evaluator.rows, *x.shape[2:])), batch)
    lowered = run.evaluator.create().lower(state.params, state.statistics, test)
    evaluations = lowered["mean model"], lowered["node scores"]  # Scoring the mean takes less.
    steps = [*map(buffers, steps)]
    return memory.summarize(run.evaluator, target, steps, steps, [*map(buffers, evaluations)])


def tables() -> dict[str, str]:
    """Returns the README's table from memory.jsonl."""
    stages, rows = ["state", "exchange", "evaluation"], []
    for x in read_lines(HERE, "memory.jsonl"):
        weights = x["quantize"] or x["dtype"] or ("bfloat16" if x["variant"] else "float32")
        nodes = f"{x['simulated']} nodes × " if x["simulated"] > 1 else ""
        recipe = f"`finetune{':' * bool(x['variant'])}{x['variant']}`"
        start = [x["model"], recipe, weights, f"{nodes}{x['rows']} × {x['tokens']:,}"]
        rows.append([*start, *(f"{x[stage] / 1e9:.2f}" for stage in stages)])
    header = ["model", "recipe", "weights", "rows × tokens", "state", "step with an exchange"]
    return {"memory": markdown([*header, "evaluation"], rows)}


def main() -> None:
    lines = []
    for case in CASES:
        with tempfile.TemporaryDirectory() as folder:
            write_model(pathlib.Path(folder), case.model)
            lines.append(measure(case, pathlib.Path(folder)))
        print(lines[-1], flush=True)
    write_lines(HERE, lines, "memory.jsonl")
    report(HERE, tables())


if __name__ == "__main__":
    main()
