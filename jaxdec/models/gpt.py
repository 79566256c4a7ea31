"""A decoder-only transformer with the architecture of GPT-2, Llama or Gemma 3."""

import dataclasses
import functools
import math
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.typing import DTypeLike

from jaxdec.models import attention, blocks, node_mesh
from jaxdec.models.remat import remat
from jaxdec.models.scan import LayerStack
from jaxdec.models.tied import tied_logits

STYLES = ("gpt2", "llama", "gemma3")


class RopeScaling(NamedTuple):
    """Llama 3's extension of rotary embeddings to long contexts, with transformers' names.

    A frequency is divided by `factor` if it completes fewer than `low_freq_factor` turns within the
    original context. It is kept if it completes more than `high_freq_factor`, and interpolated in
    between.
    """

    factor: float
    low_freq_factor: float
    high_freq_factor: float
    original_max_position_embeddings: int


class LayerKind(NamedTuple):
    """How one block attends, in a model whose blocks differ.

    Attributes:
      window: The most tokens that a token sees, including itself, or None for no limit.
      rope_base: The base of the rotary embeddings, or None for a block without them.
      rope_scaling: The scaling of their frequencies.
    """

    window: int | None
    rope_base: float | None
    rope_scaling: RopeScaling | None = None


@dataclasses.dataclass(frozen=True)
class Origin:
    """The arguments with which `from_pretrained` loads a model's initial parameters again."""

    name: str
    revision: str
    lora_rank: int
    dtype: str
    scan_layers: bool
    quantize: str | None = None
    base: str | None = None


