"""The original encoder-decoder transformer, for translation."""

from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.typing import DTypeLike

from jaxdec.models import attention, blocks
from jaxdec.models.remat import remat
from jaxdec.models.tied import tied_logits

PAD = 0

KeysValues = tuple[jax.Array, jax.Array]  # each [B, tokens, heads, width / heads]


class Transformer(nnx.Module):
    """The transformer of "Attention is all you need" (arXiv 1706.03762).

    It is post-norm, as published: x ← norm(x + sublayer(x)). The source, target and output share
    one embedding of width D: x = √D embed(tokens) + sinusoids, and logits = x embedᵀ. Token 0 is
    padding, and is masked in the source. Targets must be padded on the right, where the causal mask
    hides the padding.

    With layers L, width D, mlp F and a vocabulary V there are VD + L(12D² + 4DF + 2F + 12D)
    parameters. For a vocabulary of 37,000, that is 63,045,632 in the base model and 214,171,648 in
    the big one (layers=6, heads=16, width=1024, mlp=4096), whereas the paper reports 65 and 213
    million.

    Projections use Glorot uniform initialization, and the embedding N(0, 1/D).

    Args:
      input_shape: (S, T), the source and target lengths. The model also accepts other lengths.
      classes: size of the vocabulary that both languages share.
      layers: the number of layers in each of the encoder and the decoder.
      heads: the number of attention heads; must divide `width`.
      width: the model dimension, which must be even.
      mlp: the hidden size of the MLPs.
      dropout: the dropout rate after the embeddings and each sublayer. If it is positive, calls in
        training mode need `rngs`.
      remat: whether to use gradient checkpointing on each layer.
      dtype: the compute dtype; parameters, norms, softmax and logits are float32.
      flash_attention: whether to use cuDNN's flash attention where it is supported.
      rngs: the random streams for initialization.

    Raises:
      ValueError: `width` is odd or not divisible by `heads`, or `input_shape` is not a pair.

    >>> model = Transformer((4, 3), 50, layers=1, heads=2, width=8, mlp=16, rngs=nnx.Rngs(0))
    >>> model.eval()
    >>> source, target = jnp.array([[4, 5, 6, 0]]), jnp.array([[2, 7, 8]])
    >>> model({"source": source, "target": target}).shape
    (1, 3, 50)
    """

    def __init__(
        self,
        input_shape: Sequence[int],
        classes: int,
        layers: int = 6,
        heads: int = 8,
        width: int = 512,
        mlp: int = 2048,
        dropout: float = 0.1,
        remat: bool = False,
        dtype: DTypeLike = jnp.float32,
        *,
        flash_attention: bool = True,
        rngs: nnx.Rngs,
    ):
        if width % heads or width % 2:
            raise ValueError(f"{width=} must be even and a multiple of {heads=}")
        if len(input_shape) != 2:
            raise ValueError(
                f"input_shape={tuple(input_shape)} must be (source tokens, target tokens), "
                "a pair of sequence lengths"
            )
        self.dtype = dtype = blocks.compute_dtype(dtype)
        self.remat, self.flash_attention, self.head_size = remat, flash_attention, width // heads
        self.embed = nnx.Embed(
            classes, width, embedding_init=nnx.initializers.normal(width**-0.5), rngs=rngs
        )
        self.drop = nnx.Dropout(dropout)
        arguments = heads, width, mlp, dropout, dtype, flash_attention, rngs
        self.encoder = nnx.List([EncoderLayer(*arguments) for _ in range(layers)])
        self.decoder = nnx.List([DecoderLayer(*arguments) for _ in range(layers)])

    def __call__(
        self, inputs: Mapping[str, jax.Array], rngs: nnx.Rngs | jax.Array | None = None
    ) -> jax.Array:
        """Returns the next-token logits at each target position.

        Args:
          inputs: "source", int32 [B, S], and "target", int32 [B, T], which starts with the
            beginning-of-sentence token. If rows hold several pairs, "source_segments" [B, S] and
            "target_segments" [B, T] number each token's pair from 1, and are 0 on padding. A token
            then attends only to its own pair, and its position counts from that pair's start.
          rngs: the dropout key.

        Returns:
          float32 [B, T, classes].
        """
        keys = attention.split_key(attention.dropout_key(self.drop, rngs), 2)
        seen_BxS = inputs["source"] != PAD
        if "source_segments" not in inputs:
            memory = self.encode(inputs["source"], keys[0])
            return self.decode(inputs["target"], memory, seen_BxS, keys[1])
        segments = inputs["source_segments"], inputs["target_segments"]
        memory = self.encode(inputs["source"], keys[0], segments[0])
        return self.decode(inputs["target"], memory, seen_BxS, keys[1], segments)

    def encode(
        self,
        source_BxS: jax.Array,
        key: jax.Array | None = None,
        segments_BxS: jax.Array | None = None,
    ) -> jax.Array:
        """Returns the encoder's output, [B, S, width]. Only packed rows have segments."""
        keys = attention.split_key(key, len(self.encoder) + 1)
        seen = _each_query(source_BxS != PAD, source_BxS.shape[1])
        positions = jnp.arange(source_BxS.shape[1])
        if segments_BxS is not None:
            seen &= _same_pair(segments_BxS, segments_BxS)
            positions = _positions(segments_BxS)
        x = self._embedded(source_BxS, positions, keys[0])
        layer_call = remat(EncoderLayer.__call__) if self.remat else EncoderLayer.__call__
        for layer, key in zip(self.encoder, keys[1:], strict=True):
            x = layer_call(layer, x, seen, key)
        return x

    def decode(
        self,
        target_BxT: jax.Array,
        memory_BxSxD: jax.Array,
        seen_BxS: jax.Array,
        key: jax.Array | None = None,
        segments: tuple[jax.Array, jax.Array] | None = None,
    ) -> jax.Array:
        """Returns teacher-forced logits [B, T, classes].

        `seen_BxS` is False on source padding. Packed rows have `segments` for source and target.
        """
        keys = attention.split_key(key, len(self.decoder) + 1)
        batch, length = target_BxT.shape
        causal = jnp.broadcast_to(jnp.tri(length, dtype=bool), (batch, length, length))
        seen = _each_query(seen_BxS, length)
        positions = jnp.arange(length)
        if segments is not None:
            of_source, of_target = segments
            causal &= _same_pair(of_target, of_target)
            seen &= _same_pair(of_target, of_source)
            positions = _positions(of_target)
        x = self._embedded(target_BxT, positions, keys[0])
        layer_call = remat(_decode_whole) if self.remat else _decode_whole
        for layer, key in zip(self.decoder, keys[1:], strict=True):
            x = layer_call(layer, x, memory_BxSxD, causal, seen, key)
        return self._logits(x)

    def start(
        self, memory_BxSxD: jax.Array, length: int
    ) -> tuple[list[KeysValues], list[KeysValues]]:
        """Initializes the key-value caches for autoregressive decoding with `step`.

        Args:
          memory_BxSxD: the output of `encode`.
          length: the maximum number of tokens to decode.

        Returns:
          The empty self-attention cache of each layer, and its cross-attention keys and values.
        """
        sources = [layer.cross.keys_values(memory_BxSxD) for layer in self.decoder]
        shape = (len(memory_BxSxD), length, *sources[0][0].shape[2:])
        past = [(jnp.zeros(shape, self.dtype), jnp.zeros(shape, self.dtype)) for _ in sources]
        return past, sources

    def step(
        self,
        token_B: jax.Array,
        position: jax.Array,
        past: Sequence[KeysValues],
        sources: Sequence[KeysValues],
        seen_BxS: jax.Array,
    ) -> tuple[jax.Array, list[KeysValues]]:
        """Decodes one position. Returns logits [B, classes] and the updated key-value cache.

        `past` is each layer's self-attention cache, and `sources` holds each layer's
        cross-attention keys and values. `seen_BxS` is False on source padding.
        """
        x = self._embedded(token_B[:, jnp.newaxis], position[jnp.newaxis], None)
        batch, length = past[0][0].shape[:2]
        until = jnp.broadcast_to(jnp.arange(length) <= position, (batch, 1, length))
        seen = _each_query(seen_BxS, 1)
        extended = []
        for layer, before, source in zip(self.decoder, past, sources, strict=True):
            now = layer.attention.keys_values(x)
            own = (
                before[0].at[:, position].set(now[0][:, 0]),
                before[1].at[:, position].set(now[1][:, 0]),
            )
            x = layer(x, own, source, until, seen)
            extended.append(own)
        return self._logits(x)[:, 0], extended

    def describe_attention(self) -> str:
        """Returns a log line that names the attention implementation, and why it was chosen."""
        flash, size = self.flash_attention, self.head_size
        return attention.describe(attention.cudnn_obstacle(flash, self.dtype, size, has_mask=True))

    def _embedded(
        self, tokens_BxT: jax.Array, positions: jax.Array, key: jax.Array | None
    ) -> jax.Array:
        """`positions` is [B, T], or [T] if all rows have the same."""
        # The lookup is in float32 so that the gradients of repeated tokens accumulate in float32.
        x = self.embed(tokens_BxT) * self.embed.features**0.5
        encodings = sinusoids(positions.ravel(), self.embed.features)
        x += jnp.broadcast_to(encodings.reshape(*positions.shape, -1), x.shape)
        return self.drop(x, rngs=key).astype(self.dtype)

    def _logits(self, x_BxTxD: jax.Array) -> jax.Array:
        embedding = self.embed.embedding.astype(self.dtype)
        return tied_logits(x_BxTxD, embedding).astype(jnp.float32)


