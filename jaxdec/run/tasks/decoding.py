"""Beam search decoding and BLEU scores for translation models."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jaxdec.data.parallel_text.translation import BEGIN, END, PAD, Texts, Translation
from jaxdec.models.transformer import Transformer
from jaxdec.xla.calls import determinism

# (token [rows], position, cache) → logits [rows, classes], cache
Step = Callable[[jax.Array, jax.Array, Any], tuple[jax.Array, Any]]
Search = Callable[[Any, jax.Array], tuple[jax.Array, jax.Array]]


class _Beams(NamedTuple):
    """The state of a beam search over B sentences with K beams each."""

    position: jax.Array  # int32; the index of the next token
    tokens: jax.Array  # int32 [B, K, T]; the unfinished hypotheses
    log_probs: jax.Array  # float32 [B, K]; −inf marks an unused beam
    cache: Any  # leaves [B·K, ...]
    best: jax.Array  # int32 [B, T]; the best finished hypothesis, padded after END
    score: jax.Array  # float32 [B]; the score of `best`


def beam_search(
    step: Step, cache: Any, limits_B: jax.Array, length: int, beam: int = 4, alpha: float = 0.6
) -> tuple[jax.Array, jax.Array]:
    """Searches for the sequence with the highest score, log p(sequence) / ((5 + tokens) / 6)^α.

    B sequences are decoded at once, each with K beams. In the score, `tokens` is the length of the
    sequence, including the end token END (ID 3). END is forced at the length limit.

    Each step ranks the 2K most probable continuations of the beams. Those that end with END and
    rank in the top K count as finished. The finished sequence with the best score so far is kept.
    The K best continuations without END become the new beams. The search stops when no beam can
    beat the best finished sequence.

    K = 1 gives greedy decoding, which stops at its first END. This is the search of GNMT (arXiv
    1609.08144) without the coverage penalty.

    Args:
      step: A function `(token, position, cache) -> (logits, cache)`. Logits may be unnormalized.
      cache: The initial decoder cache, with leaves of shape [B · beam, ...].
      limits_B: The maximum number of tokens of each sequence, from 1 to `length`.
      length: The largest limit.
      beam: The beam size K.
      alpha: The exponent α ≥ 0 of the length penalty. Larger values favour longer sequences.

    Returns:
      The tokens [B, length], padded with PAD (ID 0) after END, and their scores [B].

    Examples:
      At every step, END has probability 0.4 and token 4 has 0.6. Ending at once scores best:

      >>> logits = jnp.log(jnp.array([[0.0, 0.0, 0.0, 0.4, 0.6]]))  # END, or token 4
      >>> step = lambda token, position, cache: (jnp.repeat(logits, 2, axis=0), cache)
      >>> limits = jnp.array([3])
      >>> tokens, score = beam_search(step, None, limits, length=3, beam=2, alpha=0.0)
      >>> tokens.tolist(), round(float(jnp.exp(score[0])), 2)
      ([[3, 0, 0]], 0.4)
    """
    batch = len(limits_B)

    def penalty(tokens: jax.Array) -> jax.Array:
        return ((5.0 + tokens) / 6.0) ** alpha

    def done(beams: _Beams) -> jax.Array:
        if beam == 1:
            return beams.score > -jnp.inf
        # Scores are negative and the penalty grows, so the length limit gives an upper bound.
        reachable = beams.log_probs.max(axis=1) / penalty(limits_B)
        return beams.score >= reachable

    def advance(beams: _Beams) -> _Beams:
        position = beams.position
        last = jnp.where(position > 0, beams.tokens[:, :, position - 1], BEGIN)
        logits, cache = step(last.reshape(-1), position, beams.cache)
        classes = logits.shape[-1]
        log_probs = nnx.log_softmax(logits).reshape(batch, beam, classes)
        at_limit = jnp.broadcast_to((position + 1 >= limits_B)[:, None, None], log_probs.shape)
        ends = jnp.broadcast_to(jnp.arange(classes) == END, log_probs.shape)
        log_probs = jnp.where(at_limit & ~ends, -jnp.inf, log_probs)
        log_probs = (log_probs + beams.log_probs[:, :, None]).reshape(batch, -1)
        ranked, chosen = jax.lax.top_k(log_probs, min(2 * beam, beam * classes))
        parents, tokens = chosen // classes, chosen % classes
        texts = jnp.take_along_axis(beams.tokens, parents[:, :, None], axis=1)
        texts = texts.at[:, :, position].set(tokens)

        first = jnp.broadcast_to(jnp.arange(ranked.shape[1]) < beam, ranked.shape)
        ending = first & (tokens == END) & (ranked > -jnp.inf) & ~done(beams)[:, None]
        scores = jnp.where(ending, ranked / penalty(position + 1), -jnp.inf)
        winner = scores.argmax(axis=1)[:, None]
        score = jnp.take_along_axis(scores, winner, axis=1)[:, 0]
        text = jnp.take_along_axis(texts, winner[:, :, None], axis=1)[:, 0]
        better = score > beams.score

        going = jnp.where(tokens == END, -jnp.inf, ranked)
        going, places = jax.lax.top_k(going, beam)
        parents = jnp.take_along_axis(parents, places, axis=1)
        rows = (parents + beam * jnp.arange(batch)[:, None]).reshape(-1)
        return _Beams(
            position + 1,
            jnp.take_along_axis(texts, places[:, :, None], axis=1),
            going,
            jax.tree.map(lambda x: x[rows], cache),
            jnp.where(better[:, None], text, beams.best),
            jnp.where(better, score, beams.score),
        )

    only_first = jnp.where(jnp.arange(beam) == 0, 0.0, -jnp.inf)
    beams = _Beams(
        position=jnp.zeros((), jnp.int32),
        tokens=jnp.full((batch, beam, length), PAD, jnp.int32),
        log_probs=jnp.tile(only_first, (batch, 1)),
        cache=cache,
        best=jnp.full((batch, length), PAD, jnp.int32),
        score=jnp.full(batch, -jnp.inf),
    )
    beams = jax.lax.while_loop(
        lambda beams: (beams.position < length) & ~done(beams).all(), advance, beams
    )
    return beams.best, beams.score


def searcher(model: Transformer, beam: int = 4, alpha: float = 0.6, extra: int = 50) -> Search:
    """Returns a jitted beam search, `(params, source_BxS) -> (tokens_BxT, scores_B)`.

    B is the batch size, S the source length and T the maximum length of a translation.

    Args:
      model: The model, which may be abstract because only its structure is used. Dropout is off.
      beam: The beam size.
      alpha: The exponent of the length penalty.
      extra: How many tokens longer than its source a translation may be, so T = S + extra.
    """
    graph, _ = nnx.split(model, nnx.Param)

    @determinism.jit
    def search(params: Any, source_BxS: jax.Array) -> tuple[jax.Array, jax.Array]:
        translator = nnx.merge(graph, params)
        translator.eval()
        length = source_BxS.shape[1] + extra
        seen_BxS = source_BxS != PAD
        memory = jnp.repeat(translator.encode(source_BxS), beam, axis=0)
        past, sources = translator.start(memory, length)
        seen = jnp.repeat(seen_BxS, beam, axis=0)

        def step(token: jax.Array, position: jax.Array, past: Any) -> tuple[jax.Array, Any]:
            return translator.step(token, position, past, sources, seen)

        return beam_search(step, past, seen_BxS.sum(axis=1) + extra, length, beam, alpha)

    return search


def translate(search: Search, params: Any, sources: Texts, rows: int = 64) -> list[np.ndarray]:
    """Returns the tokens of each source sentence's translation, padded after its end token.

    Sentences are batched by length and padded to a multiple of 16 tokens to limit recompilation.

    Args:
      search: The jitted beam search that `searcher` returns.
      params: The parameters of one model.
      sources: The tokenized source sentences.
      rows: The batch size.
    """
    order = np.argsort(sources.lengths, kind="stable")
    answers: list[np.ndarray] = [np.empty(0)] * len(order)
    for first in range(0, len(order), rows):
        chosen = order[first : first + rows]
        length = -(-int(sources.lengths[chosen].max()) // 16) * 16
        # The last batch is padded by repeating its sentences.
        batch = sources.padded(np.resize(chosen, rows), length, fill=PAD)
        tokens, _ = jax.device_get(search(params, jnp.asarray(batch)))
        for index, answer in zip(chosen, tokens, strict=False):
            answers[index] = answer
    return answers


def translations(data: Translation, search: Search, params: Any, split: str = "test") -> list[str]:
    """Returns a model's translations of the "valid" or "test" split, as text."""
    sources = {"valid": data.valid, "test": data.test}[split].sources
    return [data.text(answer) for answer in translate(search, params, sources)]


def bleu(hypotheses: Sequence[str], references: Sequence[str]) -> float:
    """Returns corpus BLEU in percent with sacreBLEU's defaults (13a tokenizer, case-sensitive).

    >>> round(bleu(["This is a small test."], ["This is a tiny test."]), 1)
    38.0
    """
    try:
        import sacrebleu
    except ImportError as error:
        raise ImportError("BLEU needs sacrebleu: pip install 'jaxdec[text]'") from error
    return sacrebleu.corpus_bleu(list(hypotheses), [list(references)]).score