class Gpt(nnx.Module):
    """A decoder-only transformer with pre-norm blocks.

    The tokens are embedded as x. Each block adds attention(norm(x)) to x, and then adds
    mlp(norm(x)). By default, the logits are norm(x) Eᵀ, where E is the embedding matrix.

    The style "gpt2" uses LayerNorm, learned positions, GELU (tanh) and biases. At the default size,
    it has 124,439,808 parameters for a sequence length of 1024 and a vocabulary of 50257. The style
    "llama" uses RMSNorm, rotary positions, SwiGLU and no biases. The style "gemma3" differs from
    it in four ways: the gate uses GELU, the embeddings are multiplied by √width, the results of
    attention and the MLP are normalized too, and a norm stores its scale minus one.

    Weights are initialized from N(0, 0.02²), and residual projections from
    N(0, 0.02² / (2 · layers)).

    Args:
      input_shape: (T,), the maximum sequence length.
      classes: size of the vocabulary.
      layers: number of blocks.
      heads: the number of attention heads; must divide `width`.
      width: the model dimension.
      style: "gpt2", "llama" or "gemma3".
      dropout: the dropout rate for embeddings, attention weights and residual branches. If it is
        positive, calls in training mode need `rngs`.
      vocabulary_multiple: pads the vocabulary to a multiple of this, so that it shards evenly.
        Training drives the probability of the extra tokens towards zero.
      remat: whether to use gradient checkpointing on each block.
      dtype: the compute dtype; parameters, norms, softmax and logits are float32.
      kv_heads: the number of key-value heads, for grouped-query attention. Defaults to `heads`.
      mlp: the hidden size of the MLPs. Defaults to 4 · width, or about 8/3 · width for "llama".
      rope_base: the base of the rotary embeddings' wavelengths, for "llama".
      tie_embeddings: whether the output layer shares the input embedding's weights.
      scan_layers: whether to stack the blocks' parameters and run the blocks in a `lax.scan`.
        This changes the parameter tree and the initial values.
      flash_attention: whether to use cuDNN's flash attention where it is supported.
      head_size: the size of an attention head. Defaults to width / heads.
      biases: the linear layers that have a bias, out of "qkv", "attention_out", "gate", "up" and
        "down". Defaults to all of them for "gpt2", and none for "llama".
      qk_norm: whether to normalize the queries and keys of each head, as Qwen3 does.
      norm_epsilon: the constant ε of the norms.
      rope_scaling: the scaling of the rotary embeddings' frequencies, for "llama".
      layer_kinds: each block's sliding window and rotary embeddings, in place of `rope_base` and
        `rope_scaling`.
      score_divisor: attention scores are divided by the root of this. Defaults to the head size.
      rngs: the random streams for initialization.

    Attributes:
      origin: the published model that `from_pretrained` loaded, or None.

    Raises:
      ValueError: the style is unknown, `width`, `heads` and `kv_heads` are incompatible, or the
        inputs are not sequences.

    >>> model = Gpt((8,), 100, layers=1, heads=2, width=16, rngs=nnx.Rngs(0))
    >>> model(jnp.zeros((2, 8), jnp.int32)).shape
    (2, 8, 100)
    """

    origin: Origin | None = None

    def __init__(
        self,
        input_shape: Sequence[int],
        classes: int,
        layers: int = 12,
        heads: int = 12,
        width: int = 768,
        style: str = "gpt2",
        dropout: float = 0.0,
        remat: bool = False,
        vocabulary_multiple: int = 1,
        dtype: DTypeLike = jnp.float32,
        *,
        kv_heads: int | None = None,
        mlp: int | None = None,
        rope_base: float = 10_000.0,
        tie_embeddings: bool = True,
        scan_layers: bool = False,
        flash_attention: bool = True,
        head_size: int | None = None,
        biases: Collection[str] | None = None,
        qk_norm: bool = False,
        norm_epsilon: float = 1e-5,
        rope_scaling: RopeScaling | None = None,
        layer_kinds: Sequence[LayerKind] | None = None,
        score_divisor: float | None = None,
        rngs: nnx.Rngs,
    ):
        if style not in STYLES:
            raise ValueError(f"{style=} is unknown; choices: {', '.join(STYLES)}")
        kv_heads = heads if kv_heads is None else kv_heads
        for name, value in dict(
            heads=heads, kv_heads=kv_heads, mlp=mlp, rope_base=rope_base, head_size=head_size
        ).items():
            if value is not None and not value > 0:
                raise ValueError(f"{name}={value} must be positive")
        if heads % kv_heads:
            raise ValueError(f"{kv_heads=} must divide {heads=}")
        if head_size is not None and style != "gpt2" and head_size % 2:
            raise ValueError(f"{head_size=} must be even for style {style!r}")
        if head_size is None and (width % heads or (style != "gpt2" and width // heads % 2)):
            even = "an even multiple" if style != "gpt2" else "a multiple"
            raise ValueError(f"{width=} must be {even} of {heads=} for style {style!r}")
        if len(input_shape) != 1:
            raise ValueError(
                f"input_shape={tuple(input_shape)} must be (tokens,), the maximum sequence length"
            )
        if vocabulary_multiple < 1:
            raise ValueError(f"{vocabulary_multiple=} must be at least 1")
        if layer_kinds is not None and len(layer_kinds) != layers:
            raise ValueError(f"layer_kinds has {len(layer_kinds)} entries, but needs {layers=}")
        (self.context,) = input_shape
        self.layer_kinds = None if layer_kinds is None else tuple(layer_kinds)
        self.embedding_scale = math.sqrt(width) if style == "gemma3" else None
        self.layers, self.heads, self.kv_heads = layers, heads, kv_heads
        self.head_size, self.flash_attention = head_size or width // heads, flash_attention
        self.dtype = blocks.compute_dtype(dtype)
        self.remat = remat
        init = nnx.initializers.normal(0.02)
        rows = -(-classes // vocabulary_multiple) * vocabulary_multiple
        self.embed = nnx.Embed(rows, width, embedding_init=init, rngs=rngs)
        self.positions = (
            nnx.Embed(self.context, width, embedding_init=init, rngs=rngs)
            if style == "gpt2"
            else None
        )
        self.drop = nnx.Dropout(dropout)
        make_block = functools.partial(
            Block,
            heads,
            width,
            layers,
            style,
            dropout,
            kv_heads=kv_heads,
            mlp=mlp,
            rope_base=rope_base,
            flash_attention=flash_attention,
            head_size=head_size,
            biases=biases,
            qk_norm=qk_norm,
            norm_epsilon=norm_epsilon,
            rope_scaling=rope_scaling,
            score_divisor=score_divisor,
            dtype=self.dtype,
        )
        self.blocks = (
            LayerStack(make_block, layers, remat=remat, rngs=rngs)
            if scan_layers
            else nnx.List([make_block(rngs=rngs) for _ in range(layers)])
        )
        self.norm = _norm(style, width, norm_epsilon, rngs)
        self.head = (
            None if tie_embeddings else nnx.Embed(rows, width, embedding_init=init, rngs=rngs)
        )

    def __call__(
        self,
        tokens_BxT: jax.Array,
        rngs: nnx.Rngs | jax.Array | None = None,
        *,
        segments: jax.Array | None = None,
    ) -> jax.Array:
        """Returns the next-token logits, float32 [B, T, vocabulary].

        For packed sequences, `segments` [B, T] has the number of each token's example. Tokens
        attend only within their example, whose positions start at 0.
        """
        return node_mesh.indexable(self.logits(self.features(tokens_BxT, rngs, segments=segments)))

    def features(
        self,
        tokens_BxT: jax.Array,
        rngs: nnx.Rngs | jax.Array | None = None,
        *,
        segments: jax.Array | None = None,
    ) -> jax.Array:
        """Returns the input of the output layer, [B, T, width]."""
        length = tokens_BxT.shape[1]
        if length > self.context:
            raise ValueError(
                f"a sequence of {length} tokens does not fit input_shape=({self.context},); "
                "shorten the sequence, or build the model with a longer input_shape"
            )
        key = attention.dropout_key(self.drop, rngs)
        keys = attention.split_key(key, self.layers + 1)
        # The lookup is in float32 so that the gradients of repeated tokens accumulate in float32.
        x = node_mesh.embed(self.embed, tokens_BxT)
        if self.embedding_scale is not None:
            x *= self.embedding_scale
        positions = None if segments is None else _positions(segments)
        if self.positions is not None:
            at = jnp.arange(length) if positions is None else positions
            x += jnp.broadcast_to(self.positions(at), x.shape)
        x = self.drop(x, rngs=keys[0]).astype(self.dtype)
        each = self._windows_and_frequencies(length)
        if isinstance(self.blocks, LayerStack):
            x = self.blocks(x, None if key is None else jnp.array(keys[1:]), positions, each=each)
        else:
            apply_block = remat(Block.__call__) if self.remat else Block.__call__
            for i, (block, key) in enumerate(zip(self.blocks, keys[1:], strict=True)):
                own = (None if rows is None else rows[i] for rows in each)
                x = apply_block(block, x, key, positions, *own)
        return self.norm(x).astype(self.dtype)

    def _windows_and_frequencies(self, length: int) -> tuple[Any, ...]:
        """Returns the last arguments of `Block` with a row for each block, if the blocks differ."""
        if self.layer_kinds is None:
            return ()
        windows, half = [x.window or length for x in self.layer_kinds], self.head_size // 2
        frequencies = {
            x: _frequencies(half, x.rope_base, x.rope_scaling) if x.rope_base else jnp.zeros(half)
            for x in self.layer_kinds
        }
        stacked = jnp.stack([frequencies[x] for x in self.layer_kinds])
        if min(windows) >= length:
            return None, stacked
        return attention.Window(jnp.array(windows), tuple(windows)), stacked

    def logits(self, features_BxTxD: jax.Array) -> jax.Array:
        """Computes logits from the final hidden states, which may cover any number of positions."""
        return tied_logits(features_BxTxD, self.output_weights()).astype(jnp.float32)

    def output_weights(self) -> jax.Array:
        """Returns the output layer's matrix [vocabulary, width] in the compute dtype."""
        head = self.embed if self.head is None else self.head
        return head.embedding.astype(self.dtype)

    def block_at(self, path: Sequence[Any]) -> nnx.Module:
        """Returns the block that holds the parameter at `path`, or the stack of all blocks."""
        return self.blocks.layers if isinstance(self.blocks, LayerStack) else self.blocks[path[1]]

    def describe_attention(self, packed_length: int = 0, length: int | None = None) -> str:
        """Returns a log line that names the attention implementation, and why it was chosen.

        For packed sequences, `packed_length` is the length of a row. For others, `length` is,
        and defaults to the model's context.
        """
        layer = attention.CausalAttention(self.drop.rate, self.flash_attention)
        length = packed_length or length or self.context
        obstacle = layer.obstacle(self.dtype, self.head_size, length, is_packed=packed_length > 0)
        return attention.describe(obstacle)

    def split_axes(self, devices: int) -> dict[str, int]:
        """Returns {parameter name: sharded axis} for tensor parallelism over `devices` devices.

        Heads, MLP units and the vocabulary are sharded. The residual stream is replicated.

        Raises:
          ValueError: `devices` does not divide the number of heads or the vocabulary size.
        """
        for name, heads in (("heads", self.heads), ("kv_heads", self.kv_heads)):
            if heads % devices:
                raise ValueError(
                    f"{name}={heads} cannot be split evenly over {devices} devices; use a multiple "
                    f"of {devices}, or model_parallel='fsdp'"
                )
        rows = self.embed.num_embeddings
        if rows % devices:
            raise ValueError(
                f"a vocabulary of {rows} does not divide over {devices} devices; set "
                f"vocabulary_multiple={devices}, or model_parallel='fsdp'"
            )
        embeddings = {"embed.embedding": 0, "head.embedding": 0}
        kernels = {
            "qkv.kernel": 1,
            "attention_out.kernel": 0,
            "gate.kernel": 1,
            "up.kernel": 1,
            "down.kernel": 0,
        }
        kernels |= {f"{name}_scales": 1 for name, axis in kernels.items() if axis == 1}
        if isinstance(self.blocks, LayerStack):
            return embeddings | {name: axis + 1 for name, axis in kernels.items()}
        return embeddings | kernels | {"qkv.bias": 0, "up.bias": 0}


class Block(nnx.Module):
    """A pre-norm transformer block: causal self-attention and an MLP, each with a residual."""

    def __init__(
        self,
        heads: int,
        width: int,
        layers: int,
        style: str,
        dropout: float,
        *,
        kv_heads: int | None = None,
        mlp: int | None = None,
        rope_base: float = 10_000.0,
        flash_attention: bool = True,
        head_size: int | None = None,
        biases: Collection[str] | None = None,
        qk_norm: bool = False,
        norm_epsilon: float = 1e-5,
        rope_scaling: RopeScaling | None = None,
        score_divisor: float | None = None,
        dtype: DTypeLike,
        rngs: nnx.Rngs,
    ):
        def linear(name: str, inputs: int, outputs: int, std: float = 0.02) -> nnx.Linear:
            return nnx.Linear(
                inputs,
                outputs,
                use_bias=style == "gpt2" if biases is None else name in biases,
                kernel_init=nnx.initializers.normal(std),
                dtype=dtype,
                rngs=rngs,
            )

        def norm(size: int) -> Norm:
            return _norm(style, size, norm_epsilon, rngs)

        residual_std, head_size = 0.02 / math.sqrt(2 * layers), head_size or width // heads
        self.heads, self.kv_heads = heads, kv_heads or heads
        self.rope_base = None if style == "gpt2" else rope_base
        self.query_scale = score_divisor and math.sqrt(head_size / score_divisor)
        self.rope_scaling, self.dtype = rope_scaling, dtype
        self.attention_norm = norm(width)
        self.qkv = linear("qkv", width, (heads + 2 * self.kv_heads) * head_size)
        self.query_norm = norm(head_size) if qk_norm else None
        self.key_norm = norm(head_size) if qk_norm else None
        self.attend = attention.CausalAttention(dropout, flash_attention)
        self.attention_out = linear("attention_out", heads * head_size, width, residual_std)
        self.mlp_norm = norm(width)
        hidden = mlp or (4 * width if style == "gpt2" else -(-8 * width // 3 // 64) * 64)
        self.gate = linear("gate", width, hidden) if style != "gpt2" else None
        self.uses_gelu = style != "llama"
        self.up = linear("up", width, hidden)
        self.down = linear("down", hidden, width, residual_std)
        self.attention_out_norm = norm(width) if style == "gemma3" else None
        self.mlp_out_norm = norm(width) if style == "gemma3" else None
        self.drop = nnx.Dropout(dropout)

    def __call__(
        self,
        x_BxTxD: jax.Array,
        key: jax.Array | None = None,
        positions: jax.Array | None = None,
        window: attention.Window | None = None,
        frequencies: jax.Array | None = None,
    ) -> jax.Array:
        """Applies the block. For packed sequences, `positions` [B, T] restart in each example.

        `window` limits how many tokens a token sees, and `frequencies` [head size / 2] replace
        those of the block's rotary embeddings.
        """

        def normed(norm: Any, x: jax.Array) -> jax.Array:
            return x if norm is None else norm(x).astype(self.dtype)

        keys = attention.split_key(key, 3)
        x = x_BxTxD
        y = self._attention(normed(self.attention_norm, x), keys[0], positions, window, frequencies)
        x += self.drop(normed(self.attention_out_norm, y), rngs=keys[1])
        y = self._mlp(normed(self.mlp_norm, x))
        return x + self.drop(normed(self.mlp_out_norm, y), rngs=keys[2])

    def _attention(
        self,
        x_BxTxD: jax.Array,
        key: jax.Array | None,
        positions: jax.Array | None,
        window: attention.Window | None,
        frequencies: jax.Array | None,
    ) -> jax.Array:
        batch, length, _ = x_BxTxD.shape
        # Columns are grouped by key-value head, as (queries..., key, value), so that tensor
        # parallelism can shard them.
        qkv = self.qkv(x_BxTxD).astype(self.dtype)  # A LoRA adapter may return float32.
        group = self.heads // self.kv_heads
        qkv = qkv.reshape(batch, length, self.kv_heads, group + 2, -1)
        q, k, v = (
            x.reshape(batch, length, -1, qkv.shape[-1])
            for x in jnp.split(qkv, [group, group + 1], axis=3)
        )
        if self.query_norm is not None and self.key_norm is not None:
            q, k = self.query_norm(q).astype(self.dtype), self.key_norm(k).astype(self.dtype)
        if frequencies is not None:
            q, k = (_rotate(x, frequencies, positions) for x in (q, k))
        elif self.rope_base is not None:
            q, k = (rotate(x, self.rope_base, positions, self.rope_scaling) for x in (q, k))
        if self.query_scale is not None:
            q *= self.query_scale
        attended = self.attend(q, k, v, key, positions, window)
        return self.attention_out(attended.reshape(batch, length, -1))

    def _mlp(self, x_BxTxD: jax.Array) -> jax.Array:
        activation = functools.partial(nnx.gelu, approximate=True) if self.uses_gelu else nnx.silu
        if self.gate is None:
            return self.down(activation(self.up(x_BxTxD)))
        # Recomputing this product is cheaper than storing its three intermediate arrays.
        gated = jax.checkpoint(lambda gate, up: activation(gate) * up, prevent_cse=False)
        return self.down(gated(self.gate(x_BxTxD), self.up(x_BxTxD)))


def qkv_order(heads: int, kv_heads: int, columns: int) -> np.ndarray:
    """Returns the indices that sort columns [queries, keys, values] into the order of `Block.qkv`.

    >>> qkv_order(heads=4, kv_heads=2, columns=8).tolist()
    [0, 1, 4, 6, 2, 3, 5, 7]
    """
    size = columns // (heads + 2 * kv_heads)
    parts = np.split(np.arange(columns), [heads * size, (heads + kv_heads) * size])
    return np.hstack([part.reshape(kv_heads, -1) for part in parts]).ravel()


def _positions(segments_BxT: jax.Array) -> jax.Array:
    """Returns each token's position within its run of equal segment numbers.

    >>> _positions(jnp.array([[1, 1, 2, 2, 2, 0]])).tolist()
    [[0, 1, 0, 1, 2, 0]]
    """
    index = jax.lax.broadcasted_iota(jnp.int32, segments_BxT.shape, 1)
    is_first = segments_BxT != jnp.roll(segments_BxT, 1, axis=1)
    return index - jax.lax.cummax(jnp.where(is_first, index, 0), axis=1)


def rotate(
    x_BxTxHxD: jax.Array,
    base: float = 10_000.0,
    positions: jax.Array | None = None,
    scaling: RopeScaling | None = None,
) -> jax.Array:
    """Applies rotary position embeddings (RoPE, arXiv 2104.09864).

    The pair (x_i, x_{i+D/2}) at position t is rotated by the angle t · base^(−2i/D). The example
    shows that the dot product of two rotated vectors depends on their relative position, not their
    absolute positions. `positions` [B, T] replaces t = 0, 1, …, and `scaling` changes the angles.

    >>> q = rotate(jnp.ones((1, 4, 1, 2)))
    >>> [f"{jnp.vdot(q[0, t + 1], q[0, t]):.4f}" for t in range(3)]
    ['1.0806', '1.0806', '1.0806']
    """
    return _rotate(x_BxTxHxD, _frequencies(x_BxTxHxD.shape[-1] // 2, base, scaling), positions)


def _frequencies(half: int, base: float, scaling: RopeScaling | None) -> jax.Array:
    frequencies = base ** (-jnp.arange(half) / half)
    if scaling is None:
        return frequencies
    factor, low, high, context = scaling
    kept = jnp.clip((frequencies * context / (2 * math.pi) - low) / (high - low), 0, 1)
    return frequencies * (kept + (1 - kept) / factor)


def _rotate(x_BxTxHxD: jax.Array, frequencies: jax.Array, positions: jax.Array | None) -> jax.Array:
    length, half = x_BxTxHxD.shape[1], len(frequencies)
    positions = jnp.arange(length) if positions is None else positions
    angles = jnp.outer(positions, frequencies).reshape(-1, length, 1, half)
    cos, sin = jnp.cos(angles), jnp.sin(angles)
    first, second = x_BxTxHxD[..., :half], x_BxTxHxD[..., half:]
    turned = [first * cos - second * sin, second * cos + first * sin]
    return jnp.concatenate(turned, axis=-1).astype(x_BxTxHxD.dtype)


class OffsetNorm(nnx.Module):
    """Gemma's RMSNorm, x / rms(x) · (1 + scale), computed in float32."""

    def __init__(self, width: int, epsilon: float):
        self.scale, self.epsilon = nnx.Param(jnp.zeros(width)), epsilon

    def __call__(self, x: jax.Array) -> jax.Array:
        x = x.astype(jnp.float32)
        x *= jax.lax.rsqrt(jnp.mean(x**2, axis=-1, keepdims=True) + self.epsilon)
        return x * jnp.broadcast_to(1 + self.scale[...].astype(jnp.float32), x.shape)


Norm = nnx.LayerNorm | nnx.RMSNorm | OffsetNorm


def _norm(style: str, width: int, epsilon: float, rngs: nnx.Rngs) -> Norm:
    if style == "gemma3":
        return OffsetNorm(width, epsilon)
    norm = nnx.LayerNorm if style == "gpt2" else nnx.RMSNorm
    return norm(width, epsilon=epsilon, dtype=jnp.float32, rngs=rngs)
