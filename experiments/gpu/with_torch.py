"""Times a workload in PyTorch, with its batch on the device. Arguments: NAME SIZE.

Transformers and ResNet-50 are compiled, and compute in bfloat16. Several nodes are a loop over
their models, which is also timed as a CUDA graph.
"""

import time

BEGAN = time.perf_counter()  # The time to the first step includes the imports.

import functools
import sys
from collections.abc import Callable, Sequence

import torch
from torch.utils import _pytree as pytree

from experiments.gpu import torch_models, turns, workloads

STREAMS = 8  # In a CUDA graph, this many nodes may run side by side.


class Nodes:
    """The models of a workload, and their optimizer.

    `graph` is "ring" or "complete", and `rate` is the learning rate of momentum SGD.
    """

    def __init__(
        self,
        name: str,
        workload: workloads.Workload,
        device: str,
        graph: str = "ring",
        rate: float = 0.01,
    ):
        self.is_complete = graph == "complete"
        self.device, self.is_large = device, bool(workload.sizes) or name == "resnet50"
        self.clips = bool(workload.sizes) and name != "wmt"
        with torch.device(device):
            self.models = [torch_models.build(name, workload) for _ in range(workload.nodes)]
        for model in self.models if self.is_large and device == "cuda" else ():
            torch_models.compile_parts(model)
        self.batches = [_batch(name, workload, i, device) for i in range(workload.nodes)]
        # Like jaxdec's runs, language models average with one neighbour, and the others with two.
        self.neighbours = [self._weights(shift) for shift in ((1,) if workload.sizes else (1, -1))]
        self.weights = self._weights(0)
        if workload.sizes:
            options = {"fused": True, "capturable": device == "cuda"}
            self.optimizer = torch.optim.AdamW(self.weights, 1e-4, **options)
        else:
            self.optimizer = torch.optim.SGD(self.weights, rate, momentum=0.9, fused=True)

    def _weights(self, shift: int) -> list[torch.Tensor]:
        return [
            x for model in self.models[shift:] + self.models[:shift] for x in model.parameters()
        ]

    def step(self, streams: Sequence[torch.cuda.Stream] = ()) -> None:
        """Computes all gradients, updates the models, and averages each with its neighbours."""
        self.optimizer.zero_grad()
        for stream in streams:
            stream.wait_stream(torch.cuda.current_stream())
        for i, (model, batch) in enumerate(zip(self.models, self.batches, strict=True)):
            with torch.cuda.stream(streams[i % len(streams)] if streams else None):
                with torch.autocast(self.device, torch.bfloat16, self.is_large, False):
                    loss = model(batch["inputs"], batch["labels"])
                loss.backward()
                if self.clips:
                    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for stream in streams:
            torch.cuda.current_stream().wait_stream(stream)
        self.optimizer.step()
        if len(self.models) > 1:
            self.gossip()

    @torch.no_grad()
    def gossip(self) -> None:
        if self.is_complete:
            each = [list(model.parameters()) for model in self.models]
            mean = torch._foreach_div(functools.reduce(torch._foreach_add, each), len(each))
            torch._foreach_copy_(self.weights, list(mean) * len(each))
            return
        received = functools.reduce(torch._foreach_add, self.neighbours)
        if len(self.neighbours) == 1:
            received = torch._foreach_mul(received, 1)  # The next line changes its inputs.
        torch._foreach_add_(self.weights, received)
        torch._foreach_div_(self.weights, 1 + len(self.neighbours))

    def wait(self) -> None:
        if self.device == "cuda":
            torch.cuda.synchronize()

    def as_graph(self) -> Callable[[], None]:
        """Returns a function that replays a step as one CUDA graph, after taking one step."""
        streams, graph = [torch.cuda.Stream() for _ in range(STREAMS)], torch.cuda.CUDAGraph()
        torch.cuda.empty_cache()  # Each stream has its own pool of memory.
        self.step(streams := () if self.is_large else streams)
        self.optimizer.zero_grad()
        with torch.cuda.graph(graph):
            self.step(streams)
        return graph.replay

    def times(self, step: Callable[[], None]) -> list[float]:
        """Returns the milliseconds per step in each window."""

        def timed(count: int) -> float:
            began = time.perf_counter()
            for _ in range(count):
                step()
            self.wait()
            return 1e3 * (time.perf_counter() - began) / count

        count = max(3, round(1e3 * turns.WINDOW_SECONDS / timed(1)))
        return [timed(count) for _ in range(turns.WINDOWS)]


def _batch(name: str, workload: workloads.Workload, node: int, device: str) -> dict:
    def on_device(x: object) -> torch.Tensor:
        x = torch.as_tensor(x, device=device).chunk(workload.nodes)[node]
        return x.long() if x.dtype == torch.int32 else x

    return pytree.tree_map(on_device, workloads.examples(name, workload, steps=1))


def set_up(size: str) -> str:
    """Sets PyTorch's options, and returns the device. Only a rehearsal may use the CPU."""
    has_gpu = torch.cuda.is_available()
    if not (has_gpu or size == "small"):
        sys.exit(f"torch {torch.__version__} finds no GPU; install a build for your CUDA driver")
    torch.backends.cudnn.benchmark = True
    torch.set_float32_matmul_precision("high")  # This allows TF32, as JAX does.
    return "cuda" if has_gpu else "cpu"


def main(name: str, size: str) -> None:
    sys.stdout = sys.stderr
    nodes = Nodes(name, workloads.get(name, size == "small"), set_up(size))
    nodes.step()
    nodes.wait()
    turns.report(first_step_s=time.perf_counter() - BEGAN, torch=torch.__version__)
    torch.cuda.empty_cache()
    nodes.step()
    profile = torch.profiler.profile(activities=torch.profiler.supported_activities())
    with turns.alone():
        times = nodes.times(nodes.step)
        profile.start()
        nodes.step()
        nodes.wait()
    profile.stop()
    on_gpu = [
        x for x in profile.events() if x.device_type.name == "CUDA" and not x.is_user_annotation
    ]
    turns.report(
        ms=times,
        gigabytes=torch.cuda.max_memory_allocated() / 1e9,
        parameters=sum(x.numel() for x in nodes.models[0].parameters()),
        **turns.slowest([(x.name, x.device_time / 1e3) for x in on_gpu], steps=1),
    )
    if nodes.device == "cuda" and len(nodes.models) > 1:
        replay = nodes.as_graph()
        with turns.alone():
            times = nodes.times(replay)
        turns.report(graph_ms=times)


if __name__ == "__main__":
    main(*sys.argv[1:])