def sinusoids(positions_T: jax.Array, width: int) -> jax.Array:
    """Returns sinusoidal position encodings, [T, width].

    Column 2i holds sin(t / 10000^(2i/width)), and column 2i + 1 the cosine.

    >>> sinusoids(jnp.arange(2), 2).round(4).tolist()
    [[0.0, 1.0], [0.8414999842643738, 0.5403000116348267]]
    """
    # Computed in float64, because float32 powers differ between devices.
    frequencies = jnp.asarray(10_000.0 ** -(np.arange(0, width, 2) / width), jnp.float32)
    angles = jnp.outer(positions_T.astype(jnp.float32), frequencies)
    return jnp.stack([jnp.sin(angles), jnp.cos(angles)], axis=-1).reshape(-1, width)


class EncoderLayer(nnx.Module):
    """A post-norm encoder layer: self-attention and an MLP."""

    def __init__(
        self,
        heads: int,
        width: int,
        mlp: int,
        dropout: float,
        dtype: DTypeLike,
        flash: bool,
        rngs: nnx.Rngs,
    ):
        self.attention = Attention(heads, width, dtype, flash, rngs)
        self.attention_norm = PostNorm(width, dropout, dtype, rngs)
        self.mlp = FeedForward(width, mlp, dtype, rngs)
        self.mlp_norm = PostNorm(width, dropout, dtype, rngs)

    def __call__(
        self, x_BxSxD: jax.Array, seen_BxSxS: jax.Array, key: jax.Array | None = None
    ) -> jax.Array:
        keys = attention.split_key(key, 2)
        x = x_BxSxD
        attended = self.attention(x, self.attention.keys_values(x), seen_BxSxS)
        x = self.attention_norm(x, attended, keys[0])
        return self.mlp_norm(x, self.mlp(x), keys[1])


