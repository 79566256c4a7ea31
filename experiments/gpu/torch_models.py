"""The workloads' models in PyTorch. Each is called with inputs and labels, and returns its loss."""

import itertools
from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments.cost import throughput_torch, usual_torch
from experiments.gpu.workloads import SENTENCE, Sizes, Workload


def _attend(q: Tensor, k: Tensor, v: Tensor, **options: object) -> Tensor:
    """Takes [batch, length, heads, size], and returns [batch, length, heads × size]."""
    heads_first = (x.transpose(1, 2) for x in (q, k, v))
    return (
        functional.scaled_dot_product_attention(*heads_first, **options).transpose(1, 2).flatten(2)
    )


def _rotate(x: Tensor, turn: Tensor) -> Tensor:
    (first, second), (cos, sin) = x.chunk(2, -1), turn
    return torch.cat([first * cos - second * sin, second * cos + first * sin], -1).to(x.dtype)


class Block(nn.Module):
    """A block of GPT-2 or Llama."""

    def __init__(self, x: Sizes):
        super().__init__()
        self.is_llama, self.heads = x.style == "llama", (x.heads, x.kv_heads, x.kv_heads)
        norm, bias = nn.RMSNorm if self.is_llama else nn.LayerNorm, not self.is_llama
        self.norms = nn.ModuleList([norm(x.width), norm(x.width)])
        self.qkv = nn.Linear(x.width, sum(self.heads) * x.width // x.heads, bias)
        self.out = nn.Linear(x.width, x.width, bias)
        self.up = nn.Linear(x.width, (2 if self.is_llama else 1) * x.mlp, bias)
        self.down = nn.Linear(x.mlp, x.width, bias)

    def forward(self, x: Tensor, turn: Tensor) -> Tensor:
        qkv = self.qkv(self.norms[0](x)).unflatten(2, (sum(self.heads), -1))
        q, k, v = qkv.split(self.heads, 2)
        if self.is_llama:
            q, k = _rotate(q, turn), _rotate(k, turn)
        x = x + self.out(_attend(q, k, v, is_causal=True, enable_gqa=q.shape != k.shape))
        hidden = self.up(self.norms[1](x))
        if not self.is_llama:
            return x + self.down(functional.gelu(hidden, approximate="tanh"))
        gate, hidden = hidden.chunk(2, -1)
        return x + self.down(functional.silu(gate) * hidden)


class Head(nn.Module):
    """A language model's last norm, its output layer and its loss."""

    def __init__(self, norm: nn.Module, weight: Tensor, smoothing: float = 0.0):
        super().__init__()
        self.norm, self.weight, self.smoothing = norm, weight, smoothing

    def forward(self, x: Tensor, labels: Tensor) -> Tensor:
        logits = functional.linear(self.norm(x), self.weight).flatten(0, 1)
        return functional.cross_entropy(logits, labels.flatten(), label_smoothing=self.smoothing)


def _embedding(rows: int, width: int) -> nn.Parameter:
    return nn.Parameter(0.02 * torch.randn(rows, width))


class Gpt(nn.Module):
    """GPT-2 or Llama."""

    def __init__(self, x: Sizes, length: int):
        super().__init__()
        is_llama, half = x.style == "llama", x.width // x.heads // 2
        self.embedding = _embedding(x.vocabulary, x.width)
        self.positions = None if is_llama else _embedding(length, x.width)
        self.blocks = nn.ModuleList(Block(x) for _ in range(x.layers))
        output = self.embedding if x.tie_embeddings else _embedding(x.vocabulary, x.width)
        self.head = Head((nn.RMSNorm if is_llama else nn.LayerNorm)(x.width), output)
        angles = torch.outer(torch.arange(length), 10_000 ** (-torch.arange(half) / half))[:, None]
        self.turn = nn.Buffer(torch.stack([angles.cos(), angles.sin()]))

    def forward(self, tokens: Tensor, labels: Tensor) -> Tensor:
        x = functional.embedding(tokens, self.embedding)
        if self.positions is not None:
            x = x + self.positions
        for block in self.blocks:
            x = block(x, self.turn)
        return self.head(x, labels)


class Attention(nn.Module):
    """The attention of the original transformer, with its dropout, residual and norm."""

    def __init__(self, x: Sizes):
        super().__init__()
        self.heads, self.norm = x.heads, nn.LayerNorm(x.width)
        self.query, self.out = (nn.Linear(x.width, x.width, False) for _ in range(2))
        self.key_value = nn.Linear(x.width, 2 * x.width, False)

    def forward(self, x: Tensor, memory: Tensor, seen: Tensor) -> Tensor:
        q = self.query(x).unflatten(2, (self.heads, -1))
        k, v = self.key_value(memory).unflatten(2, (2, self.heads, -1)).unbind(2)
        return self.norm(x + functional.dropout(self.out(_attend(q, k, v, attn_mask=seen)), 0.1))


class Layer(nn.Module):
    """A layer of the original transformer's encoder or decoder."""

    def __init__(self, x: Sizes, decodes: bool):
        super().__init__()
        self.own, self.cross = Attention(x), Attention(x) if decodes else None
        self.mlp = nn.Sequential(
            nn.Linear(x.width, x.mlp), nn.ReLU(), nn.Linear(x.mlp, x.width), nn.Dropout(0.1)
        )
        self.norm = nn.LayerNorm(x.width)

    def forward(self, x: Tensor, seen: Tensor, *source: Tensor) -> Tensor:
        x = self.own(x, x, seen)
        if self.cross is not None:
            x = self.cross(x, *source)
        return self.norm(x + self.mlp(x))


class Transformer(nn.Module):
    """The original transformer, for packed rows."""

    def __init__(self, x: Sizes, length: int):
        super().__init__()
        self.embedding = _embedding(x.vocabulary, x.width)
        self.encoder = nn.ModuleList(Layer(x, False) for _ in range(x.layers))
        self.decoder = nn.ModuleList(Layer(x, True) for _ in range(x.layers))
        self.head = Head(nn.Identity(), self.embedding, smoothing=0.1)
        frequencies = 10_000 ** (-torch.arange(0, x.width, 2) / x.width)
        angles = torch.outer(torch.arange(length) % SENTENCE, frequencies)
        self.sinusoids = nn.Buffer(torch.stack([angles.sin(), angles.cos()], -1).flatten(1))

    def forward(self, inputs: Mapping[str, Tensor], labels: Tensor) -> Tensor:
        def embedded(side: str) -> Tensor:
            x = functional.embedding(inputs[side], self.embedding) * self.embedding.shape[1] ** 0.5
            return functional.dropout(x + self.sinusoids, 0.1)

        def seen(queries: str, keys: str) -> Tensor:
            return (
                inputs[f"{queries}_segments"][:, None, :, None]
                == inputs[f"{keys}_segments"][:, None, None]
            )

        memory, x, own = embedded("source"), embedded("target"), seen("source", "source")
        for layer in self.encoder:
            memory = layer(memory, own)
        causal, cross = seen("target", "target").tril(), seen("target", "source")
        for layer in self.decoder:
            x = layer(x, causal, memory, cross)
        return self.head(x, labels)


def _normed(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class Bottleneck(nn.Module):
    """A block of ResNet-50."""

    def __init__(self, inputs: int, outputs: int):
        super().__init__()
        inner, stride = outputs // 4, 2 if outputs == 2 * inputs else 1
        self.layers = nn.Sequential(
            *(_normed(inputs, inner, 1), nn.ReLU(), _normed(inner, inner, 3, stride), nn.ReLU()),
            _normed(inner, outputs, 1),
        )
        self.shortcut = nn.Identity() if inputs == outputs else _normed(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return (self.layers(x) + self.shortcut(x)).relu()


def _resnet50() -> nn.Module:
    widths = [64] + [256] * 3 + [512] * 4 + [1024] * 6 + [2048] * 3
    return nn.Sequential(
        *(_normed(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)),
        *itertools.starmap(Bottleneck, itertools.pairwise(widths)),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(2048, 1000)),
    )


class Classifier(nn.Module):
    """A network and its cross-entropy. Images have their channels last."""

    def __init__(self, network: nn.Module):
        super().__init__()
        self.network = network

    def forward(self, x: Tensor, labels: Tensor) -> Tensor:
        x = x / 64 - 2 if x.dtype == torch.uint8 else x
        logits = self.network(x.permute(0, 3, 1, 2) if x.ndim == 4 else x)
        return functional.cross_entropy(logits.flatten(0, -2), labels.flatten())


NETWORKS = {
    "resnet50": _resnet50,
    "resnet18": lambda: usual_torch.resnet(for_cifar=True),
    "resnet20": throughput_torch.ResNet20,
    "lstm": usual_torch.Lstm,
    "lenet": usual_torch.lenet,
}


def build(name: str, workload: Workload) -> nn.Module:
    """Returns a workload's model."""
    if workload.sizes is None:
        return Classifier(NETWORKS[name]()).to(memory_format=torch.channels_last)
    return (Transformer if name == "wmt" else Gpt)(workload.sizes, *workload.shape)


def compile_parts(model: nn.Module) -> None:
    """Applies `torch.compile`. A transformer's equal blocks are compiled once, to save minutes."""
    for part in model.modules():
        if isinstance(part, Block | Layer | Head | Classifier):
            part.compile()
