"""Prepares and loads translation datasets, with one vocabulary for both languages.

`write` trains a SentencePiece BPE model on the training split and stores the tokenized pairs, which
`load` reads. Requires `pip install 'jaxdec[text]'`.
"""

import array
import dataclasses
import io
import json
import pathlib
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, TextIO

import numpy as np
from rich.progress import track

from jaxdec import limits
from jaxdec.data import prepared
from jaxdec.data.dataset import Dataset
from jaxdec.data.parallel_text.buckets import BucketedNodeBatches
from jaxdec.data.parallel_text.packed_batches import PackedNodeBatches
from jaxdec.data.parallel_text.packed_pairs import Packer
from jaxdec.data.parallel_text.sentence_pairs import (
    BEGIN,
    END,
    PAD,
    UNKNOWN,
    HeldOutPairs,
    SentencePairs,
    Texts,
)
from jaxdec.errors import DataError
from jaxdec.files.text import opened

SPLITS = ("train", "valid", "test")
SIDES = ("source", "target")
LONGEST = 250  # the maximum length of a training sentence in tokens, including END
_WHY_DROPPED = f"a sentence is empty or has more than {LONGEST} tokens"
SAMPLE = 2_000_000  # the maximum number of sentences used to train the tokenizer

Pairs = Iterable[tuple[str, str]]  # (source, target); must support repeated iteration


@dataclasses.dataclass(frozen=True)
class PairsDataset(Dataset):
    """Sentence pairs for training, in batches of similar length or of packed rows."""

    train: SentencePairs
    test: SentencePairs
    packer: Packer | None = dataclasses.field(default=None, kw_only=True)

    def packed(self, length: int) -> "PairsDataset":
        """Returns the dataset with training batches whose rows hold `length` tokens of pairs."""
        return dataclasses.replace(self, packer=Packer(self.train, length))

    def with_validation(self, share: float) -> "PairsDataset":
        """Holds out nothing, because a `Translation` comes with a validation split."""
        if not 0 < share < 1:
            raise ValueError(f"data.validation_split={share} must be between 0 and 1, or None")
        return self

    def batches(
        self,
        parts: Sequence[np.ndarray],
        batch_size: int,
        seed: int,
        steps: int,
        nodes: Sequence[int] | None = None,
        accumulate: int = 1,
    ) -> BucketedNodeBatches | PackedNodeBatches:
        """Returns the training batches. `batch_size` counts tokens per node, padding included.

        `parts` holds one array of example indices per node. `nodes` lists the nodes to make batches
        for, by default all. `accumulate` is the number of microbatches per step.
        """
        if self.packer is not None:
            return PackedNodeBatches(self.packer, parts, batch_size, seed, steps, nodes, accumulate)
        return BucketedNodeBatches(
            self.train, parts, batch_size, seed, steps, nodes=nodes, accumulate=accumulate
        )


@dataclasses.dataclass(frozen=True)
class Translation(PairsDataset):
    """A translation dataset. `input_shape` holds the maximum source and target lengths."""

    valid: SentencePairs
    references: dict[str, list[str]]  # the target sentences of "valid" and "test", as text
    tokenizer: Any  # sentencepiece.SentencePieceProcessor

    def with_validation(self, share: float) -> "Translation":
        """Returns the dataset with its validation split in the place of the test split."""
        super().with_validation(share)
        references = self.references | {"test": self.references["valid"]}
        return dataclasses.replace(self, test=self.valid, references=references)

    def text(self, tokens: np.ndarray) -> str:
        """Decodes token ids to a string, stopping at the first end-of-sentence token."""
        (ends,) = np.nonzero(tokens == END)
        return self.tokenizer.decode(tokens[: ends[0] if len(ends) else None].tolist())


