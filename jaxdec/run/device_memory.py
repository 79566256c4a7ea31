"""Checks that a training step fits on its device, and gives a remedy whenever memory runs out."""

import contextlib
import copy
import math
import re
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec._arrays import default_device, tree_bytes
from jaxdec.config import factories
from jaxdec.console import if_slow, screen
from jaxdec.data import conversations
from jaxdec.distributed import engine_table, gpu_memory, hosts
from jaxdec.errors import ConfigError, DeviceMemoryError, flag, setting, warn
from jaxdec.gossip import references
from jaxdec.run import peer_step, precision
from jaxdec.run.evaluator import Evaluator
from jaxdec.run.gradient import make_gradient
from jaxdec.run.program import Program, weight_bytes
from jaxdec.run.run import Run
from jaxdec.workdir.state import state_shapes
from jaxdec.xla.calls import cache, determinism
from jaxdec.xla.calls.dispatch import PhasedJit
from jaxdec.xla.compiled.footprint import buffers, peak
from jaxdec.xla.platforms import host_device
from jaxdec.xla.simulation.per_node import SimulatedFunction

_SHORTEST_ROW = 256
_TINY = 2**-12  # A share of the memory so small that no ordinary step would exceed the rest.
# The words of XLA's allocators for CPUs, GPUs and TPUs, of CUDA, and of cuDNN and cuBLAS.
_OUT_OF_MEMORY = re.compile(r"(?i)out.of.memory|Attempting to (allocate|reserve)|_ALLOC_FAILED")


def limit() -> int | None:
    """Returns the bytes that a step can rely on, or None if the device has no limit, like a CPU.

    The processes of one program must decide alike, so only `check` heeds what others leave them.
    """
    room = _room()
    return room.usable if jax.process_count() == 1 else room.share


def _room(program: Program | None = None) -> gpu_memory.Room:
    """Returns the memory of the default accelerator, or of the fullest of a program's mesh."""
    if program is not None and (mesh := program.placement.mesh) is not None:
        own = [x for x in jax.local_devices() if x in mesh.devices]
        if rooms := [gpu_memory.room(x) for x in own]:
            return min(rooms, key=lambda room: room.left)
    device = default_device()
    is_accelerator = device.platform == jax.default_backend()
    return gpu_memory.room(device if is_accelerator else jax.local_devices()[0])


def free() -> float:
    """Returns the bytes below `limit` that hold no array."""
    return (limit() or math.inf) - (_room().device.memory_stats() or {}).get("bytes_in_use", 0)


def room_for(tree: Any) -> contextlib.AbstractContextManager[Any]:
    """Makes the CPU the default device, if a copy of `tree` would nearly fill the usual one."""
    has_room = tree_bytes(tree) <= gpu_memory.MAX_FRACTION * max(free(), 0)
    return contextlib.nullcontext() if has_room else jax.default_device(host_device())


@contextlib.contextmanager
def _explained(
    activity: str, remedy: Callable[[], str], program: Program | None = None
) -> Iterator[None]:
    """Raises a `DeviceMemoryError` if the memory runs out. The innermost block names the remedy.

    JAX reports a failed allocation only when a result is read, which the block must do.
    """
    try:
        yield
    except Exception as error:
        cause = error.__cause__ if type(error) is Exception else error  # Orbax wraps errors so.
        if not (
            isinstance(cause, jax.errors.JaxRuntimeError) and _OUT_OF_MEMORY.search(str(cause))
        ):
            raise
        size = re.search(r"allocat\w+ ([\d.]+ ?(?:[KMGT]i?B?|bytes))", str(cause))
        asked = f", when it needed another {size[1]}" if size else ""
        room = _room(program)
        may_grow = jax.default_backend() == "gpu" and room.gain > 1
        more = f"; if little is missing, set {room.setting}" * may_grow
        raise DeviceMemoryError(
            f"the device ran out of memory {activity}{asked}{_crowding(room)}; {remedy()}{more}"
        ) from error


def _crowding(room: gpu_memory.Room) -> str:
    """Returns the rest of a message about too little memory, if other processes are a cause."""
    return (
        f", while other processes use {room.device}; end them, or select a free GPU with "
        "CUDA_VISIBLE_DEVICES"
    ) * room.is_crowded


