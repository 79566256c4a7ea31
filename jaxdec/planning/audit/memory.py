"""Peak device memory in initialization, training and evaluation, and advice on reducing it."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jaxdec.distributed.gpu_memory import FRACTION, MAX_FRACTION
from jaxdec.distributed.gpus import DEFAULT_FRACTION
from jaxdec.planning.audit.targets import Target
from jaxdec.run import precision
from jaxdec.run.evaluator import Evaluator
from jaxdec.xla.compiled.footprint import Buffers, buffers, peak

__all__ = ["Memory", "buffers", "peak", "summarize"]


class Memory(NamedTuple):
    """The memory that a run needs on each device.

    Attributes:
      peaks: the peak bytes of "initialization", "step" and, if there is test data, "evaluation".
      state: the bytes of the parameters, the optimizer state and one batch.
      available: the bytes that JAX can use by default, or None for a CPU target.
      advice: suggested config changes for each entry of `peaks` that exceeds `available`.
    """

    peaks: dict[str, int]
    state: int
    available: int | None
    advice: list[str]


def summarize(
    evaluator: Evaluator,
    target: Target,
    initialization: Sequence[Buffers],
    steps: Sequence[Buffers],
    evaluation: Sequence[Buffers],
) -> Memory:
    """Returns the peak memory per device during initialization, training and evaluation.

    `initialization`, `steps` and `evaluation` list the buffer sizes that XLA reports for each
    compiled program of that stage. The programs run one at a time. Every peak includes the whole
    training state. The peak of evaluation also includes the outputs of all evaluation programs,
    such as the mean model.
    """
    state = max(step["argument"] for step in steps)

    def beside(resident: int, executables: Sequence[Buffers]) -> int:
        return max(max(resident + each["temporary"], peak(each)) for each in executables)

    peaks = {"initialization": beside(state, initialization), "step": max(map(peak, steps))}
    if evaluation:
        peaks["evaluation"] = beside(state + sum(each["output"] for each in evaluation), evaluation)
    capacity = target.chip.memory
    if capacity is None:
        return Memory(peaks, state, None, [])
    is_gpu = target.platform == "cuda"
    available = int(capacity * DEFAULT_FRACTION) if is_gpu else capacity
    advice = []
    for stage, needed in peaks.items():
        if needed <= available:
            continue
        remedies = list(_activation_remedies(evaluator, stage)) if state < available else []
        if is_gpu and needed <= MAX_FRACTION * capacity:
            remedies.insert(0, f"{FRACTION}={MAX_FRACTION}")
        program = evaluator.program
        if program.origin and program.origin.lora_rank and program.origin.quantize != "nf4":
            remedies.append("config.model.quantize=nf4")
        sharding = f"a config.mesh.model above {program.settings.mesh.model}, to shard the model"
        remedies.append(
            "fewer config.nodes" if program.placement.nodes_per_device > 1 else sharding
        )
        advice.append(
            f"The {stage} will not fit: it needs {needed / 1e9:.3g} GB per device, and "
            f"{available / 1e9:.3g} GB are available. Try {', or '.join(remedies)}."
        )
    return Memory(peaks, state, available, advice)


def _activation_remedies(evaluator: Evaluator, stage: str) -> Iterator[str]:
    """Yields config changes that would save temporary memory in `stage`, "step" or "evaluation"."""
    config, shards = evaluator.program.settings.config, evaluator.program.settings.mesh.batch_shards
    if stage == "evaluation" and evaluator.rows > shards:
        yield f"a config.eval_batch below {evaluator.rows}"
    if stage != "step":
        return
    name = config.model.name if config.task.file is None else None
    if name in ("gpt", "transformer") and not config.model.remat:
        yield "config.model.remat=True"
    is_fsdp = config.mesh.model > 1 and config.model_parallel == "fsdp"
    if name == "gpt" and is_fsdp and not config.model.scan_layers:
        yield "config.model.scan_layers=True"
    if name not in (None, "mlp") and config.model.dtype in (None, "float32"):
        yield f"config.model.dtype={precision.half_dtype(evaluator.program.placement.device)}"
    rows = config.batch_size // config.nodes // shards
    if more := [n for n in range(config.accumulate + 1, rows + 1) if rows % n == 0]:
        yield f"config.accumulate={more[0]}"