def splits(name: str, data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Returns each split's name and size, or None if `write` has not stored the dataset yet."""
    folder = data_dir.expanduser() / name
    if not folder.is_dir():
        return None
    try:
        metadata = json.loads((folder / "metadata.json").read_text())
        pairs, dropped = metadata["pairs"], metadata["dropped"]
        sizes = {
            split: sum(path.stat().st_size for path in folder.glob(f"{split}.*")) for split in pairs
        }
    except (OSError, KeyError, json.JSONDecodeError) as error:
        raise prepared.damaged_error(name, folder, data_dir, error) from error
    holds = {split: f"{count:,} sentence pairs" for split, count in pairs.items()}
    if dropped:
        holds["train"] += f"\n{dropped:,} more are dropped, because {_WHY_DROPPED}"
    return [prepared.Split(split, holds[split], sizes[split]) for split in pairs]


def write(
    name: str,
    data_dir: pathlib.Path,
    languages: tuple[str, str],
    pairs: Mapping[str, Pairs],
    vocabulary: int,
    about: Mapping[str, Any],
) -> pathlib.Path:
    """Tokenizes a dataset and writes it atomically to data_dir/name.

    The tokenizer is trained on the training split only. Training pairs in which either sentence is
    empty or longer than `LONGEST` tokens are dropped, and counted in metadata.json. The output is
    deterministic.

    Args:
      name: the dataset's name.
      data_dir: the folder of prepared datasets.
      languages: the source and target language codes.
      pairs: the sentence pairs for each of `SPLITS`.
      vocabulary: the vocabulary size, including special tokens; at most 65536.
      about: metadata that identifies the origin of the pairs.

    Returns:
      The dataset's folder. If it exists with the same `about` and `vocabulary`, it is reused.

    Raises:
      DataError: there is too little text for the vocabulary, no training pair is left, the folder
        holds different data, or sentencepiece is not installed.
    """
    if not END < vocabulary <= 2**16:
        raise DataError(f"{vocabulary=} must be above {END}, and at most 65536")
    folder = data_dir.expanduser() / name
    about = {**about, "vocabulary": vocabulary}
    if folder.exists():
        known = folder / "metadata.json"
        if known.is_file() and about.items() <= json.loads(known.read_text()).items():
            return folder
        raise prepared.OtherSourceError(
            f"{folder} was prepared from another source or vocabulary; remove it, or use another "
            "data_dir"
        )
    model = _trained_tokenizer(pairs["train"], vocabulary)
    with prepared.atomic_folder(folder) as partial:
        (partial / "sentencepiece.model").write_bytes(model)
        counts = _write_pairs(partial, languages, pairs, model)
        metadata = json.dumps({**about, **counts}, indent=2)
        (partial / "metadata.json").write_text(metadata + "\n")
    return folder


def load(name: str, data_dir: pathlib.Path, languages: tuple[str, str]) -> Translation:
    """Loads a dataset that was stored by `write`.

    Raises:
      DataError: the dataset is missing or damaged, or sentencepiece is not installed.
    """
    folder = data_dir.expanduser() / name
    if not folder.is_dir():
        raise prepared.missing_error(name, data_dir)
    try:
        return _read(folder, languages)
    except DataError:
        raise
    except (OSError, ValueError, KeyError, RuntimeError, zipfile.BadZipFile) as error:
        raise prepared.damaged_error(name, folder, data_dir, error) from error


def lines(path: pathlib.Path) -> Iterator[str]:
    r"""Yields the stripped lines of a text file. Where there is a \n, \r does not end a line."""
    with opened(path, newline="") as file:
        has_line_feeds = "\n" in file.read()
    with opened(path, newline="\n" if has_line_feeds else None) as file:
        yield from map(str.strip, file)


def _read(folder: pathlib.Path, languages: tuple[str, str]) -> Translation:
    with np.load(folder / "tokens.npz") as arrays:
        texts = {
            (split, side): Texts(
                arrays[f"{split}_{side}_tokens"], arrays[f"{split}_{side}_lengths"]
            )
            for split in SPLITS
            for side in SIDES
        }
    longest = [max(int(texts[split, side].lengths.max()) for split in SPLITS) for side in SIDES]
    shape = longest[0], longest[1]
    train = SentencePairs(texts["train", "source"], texts["train", "target"], shape)
    usual = int(train.sources.lengths.max()), int(train.targets.lengths.max())
    valid, test = (
        HeldOutPairs(texts[split, "source"], texts[split, "target"], usual)
        for split in ("valid", "test")
    )
    references = {
        split: list(lines(folder / f"{split}.{languages[1]}.txt")) for split in ("valid", "test")
    }
    tokenizer = _sentencepiece().SentencePieceProcessor(
        model_file=str(folder / "sentencepiece.model")
    )
    return Translation(
        train=train,
        valid=valid,
        test=test,
        input_shape=shape,
        classes=tokenizer.vocab_size(),
        references=references,
        tokenizer=tokenizer,
    )


def _trained_tokenizer(pairs: Pairs, vocabulary: int) -> bytes:
    model = io.BytesIO()
    try:
        _sentencepiece().SentencePieceTrainer.train(
            sentence_iterator=(text for pair in pairs for text in pair),
            model_writer=model,
            model_type="bpe",
            vocab_size=vocabulary,
            character_coverage=1.0,
            normalization_rule_name="identity",
            input_sentence_size=SAMPLE,
            shuffle_input_sentence=True,  # samples from the whole corpus, with a fixed seed
            pad_id=PAD,
            unk_id=UNKNOWN,
            bos_id=BEGIN,
            eos_id=END,
            num_threads=1,
            minloglevel=2,
        )
    except RuntimeError as error:
        reason = " ".join(str(error).split())
        raise DataError(
            f"cannot train a tokenizer with {vocabulary=}; there may be too few sentences, so pass "
            f"another --vocabulary: {reason}"
        ) from error
    return model.getvalue()


def _write_pairs(
    folder: pathlib.Path, languages: tuple[str, str], splits: Mapping[str, Pairs], model: bytes
) -> dict[str, Any]:
    """Writes the text and tokens of all splits, and returns counts of kept and dropped pairs.

    `model` is the SentencePiece tokenizer.
    """
    tokenizer = _sentencepiece().SentencePieceProcessor(model_proto=model)
    arrays: dict[str, Any] = {}
    dropped = 0
    for split, pairs in splits.items():
        # With millions of sentences, 2 bytes per token instead of a list's 8 matter.
        tokens = {side: array.array("H") for side in SIDES}
        lengths = {side: array.array("L") for side in SIDES}
        source_path, target_path = (folder / f"{split}.{language}.txt" for language in languages)
        with _open_for_writing(source_path) as sources, _open_for_writing(target_path) as targets:
            for pair in track(pairs, split):
                if split != "train" and max(map(len, pair)) > limits.SENTENCE.most:
                    subject = f"the {split} sentence {max(pair, key=len)[:40]!r}"
                    raise limits.SENTENCE.error(subject, "put one sentence on each line")
                # The beginning of a longer one suffices to drop it.
                encoded = [tokenizer.encode(x[: limits.SENTENCE.most], add_eos=True) for x in pair]
                if split == "train" and not all(1 < len(text) <= LONGEST for text in encoded):
                    dropped += 1
                    continue
                sources.write(f"{pair[0]}\n")
                targets.write(f"{pair[1]}\n")
                for side, text in zip(SIDES, encoded, strict=True):
                    tokens[side].extend(text)
                    lengths[side].append(len(text))
        for side in SIDES:
            arrays[f"{split}_{side}_tokens"] = np.asarray(tokens[side])
            arrays[f"{split}_{side}_lengths"] = np.asarray(lengths[side], np.int64)
    np.savez(folder / "tokens.npz", **arrays)
    counts = {split: len(arrays[f"{split}_source_lengths"]) for split in splits}
    if not counts["train"]:
        raise DataError(
            f"all {dropped:,} training pairs are dropped, because {_WHY_DROPPED}; put one sentence "
            "on each line"
        )
    return {"pairs": counts, "dropped": dropped}


def _open_for_writing(path: pathlib.Path) -> TextIO:
    return open(path, "w", encoding="utf-8", newline="\n")


def _sentencepiece() -> Any:
    try:
        import sentencepiece
    except ImportError as error:
        raise DataError("translation needs sentencepiece: pip install 'jaxdec[text]'") from error
    return sentencepiece
