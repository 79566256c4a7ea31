"""The torch baselines for simulated nodes: a loop over n models, optionally compiled or parallel.

`throughput.py` starts this script as a subprocess. It reads a number of steps from each line of its
input, runs them, and prints the seconds per step.
"""

import argparse
import itertools
import multiprocessing
import sys
import time
from collections.abc import Callable, Sequence

import torch
from torch import nn
from torch.nn import functional


class Cnn(nn.Module):
    """Two convolutions with pooling, and two dense layers."""

    def __init__(self) -> None:
        super().__init__()
        self.convs = nn.ModuleList(
            [nn.Conv2d(1, 32, 3, padding=1), nn.Conv2d(32, 64, 3, padding=1)]
        )
        self.dense = nn.Linear(64 * 7 * 7, 256)
        self.head = nn.Linear(256, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for conv in self.convs:
            x = functional.avg_pool2d(functional.relu(conv(x)), 2)
        return self.head(functional.relu(self.dense(x.flatten(1))))


class Residual(nn.Module):
    """Two convolutions, and a shortcut without parameters."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.first = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
        self.second = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False)
        self.norms = nn.ModuleList([nn.BatchNorm2d(outputs), nn.BatchNorm2d(outputs)])
        self.stride, self.new = stride, outputs - inputs

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = self.norms[1](self.second(functional.relu(self.norms[0](self.first(x)))))
        if self.new:
            x = functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.new))
        return functional.relu(x + y)


class ResNet20(nn.Module):
    """ResNet-20 for 32 × 32 images."""

    def __init__(self) -> None:
        super().__init__()
        widths = [16] * 4 + [32] * 3 + [64] * 3
        self.stem = nn.Sequential(
            nn.Conv2d(3, 16, 3, 1, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
        )
        self.residuals = nn.Sequential(
            *[Residual(i, o, 1 if i == o else 2) for i, o in itertools.pairwise(widths)]
        )
        self.head = nn.Linear(64, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.residuals(self.stem(x)).mean((2, 3)))


class Block(nn.Module):
    """A pre-norm transformer block."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList([nn.LayerNorm(width), nn.LayerNorm(width)])
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        batch, length, width = x.shape
        qkv = self.qkv(self.norms[0](x)).view(batch, length, 3, self.heads, -1)
        q, k, v = qkv.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, width))
        return x + self.down(functional.gelu(self.up(self.norms[1](x)), approximate="tanh"))


class Gpt(nn.Module):
    """A byte-level decoder with tied input and output embeddings."""

    def __init__(self, layers: int = 5, width: int = 128, heads: int = 4) -> None:
        super().__init__()
        self.embed, self.positions = nn.Embedding(256, width), nn.Embedding(256, width)
        self.blocks = nn.Sequential(*[Block(width, heads) for _ in range(layers)])
        self.norm = nn.LayerNorm(width)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.embed(tokens) + self.positions.weight[: tokens.shape[1]]
        return self.norm(self.blocks(x)) @ self.embed.weight.T


MODELS: dict[str, tuple[Callable[[], nn.Module], Sequence[int]]] = {
    "cnn": (Cnn, (32, 1, 28, 28)),
    "resnet20": (ResNet20, (16, 3, 32, 32)),
    "gpt": (Gpt, (2, 256)),
}


class Loop:
    """Computes each model's gradient, then averages pairs of models and applies Adam.

    Args:
      name: A key of `MODELS`.
      nodes: The number of models, a power of two.
      compiled: Whether to apply `torch.compile` to the model and its loss.
      workers: The number of processes that share the models, through shared memory.
    """

    def __init__(self, name: str, nodes: int, compiled: bool = False, workers: int = 1) -> None:
        torch.manual_seed(0)
        make, shape = MODELS[name]
        self.models = [make() for _ in range(nodes)]
        self.steps = [torch.optim.Adam(m.parameters(), 1e-3, fused=True) for m in self.models]
        if name == "gpt":
            self.inputs = self.labels = torch.randint(0, 256, (nodes, *shape))
        else:
            self.inputs = torch.randn(nodes, *shape)
            self.labels = torch.randint(0, 10, (nodes, shape[0]))
        self.taken = 0
        self._loss = torch.compile(_loss) if compiled else _loss
        context = multiprocessing.get_context("fork")
        self._workers, self._barrier = workers, context.Barrier(workers, timeout=900)
        if workers > 1:
            for model in self.models:
                model.share_memory()
        for worker in range(1, workers):
            context.Process(target=self._serve, args=(worker,), daemon=True).start()

    def step(self, worker: int = 0) -> None:
        """Runs one worker's share of a training step, and waits for the other workers."""
        own = range(worker, len(self.models), self._workers)
        self._barrier.wait()
        for i in own:
            self.steps[i].zero_grad()
            self._loss(self.models[i], self.inputs[i], self.labels[i]).backward()
        self._barrier.wait()
        self._average(worker)
        self._barrier.wait()
        for i in own:
            self.steps[i].step()
        self._barrier.wait()

    def _serve(self, worker: int) -> None:
        while True:
            self.step(worker)

    @torch.no_grad()
    def _average(self, worker: int) -> None:
        """Averages a worker's share of the pairs of the symmetric one-peer exponential graph."""
        n = len(self.models)
        if n == 1:
            return
        distance = 2 ** (self.taken % (n.bit_length() - 1))
        self.taken += 1
        for i in [i for i in range(n) if i < i ^ distance][worker :: self._workers]:
            mine, theirs = ([*self.models[j].parameters()] for j in (i, i ^ distance))
            torch._foreach_lerp_(mine, theirs, 0.5)
            torch._foreach_copy_(theirs, mine)


def _loss(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(model(x).flatten(0, -2), y.flatten())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("nodes", type=int)
    parser.add_argument("--compile", action="store_true", help="use torch.compile")
    parser.add_argument("--workers", type=int, default=1, help="single-threaded CPU processes")
    args = parser.parse_args()
    if args.workers > 1:
        torch.set_num_threads(1)
    loop = Loop(args.model, args.nodes, args.compile, args.workers)
    print(sum(x.numel() for x in loop.models[0].parameters()), flush=True)
    for line in sys.stdin:
        start = time.perf_counter()
        for _ in range(int(line)):
            loop.step()
        print((time.perf_counter() - start) / int(line), flush=True)


if __name__ == "__main__":
    main()