class DecoderLayer(nnx.Module):
    """A post-norm decoder layer: self-attention, cross-attention and an MLP."""

    def __init__(
        self,
        heads: int,
        width: int,
        mlp: int,
        dropout: float,
        dtype: DTypeLike,
        flash: bool,
        rngs: nnx.Rngs,
    ):
        self.attention = Attention(heads, width, dtype, flash, rngs)
        self.attention_norm = PostNorm(width, dropout, dtype, rngs)
        self.cross = Attention(heads, width, dtype, flash, rngs)
        self.cross_norm = PostNorm(width, dropout, dtype, rngs)
        self.mlp = FeedForward(width, mlp, dtype, rngs)
        self.mlp_norm = PostNorm(width, dropout, dtype, rngs)

    def __call__(
        self,
        x_BxTxD: jax.Array,
        own: KeysValues,
        source: KeysValues,
        own_seen_BxTxK: jax.Array,
        source_seen_BxTxS: jax.Array,
        key: jax.Array | None = None,
    ) -> jax.Array:
        keys = attention.split_key(key, 3)
        x = x_BxTxD
        x = self.attention_norm(x, self.attention(x, own, own_seen_BxTxK), keys[0])
        x = self.cross_norm(x, self.cross(x, source, source_seen_BxTxS), keys[1])
        return self.mlp_norm(x, self.mlp(x), keys[2])