@contextlib.contextmanager
def explaining_model() -> Iterator[None]:
    """Explains a lack of memory while a model is built or read."""
    with _explained("for the model", lambda: "shard it with mesh.model, or use a smaller one"):
        yield


def explaining_state(program: Program) -> contextlib.AbstractContextManager[None]:
    """Explains a lack of memory while the nodes' state is created, restored or collected."""
    return _explained(
        f"for the models and optimizer states of nodes={program.settings.nodes}",
        lambda: f"{_for_copies(program)}, and delete the arrays of earlier runs",
        program,
    )


def explaining_step(program: Program) -> contextlib.AbstractContextManager[None]:
    """Explains a lack of memory while steps are compiled or taken."""
    settings = program.settings
    return _explained(
        f"in training with batch_size={settings.batch_size} and accumulate={settings.accumulate}",
        lambda: _for_step(program),
        program,
    )


def explaining_evaluation(evaluator: Evaluator) -> contextlib.AbstractContextManager[None]:
    """Explains a lack of memory while models are evaluated."""

    def remedy() -> str:
        dataset = evaluator.data.dataset
        if any(isinstance(x, list) for x in dataset.test_sets.values()):  # They are not resized.
            return "let test yield smaller batches"
        if not (dataset.test_sets or dataset.own_test_sets) or evaluator.rows == 1:
            return _for_copies(evaluator.program)
        return f"repeat the run with a smaller eval_batch than {evaluator.rows}"

    return _explained("in an evaluation", remedy, evaluator.program)


def explaining_function(field: str) -> contextlib.AbstractContextManager[None]:
    """Explains a lack of memory in the functions that the user has passed as `field`."""
    return _explained(f"in {field}", lambda: "apply the model to fewer examples at a time there")


def _for_copies(program: Program, *first: str) -> str:
    """Returns a remedy with the changes `first`, and those that save copies of the model."""
    settings, remedies = program.settings, [*first, *["fewer nodes"] * _shares_device(program)]
    if settings.has_references and (count := references.plan(program.topology).slots) > 1:
        remedies.append(
            f"a graph with fewer than {count} neighbours (each costs a copy of the model)"
        )
    remedies += ["gossip_momentum=None"] * (settings.gossip_momentum is not None)
    if engine_table.Feature.SHARDED_MODEL in settings.traits.features:
        remedies.append("mesh.model to shard the model")
    return f"try {', '.join([*remedies, 'or ' * bool(remedies)])}a smaller model"


def _for_step(program: Program) -> str:
    """Returns the remedy for a step that does not fit."""
    settings, is_shared = program.settings, _shares_device(program)
    if program.origin is not None:
        return (
            f"try the model's remat=True, dtype={_half_dtype(program)!r} and quantize='nf4', a "
            f"larger accumulate, {'fewer nodes, ' * is_shared}or shorter rows, which cut the end "
            "off longer conversations"
        )
    remedies = ["a larger accumulate", "a smaller batch_size"]
    takes_turns = settings.vmapped is False or program.placement.group == 1
    remedies += ["vmapped=False"] * (is_shared and not takes_turns)
    if settings.model_name in ("gpt", "transformer"):
        remedies += [f"{setting('model.remat')}=True"] * (not settings.config.model.remat)
    return _for_copies(program, *remedies)


def step_bytes(program: Program) -> float:
    """Returns the bytes on each device for a step of `program`, whose weights may be shapes.

    If the engine's step is several programs, the figure is that of a node's gradient and optimizer
    state, divided evenly over the node's devices. It is infinite if the compiler runs out of memory
    itself, as it may when it times kernels on real arrays.
    """
    try:
        with explaining_step(program):
            return _planned_bytes(program)
    except DeviceMemoryError:
        return math.inf


def _planned_bytes(program: Program) -> int:
    settings, model = program.settings, program.model
    if settings.traits.is_one_program:
        return largest_step_bytes(program, program.phases[:1])
    if settings.traits.uses_hub:
        with report_compilation():
            return peak(buffers(peer_step.lower(program).compile()))
    longest = program.abstract_batch(program.batch_shapes - 1)
    batch = jax.tree.map(lambda x: x.update(shape=x.shape[1:], sharding=None), longest)
    arrays = jax.eval_shape(lambda *x: x, model.params, model.statistics, model.frozen)
    gradient = determinism.jit(make_gradient(program.objective, accumulate=settings.accumulate))
    with report_compilation():
        compiled = gradient.lower(*arrays, batch, jax.random.key(0)).compile()
    # Asynchronous workers keep the optimizer state in host memory.
    has_workers = settings.traits.has_workers
    state = () if has_workers else state_shapes(program.tx, model.params, program.gossip)
    return (peak(buffers(compiled)) + tree_bytes(state)) // settings.mesh.devices_per_node


