"""The models of `usual_models` in a PyTorch loop over the nodes. Arguments: MODEL [sweep]."""

import copy
import itertools
import json
import sys

import torch
from torch import nn

from experiments.cost import timing
from experiments.cost.usual_problems import CHARACTERS, LAPS, PROBLEMS, RATE, SWEEP, examples


def lenet() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
    )


def _normed(inputs: int, outputs: int, size: int, stride: int) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(convolution, nn.GroupNorm(2, outputs))


class Residual(nn.Module):
    """The basic block of a ResNet."""

    def __init__(self, inputs: int, outputs: int):
        super().__init__()
        stride = outputs // inputs
        self.first, self.second = (
            _normed(inputs, outputs, 3, stride),
            _normed(outputs, outputs, 3, 1),
        )
        self.shortcut = _normed(inputs, outputs, 1, 2) if stride > 1 else nn.Identity()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.shortcut(x) + self.second(self.first(x).relu())).relu()


def resnet(*, for_cifar: bool = False) -> nn.Module:
    widths = itertools.pairwise([64, 64, 64, 128, 128, 256, 256, 512, 512])
    size, stride = (3, 1) if for_cifar else (7, 2)
    return nn.Sequential(
        *(_normed(3, 64, size, stride), nn.ReLU()),
        nn.Identity() if for_cifar else nn.MaxPool2d(3, 2, 1),
        *itertools.starmap(Residual, widths),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)),
    )


class Lstm(nn.Module):
    """Two layers of 256 units."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(CHARACTERS, 8), nn.Linear(256, CHARACTERS)
        self.layers = nn.LSTM(8, 256, 2, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.layers(self.embed(x))[0])


MODELS = {"lenet": lenet, "resnet": resnet, "lstm": Lstm, "logistic": lambda: nn.Linear(60, 10)}


def train(name: str, graph: str, rate: float) -> dict[str, float]:
    """Runs D-PSGD, and returns its times."""
    (_, nodes, rows, _, lap), laps = PROBLEMS[name], timing.Laps()
    x, y = map(torch.as_tensor, examples(name).values())
    x, y = x.permute(0, 3, 1, 2) if x.ndim == 4 else x, y.long()
    first = MODELS[name]()
    models = [copy.deepcopy(first) for _ in range(nodes)]
    for step in range(1, LAPS * lap + 1):
        for model, chosen in zip(models, torch.randint(len(y), (nodes, rows)), strict=True):
            model.zero_grad()
            logits = model(x[chosen]).flatten(0, -2)
            nn.functional.cross_entropy(logits, y[chosen].flatten()).backward()
        with torch.no_grad():
            for leaves in zip(*(model.parameters() for model in models), strict=True):
                old = torch.stack(leaves)
                mean = old.mean(0) if graph == "complete" else None
                for i, leaf in enumerate(leaves):
                    if mean is None:
                        leaf.add_(old[i - 1]).add_(old[(i + 1) % nodes]).div_(3)
                    torch.add(leaf if mean is None else mean, leaf.grad, alpha=-rate, out=leaf)
        if step % lap == 0:
            laps(step)
    return laps.result() | {"parameters": sum(x.numel() for x in first.parameters())}


if __name__ == "__main__":
    for run in SWEEP if sys.argv[2:] else [("ring", RATE)]:
        print(json.dumps(train(sys.argv[1], *run)))