def _decode_whole(
    layer: DecoderLayer,
    x_BxTxD: jax.Array,
    memory_BxSxD: jax.Array,
    causal_BxTxT: jax.Array,
    seen_BxTxS: jax.Array,
    key: jax.Array | None,
) -> jax.Array:
    own = layer.attention.keys_values(x_BxTxD)
    source = layer.cross.keys_values(memory_BxSxD)
    return layer(x_BxTxD, own, source, causal_BxTxT, seen_BxTxS, key)


class Attention(nnx.Module):
    """Multi-head attention without biases."""

    def __init__(self, heads: int, width: int, dtype: DTypeLike, flash: bool, rngs: nnx.Rngs):
        def linear(outputs: int) -> nnx.Linear:
            # Fan-in scaling equals Glorot initialization of each square block of a fused kernel.
            init = nnx.initializers.variance_scaling(1.0, "fan_in", "uniform")
            return nnx.Linear(
                width, outputs, use_bias=False, kernel_init=init, dtype=dtype, rngs=rngs
            )

        self.heads, self.flash = heads, flash
        self.query = linear(width)
        self.key_value = linear(2 * width)
        self.out = linear(width)

    def keys_values(self, x_BxKxD: jax.Array) -> KeysValues:
        # Columns are ordered by head, so that tensor parallelism can shard them.
        both = self.key_value(x_BxKxD).reshape(*x_BxKxD.shape[:2], self.heads, 2, -1)
        return both[:, :, :, 0], both[:, :, :, 1]

    def __call__(
        self, x_BxQxD: jax.Array, keys_values: KeysValues, seen_BxQxK: jax.Array
    ) -> jax.Array:
        q = self.query(x_BxQxD).reshape(*x_BxQxD.shape[:2], self.heads, -1)
        obstacle = attention.cudnn_obstacle(self.flash, q.dtype, q.shape[-1], has_mask=True)
        # In decoding, a single query has few scores, and padding would copy the cache for cuDNN.
        attend = attention.attend if obstacle or q.shape[1] == 1 else attention.attend_with_cudnn
        return self.out(attend(q, *keys_values, seen_BxQxK).reshape(x_BxQxD.shape))


class FeedForward(nnx.Module):
    """Two layers with a ReLU between."""

    def __init__(self, width: int, hidden: int, dtype: DTypeLike, rngs: nnx.Rngs):
        init = nnx.initializers.glorot_uniform()
        self.up = nnx.Linear(width, hidden, kernel_init=init, dtype=dtype, rngs=rngs)
        self.down = nnx.Linear(hidden, width, kernel_init=init, dtype=dtype, rngs=rngs)

    def __call__(self, x_BxTxD: jax.Array) -> jax.Array:
        return self.down(nnx.relu(self.up(x_BxTxD)))


class PostNorm(nnx.Module):
    """Computes norm(x + dropout(y)) from a sublayer's input x and output y."""

    def __init__(self, width: int, dropout: float, dtype: DTypeLike, rngs: nnx.Rngs):
        self.norm = nnx.LayerNorm(width, epsilon=1e-6, dtype=jnp.float32, rngs=rngs)
        self.drop = nnx.Dropout(dropout)
        self.dtype = dtype

    def __call__(self, x: jax.Array, y: jax.Array, key: jax.Array | None) -> jax.Array:
        return self.norm(x + self.drop(y, rngs=key)).astype(self.dtype)


def _same_pair(queries_BxQ: jax.Array, keys_BxK: jax.Array) -> jax.Array:
    return queries_BxQ[:, :, jnp.newaxis] == keys_BxK[:, jnp.newaxis, :]


def _positions(segments_BxT: jax.Array) -> jax.Array:
    """Returns each token's distance from the first token of its sentence."""
    columns = jax.lax.broadcasted_iota(jnp.int32, segments_BxT.shape, 1)
    return columns - _same_pair(segments_BxT, segments_BxT).argmax(axis=2).astype(jnp.int32)


def _each_query(seen_BxK: jax.Array, queries: int) -> jax.Array:
    batch, keys = seen_BxK.shape
    return jnp.broadcast_to(seen_BxK[:, jnp.newaxis], (batch, queries, keys))