def largest_step_bytes(program: Program, phases: Iterable[Any]) -> int:
    """Returns the bytes for the largest of some steps, which then need no second compilation."""
    phases = sorted(set(phases))
    step, inputs = _largest_step(program)
    sizes = []
    for i, phase in enumerate(phases, 1):
        with report_compilation(i, len(phases)):
            if cache.is_shared():
                _compile_once([program.lower_packed(phase, x) for x in range(program.batch_shapes)])
            sizes.append(step.peak_memory(*inputs, phase=phase))
    return max(sizes)


def first_step_bytes(program: Program) -> int:
    """Like `largest_step_bytes` for the first step, in one process and without a message."""
    step, inputs = _largest_step(program)
    return step.peak_memory(*inputs, phase=program.phases[0])


def report_compilation(number: int = 1, count: int = 1) -> contextlib.AbstractContextManager[None]:
    """Reports the compilation of one of a run's `count` steps, if it takes long."""
    say = screen(quiet=jax.process_index() > 0).print
    return if_slow(say, f"compiling step {number} of {count}")


def _largest_step(program: Program) -> tuple[PhasedJit, tuple[Any, ...]]:
    """Returns the function that training calls, and its arguments with the longest batch."""
    step = program.train_step()
    state = step.pack(program.abstract_state())
    batch = program.step_batch(program.batch_shapes - 1)
    return step.jitted_for(state), (state, batch, *step.abstract_others())


def _compile_once(steps: list[jax.stages.Lowered]) -> None:
    """Compiles on process 0 while the others wait, so that they find its programs in the cache.

    Their own autotuning might round differently, or reorder collectives (openxla/xla#7716).
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("default", ".* persistent compilation cache")
        for step in steps if jax.process_index() == 0 else ():
            step.compile()
    hosts.barrier()


def is_tiny(program: Program) -> bool:
    """Returns whether a run needs no `check`, whose compilation would slow down a sweep."""
    inputs = weight_bytes(program.model, program.placement.n) + tree_bytes(program.abstract_batch())
    return inputs < _TINY * (limit() or math.inf)


def weights_fit(program: Program) -> bool:
    """Returns whether a device can hold its share of the weights. This compiles nothing."""
    size = weight_bytes(program.model, program.placement.nodes_per_device)
    return size / program.model_shards <= (_room().grown or limit() or math.inf)


def _may_fit_beyond_limit(program: Program, size: float, room: gpu_memory.Room) -> bool:
    """Returns whether a step may fit once the pool grows. Its temporaries are a single block."""
    if size > min(room.grown, room.left):
        return False
    if not program.settings.traits.is_one_program:
        return True
    step, inputs = _largest_step(program)
    phase = program.phases[0]
    if isinstance(step, SimulatedFunction) and not step.is_one_program(*inputs, phase=phase):
        return True
    block = buffers(step.lower(*inputs, phase=phase).compile())["temporary"]
    return block <= max(room.usable or 0, room.pool)


def check(
    program: Program,
    outline: Callable[[ConfigDict], Run] | None = None,
    *,
    size: float | None = None,
) -> None:
    """Raises a `DeviceMemoryError` if a step does not fit on its device, or warns if unsure.

    Args:
      program: A run on devices that have a `limit`.
      outline: Builds the run of a changed config for a published model, without its weights.
        With it, the error names settings that are known to fit.
      size: The bytes of the step, by default `step_bytes(run)`.
    """
    size, room = size or step_bytes(program), _room(program)
    available = room.usable if room.is_crowded else limit()
    if available is None or size <= available:
        return
    is_tpu = jax.default_backend() == "tpu"
    most = available if is_tpu else available * room.gain
    problem = f"a step needs {_gb(size)} on each device, but JAX may use {_gb(available)}"
    if math.isinf(size):
        problem = f"compiling a step takes more than the {_gb(available)} that JAX may use"
    if not (is_tpu or room.is_crowded):
        problem += f", which is {100 * gpu_memory.fraction():.0f} % of its memory"
    if _may_fit_beyond_limit(program, size, room):
        remedy = f"set {room.setting}" if size <= most else "try a larger accumulate or mesh.model"
        warn(f"{problem}, and the rest only in pieces; if the memory runs out, {remedy}")
        return
    if size <= most:
        raise DeviceMemoryError(f"{problem}; set {room.setting}")
    problem += _crowding(room)
    # The processes of one program compile together, and might not agree on when to stop.
    if program.origin is None or outline is None or jax.process_count() > 1:
        raise DeviceMemoryError(f"{problem}; {_for_step(program)}")
    screen().print(f"{problem}; compiling other settings to find some that fit", soft_wrap=True)
    config, changes = program.settings.config.copy_and_resolve_references(), dict[str, Any]()
    for change in _savings(program):
        candidate = copy.deepcopy(config)
        candidate.update_from_flattened_dict(change)
        try:
            changed = outline(candidate)
        except ConfigError:  # Other settings, such as the graph, may need more nodes.
            continue
        config = candidate
        changes |= change
        if tree_bytes(changed.program.model.frozen) / changed.program.model_shards > most:
            continue
        if (size := step_bytes(changed.program)) <= most:
            flags = " ".join(f"{flag(setting(field))}={value}" for field, value in changes.items())
            also = f" and {room.setting}" if size > available else ""
            cut = _cut(program.settings.config, config) if "data.context" in changes else ""
            raise DeviceMemoryError(f"{problem}; it needs {_gb(size)} with {flags}{also}{cut}")
    raise DeviceMemoryError(
        f"{problem}, and no setting saves enough; use a smaller {setting('model.pretrained')}, or "
        f"{setting('mesh.model')} to shard the model over several devices"
    )


def _half_dtype(program: Program) -> str:
    """Returns the dtype to suggest. Peers do not scale the loss, which float16 needs."""
    is_peer = program.settings.traits.uses_hub
    return "bfloat16" if is_peer else precision.half_dtype(program.placement.device)


def _savings(program: Program) -> Iterator[dict[str, Any]]:
    """Yields changes to the config that save memory, beginning with those that cost the least."""
    settings = program.settings
    config, origin = settings.config, program.origin
    assert origin is not None
    if not config.model.remat:
        yield {"model.remat": True}
    if (rows := settings.node_batch_size // settings.mesh.batch_shards) > config.accumulate:
        yield {"accumulate": rows}
    if origin.dtype == "float32":
        yield {"model.dtype": _half_dtype(program)}
    if not origin.lora_rank:
        yield {"model.lora_rank": 8}
    if origin.quantize is None:
        yield {"model.quantize": "int8"}
    if origin.quantize != "nf4":
        yield {"model.quantize": "nf4"}
    nodes = settings.nodes
    while _shares_device(program) and (nodes := nodes // 2):
        yield {"nodes": nodes, "batch_size": nodes * settings.node_batch_size}
    context = config.data.context
    while (context := context // 2) >= _SHORTEST_ROW:
        yield {"data.context": context}


def _shares_device(program: Program) -> bool:
    """Returns whether one step computes several nodes on one device."""
    return program.settings.traits.is_one_program and program.placement.nodes_per_device > 1


def _cut(config: ConfigDict, shorter: ConfigDict) -> str:
    """Says how much of the data to learn the rows of the config `shorter` would lose."""

    def learned(config: ConfigDict) -> int:
        dataset = factories.make_dataset(config)
        splits = (x.take(np.arange(len(x))) for x in (dataset.train, dataset.test))
        return sum(int((x["labels"] >= 0).sum()) for x in splits)

    if config.data.name != conversations.NAME or config.data.synthetic:
        return ""
    before = learned(config)
    try:
        lost = before - learned(shorter)
    except ConfigError:  # A split has nothing left to learn.
        return ", but such rows cut off nearly all answers"
    if lost <= 0:
        return "; such rows cut off nothing that is learned"
    return f", but such rows cut off {lost:,} of the {before:,} tokens to learn"


def _gb(size: float) -> str:
    return f"{size / 1e9:.3g} GB"
