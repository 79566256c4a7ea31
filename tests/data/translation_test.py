"""Sentence pairs from the dictionary's file to bucketed batches."""

import builtins
import hashlib
import itertools
import json
import re
import shutil

import jax
import numpy as np
import pytest
import sacrebleu
import tensorflow_datasets as tfds

from jaxdec.data import digests, load, outline, partition
from jaxdec.data.parallel_text import trans_de_en, translation, wmt14, wmt14_en_fr
from jaxdec.data.parallel_text.buckets import BucketedNodeBatches, least_padding
from jaxdec.data.parallel_text.sentence_pairs import HeldOutPairs
from jaxdec.data.parallel_text.translation import BEGIN, END, PAD, SentencePairs, Texts
from jaxdec.data.vision import records
from jaxdec.models import transformer
from jaxdec.run.tasks import decoding
from jaxdec.tools import data as command
from tests.support import runs

NOUNS = ["Hund", "Vogel", "Baum", "Nachbar", "Lehrer", "Apfel", "Brief", "Garten", "Schlüssel"]
VERBS = ["sieht", "hört", "findet", "sucht", "malt", "kennt"]


def dictionary(count=300):
    """Returns dictionary entries that each have a word and a sentence, of varying length."""
    lines = ["# Version :: test", "Aal {m} [zool.] | Aale {pl} :: eel | eels"]
    for number, (a, verb, b) in enumerate(itertools.product(NOUNS, VERBS, NOUNS)):
        if number == count:
            break
        often = " sehr" * (number % 7)
        lines.append(
            f"{a} {{m}} | Der {a} {verb}{often} den {b} {{n}} (immer). "
            f":: the {a} | The {a} does{' really' * (number % 7)} {verb} the {b} [Br.]."
        )
    return "\n".join(lines)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("translation")
    (root / "de-en").write_text(dictionary(), encoding="utf-8")
    trans_de_en.prepare(root / "data", root / "de-en", vocabulary=100)
    return root / "data"


@pytest.fixture(scope="module")
def data(folder):
    return trans_de_en.load(folder)


def texts_of(data, split):
    tokens = getattr(data, split)
    return [
        (data.text(tokens.sources[i]), data.text(tokens.targets[i])) for i in range(len(tokens))
    ]


@pytest.mark.parametrize(
    ("line", "pairs"),
    [
        ("Aal {m} | Aale {pl} :: eel | eels", []),
        ("Ja. | Ja, gern! :: Yes. | Yes, please!", [("Ja, gern!", "Yes, please!")]),
        ("Ist „er“ da (jetzt)? :: Isn’t he here [coll.]?", [('Ist "er" da?', "Isn't he here?")]),
        ("Er geht.; Er läuft. :: He goes.; He runs.", [("Er geht.", "He goes.")]),
        ("Er geht <gehen>. | Er :: He goes. | He", [("Er geht.", "He goes.")]),
        ("Er geht oder läuft. :: He walks/runs.", []),
        ("der Preis von etw. :: the price of sth.", []),
        ("Er geht. | Er GEHT! :: He goes. | He walks.", [("Er geht.", "He goes.")]),
        ("Er geht. | Er läuft. :: He goes. | He goes!", [("Er geht.", "He goes.")]),
        ("# Er geht. :: He goes.", []),
    ],
)
def test_sentences_are_taken_by_the_rule(line, pairs):
    assert trans_de_en.sentence_pairs(line) == pairs


def test_splits_are_complete_and_share_no_sentence(data):
    splits = {split: texts_of(data, split) for split in translation.SPLITS}
    assert [len(splits[split]) for split in translation.SPLITS] == [240, 30, 30]
    together = [pair for pairs in splits.values() for pair in pairs]
    assert sorted(together) == sorted(trans_de_en.sentence_pairs(dictionary()))
    for side in (0, 1):
        assert len({pair[side] for pair in together}) == 300
    for split in ("valid", "test"):
        assert data.references[split] == [english for _, english in splits[split]]


def test_the_tokenizer_sees_the_training_split_alone(folder, tmp_path, monkeypatch):
    seen = []
    train = translation._trained_tokenizer

    def spy(pairs, vocabulary):
        seen.extend(pairs)
        return train(pairs, vocabulary)

    monkeypatch.setattr(translation, "_trained_tokenizer", spy)
    again = trans_de_en.prepare(tmp_path, folder.parent / "de-en", vocabulary=100)
    assert seen == texts_of(trans_de_en.load(tmp_path), "train")
    # The files are byte-identical.
    for path in (folder / trans_de_en.NAME).iterdir():
        assert path.read_bytes() == (again / path.name).read_bytes(), path.name


def test_metadata_tells_the_source(folder):
    metadata = json.loads((folder / trans_de_en.NAME / "metadata.json").read_text())
    assert metadata == {
        "source_sha256": hashlib.sha256(dictionary().encode()).hexdigest(),
        "vocabulary": 100,
        "pairs": {"train": 240, "valid": 30, "test": 30},
        "dropped": 0,
    }


def test_model_and_data_pad_alike():
    assert transformer.PAD == translation.PAD


def test_examples_are_shifted_and_padded(data):
    batch = data.train.take(np.array([5, 0]))
    source, target = batch["inputs"]["source"], batch["inputs"]["target"]
    assert source.shape == (2, data.input_shape[0])
    assert target.shape == batch["labels"].shape == (2, data.input_shape[1])
    assert {leaf.dtype for leaf in jax.tree.leaves(batch)} == {np.dtype(np.int32)}
    for row, index in enumerate([5, 0]):
        wanted, answer = data.train.sources[index], data.train.targets[index]
        assert wanted[-1] == answer[-1] == END
        np.testing.assert_array_equal(
            source[row], np.pad(wanted, (0, source.shape[1] - len(wanted)))
        )
        rest = (0, target.shape[1] - len(answer))
        np.testing.assert_array_equal(
            batch["labels"][row], np.pad(answer, rest, constant_values=-1)
        )
        np.testing.assert_array_equal(target[row], np.pad([BEGIN, *answer[:-1]], rest))
    assert data.text(np.array([*data.train.targets[5], 7, 7])) == texts_of(data, "train")[5][1]
    assert data.classes == 100
    assert (data.train.groups == data.train.sources.lengths).all()


def test_a_broken_preparation_leaves_nothing(folder, tmp_path, monkeypatch):
    def broken(*args, **kwargs):
        raise OSError("disk full")

    monkeypatch.setattr(np, "savez", broken)
    with pytest.raises(OSError, match="disk full"):
        trans_de_en.prepare(tmp_path, folder.parent / "de-en", vocabulary=100)
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ValueError, match=f"jaxdec.data prepare trans_de_en --data_dir={tmp_path}"):
        trans_de_en.load(tmp_path)


def test_preparing_again_changes_nothing_and_another_is_refused(folder):
    source = folder.parent / "de-en"
    before = (folder / trans_de_en.NAME).stat().st_mtime_ns
    trans_de_en.prepare(folder, source, vocabulary=100)
    assert (folder / trans_de_en.NAME).stat().st_mtime_ns == before
    with pytest.raises(ValueError, match="another source or vocabulary; remove it"):
        trans_de_en.prepare(folder, source, vocabulary=90)


def test_bad_sources_are_named(folder, tmp_path):
    with pytest.raises(
        ValueError, match=r"missing does not exist; run apt-get install trans-de-en"
    ):
        trans_de_en.prepare(tmp_path, tmp_path / "missing")
    with pytest.raises(ValueError, match="a tokenizer with vocabulary=1000"):
        trans_de_en.prepare(tmp_path, folder.parent / "de-en")
    (tmp_path / "few").write_text("Er geht. :: He goes.")
    with pytest.raises(ValueError, match="holds 1 sentence pairs; at least 10"):
        trans_de_en.prepare(tmp_path, tmp_path / "few")
    assert [path.name for path in tmp_path.iterdir()] == ["few"]


def test_a_damaged_set_names_the_remedy(folder, tmp_path):
    broken = tmp_path / trans_de_en.NAME
    shutil.copytree(folder / trans_de_en.NAME, broken)
    (broken / "tokens.npz").write_bytes(b"PK")
    with pytest.raises(ValueError, match=r"is damaged.*prepare it again: rm -r"):
        trans_de_en.load(tmp_path)


def test_a_missing_package_names_the_extra(folder, monkeypatch):
    import_module = builtins.__import__

    def without(name, *args, **kwargs):
        if name in ("sentencepiece", "sacrebleu"):
            raise ImportError(name)
        return import_module(name, *args, **kwargs)

    monkeypatch.setattr(builtins, "__import__", without)
    for call in (lambda: trans_de_en.load(folder), lambda: decoding.bleu(["a"], ["a"])):
        with pytest.raises((ValueError, ImportError), match=r"pip install 'jaxdec\[text\]'"):
            call()


def parallel():
    """Returns (English, German) pairs for each split, including three that training must drop."""
    pairs = [
        (f"The {a} does {verb} the {b}.", f"Der {a} {verb} den {b}\x85\u2028\r.")
        for a, verb, b in itertools.product(NOUNS, VERBS, NOUNS)
    ]
    bad = [("", "Nichts."), ("Nothing.", ""), ("The Hund. " * 100, "Der Hund.")]
    long = [("The Baum. " * 100, "Der Baum.")]
    return {
        "train": [*bad, *pairs[:200]],
        "valid": [*pairs[200:210], *long],
        "test": pairs[210:230],
    }


@pytest.fixture
def plain(tmp_path):
    """A folder of six files."""
    folder = tmp_path / "plain"
    folder.mkdir()
    for split, pairs in parallel().items():
        for language, texts in zip(("en", "de"), zip(*pairs, strict=True), strict=True):
            content = "".join(f"{text} \r\n" for text in texts)
            (folder / f"{split}.{language}").write_bytes(content.encode())
    return folder


def stripped(pairs):
    return [(source.strip(), target) for source, target in pairs]


def test_plain_files_are_the_splits_english_to_german(plain, tmp_path, capsys):
    wmt14.prepare(tmp_path, plain, vocabulary=100)
    data, wanted = wmt14.load(tmp_path), parallel()
    assert texts_of(data, "train") == wanted["train"][3:]
    for split in ("valid", "test"):  # all of them, however long
        assert texts_of(data, split) == stripped(wanted[split])
        assert data.references[split] == [german for _, german in wanted[split]]
    assert data.train.sources.lengths.max() <= 250 < data.valid.sources.lengths.max()
    metadata = json.loads((tmp_path / wmt14.NAME / "metadata.json").read_text())
    assert metadata == {
        "source_sha256": {
            path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in plain.iterdir()
        },
        "vocabulary": 100,
        "pairs": {"train": 200, "valid": 11, "test": 20},
        "dropped": 3,
    }
    # Already prepared.
    assert command.main(["prepare", "wmt14_en_de", f"--data_dir={tmp_path}"]) == 0
    said = " ".join(capsys.readouterr().out.replace("│", " ").split())
    assert "200 sentence pairs" in said
    assert "3 more are dropped, because a sentence is empty or has" in said


def test_a_corpus_of_which_no_pair_is_left_is_refused(plain, tmp_path):
    (plain / "train.de").write_text("\n" * len(parallel()["train"]))
    with pytest.raises(ValueError, match="all 203 training pairs are dropped, because a sentence"):
        wmt14.prepare(tmp_path, plain, vocabulary=100)
    assert wmt14.splits(tmp_path) is None


def test_a_long_held_out_sentence_lengthens_only_its_own_batch(plain, tmp_path):
    wmt14.prepare(tmp_path, plain, vocabulary=100)
    data = wmt14.load(tmp_path)
    usual, long = data.train.sources.lengths.max(), data.valid.sources[10]
    assert 4 * usual < len(long)
    for batch in (data.test[:], data.valid[:10]):
        assert batch["inputs"]["source"].shape[1] <= 2 * usual
    np.testing.assert_array_equal(data.valid[8:]["inputs"]["source"][-1], long)
    # A run that began when all splits had one shape can resume.
    formerly = SentencePairs(data.test.sources, data.test.targets, data.input_shape)
    before, now = digests.describe(formerly) | {"digests": {}}, digests.describe(data.test)
    assert before["shapes"] != now["shapes"]
    assert not digests.changes("test", before, now)


def test_held_out_batches_have_few_shapes_and_cut_nothing():
    texts = Texts.of([[5] * length for length in range(1, 51)])
    pairs = HeldOutPairs(texts, texts, shape=(8, 8))
    labels = [pairs[i]["labels"] for i in range(50)]
    assert {len(each) for each in labels} == {8, 16, 32, 50}
    assert [(each == 5).sum() for each in labels] == list(range(1, 51))


def test_english_to_french_has_its_own_files(plain, tmp_path):
    with pytest.raises(ValueError, match=r"train.fr is missing; --source needs train.en, train.fr"):
        wmt14_en_fr.prepare(tmp_path, plain)
    for path in list(plain.glob("*.de")):
        path.rename(path.with_suffix(".fr"))
    wmt14_en_fr.prepare(tmp_path, plain, vocabulary=100)
    assert texts_of(load("wmt14_en_fr", tmp_path), "train") == parallel()["train"][3:]


def test_the_command_refuses_another_source(plain, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(wmt14.prepare, "__defaults__", (None, 100))
    arguments = ["prepare", "wmt14_en_de", f"--data_dir={tmp_path}", f"--source={plain}"]
    assert command.main(arguments) == command.main(arguments) == 0
    shutil.copy(plain / "train.en", plain / "train.de")
    assert command.main(arguments) == 2
    assert "another source" in capsys.readouterr().err


@pytest.mark.slow
def test_a_run_saves_the_translations_behind_its_bleu(folder, data, tmp_path, monkeypatch):
    # An untrained model would score zero.
    answers = [data.test.targets[i // 2 * 2] for i in range(len(data.test))]
    monkeypatch.setattr(decoding, "translate", lambda *_: answers)
    fields = "nodes=2 steps=2 batch_size=256 schedule.warmup_steps=1 eval_every=2"
    fields += " checkpoint_every=2 model.layers=1 model.width=8 model.mlp=8"
    words = ["train", "--config=trans_de_en", f"--workdir={tmp_path}"]
    words += [f"--config.{x}" for x in (*fields.split(), f"data.data_dir={folder}")]
    done = runs.call(*words)
    assert done.returncode == 0, done.stderr
    saved = (tmp_path / "translations.txt").read_text().splitlines()
    references = (folder / "trans_de_en" / "test.en.txt").read_text().splitlines()
    assert saved[::2] == saved[1::2] == references[::2]
    assert runs.summary(tmp_path)["eval/bleu"] == sacrebleu.corpus_bleu(saved, [references]).score
    done = runs.call(*words, "--config.mode=evaluate")
    assert "bleu" in done.stdout
    assert "eval/translations" not in done.stdout


def test_a_vocabulary_of_a_sample_is_the_same_each_time(plain, tmp_path, monkeypatch):
    wmt14.prepare(tmp_path / "all", plain, vocabulary=100)
    monkeypatch.setattr(translation, "SAMPLE", 150)
    for folder in ("a", "b"):
        wmt14.prepare(tmp_path / folder, plain, vocabulary=100)
    every, first, again = (
        (tmp_path / folder / wmt14.NAME / "tokens.npz").read_bytes() for folder in ("all", "a", "b")
    )
    assert first == again != every


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda path: path.unlink(), r"/valid.de is missing; --source needs train.en, train.de, "),
        (lambda path: path.write_bytes(b""), r"/valid.de is empty; --source needs train.en, "),
        (
            lambda path: path.write_text("Einer.\nZwei."),
            r"/valid.en has 11 lines, but .*/valid.de has 2; each line must translate",
        ),
        (lambda path: path.write_bytes(b"\xff\n"), r"/valid.de is not UTF-8 text .*; convert it"),
        (lambda path: None, r"cannot train a tokenizer with vocabulary=37000; .* too few"),
    ],
)
def test_bad_plain_files_are_one_error(spoil, message, plain, tmp_path, capsys):
    spoil(plain / "valid.de")
    data_dir = tmp_path / "data"
    arguments = ["prepare", "wmt14_en_de", f"--data_dir={data_dir}", f"--source={plain}"]
    assert command.main(arguments) == 2
    error = capsys.readouterr().err
    assert re.search(message, error)
    assert error.count("\n") == 1
    assert not data_dir.exists()


def test_without_tensorflow_there_are_plain_files(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(records.importlib.util, "find_spec", lambda name: None)
    assert command.main(["prepare", "wmt14_en_de", f"--data_dir={tmp_path}"]) == 2
    error = capsys.readouterr().err
    assert (
        "pip install 'jaxdec[tf]'; or pass --source=FOLDER containing train.en, train.de" in error
    )
    assert error.count("\n") == 1


@pytest.mark.parametrize(("module", "target"), [(wmt14, "de"), (wmt14_en_fr, "fr")])
def test_wmt14_by_the_real_specification_of_tfds(module, target, tmp_path, monkeypatch):
    wanted = parallel()

    def fake(name, data_dir):
        builder = tfds.builder(name, data_dir=data_dir, file_format="array_record")
        builder._split_generators = lambda dl_manager: {
            theirs: enumerate({"en": en, target: de} for en, de in wanted[ours] if en and de)
            for ours, theirs in (("train", "train"), ("valid", "validation"), ("test", "test"))
        }
        builder.download_and_prepare()

    monkeypatch.setattr(records, "prepare", fake)
    monkeypatch.setattr(wmt14, "_CHUNK", 7)
    module.prepare(tmp_path, vocabulary=100)
    data = module.load(tmp_path)
    for split, dropped in (("train", 3), ("valid", 0), ("test", 0)):  # TFDS shuffles
        assert sorted(texts_of(data, split)) == sorted(stripped(wanted[split][dropped:]))
    metadata = json.loads((tmp_path / module.NAME / "metadata.json").read_text())
    assert metadata["tfds"] == f"wmt14_translate/{target}-en/1.0.0"
    assert metadata["dropped"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(("name", "classes"), [("trans_de_en", 1000), ("wmt14_en_de", 37_000)])
def test_an_outline_gives_batches_as_the_sets_do(name, classes, data):
    outlined, again = outline(name), outline(name)
    np.testing.assert_array_equal(outlined.train.sources.lengths, again.train.sources.lengths)
    assert outlined.classes == classes
    batches = [
        found.batches(partition.iid(found.train.groups, 2, seed=0), 2000, 0, steps=9)
        for found in (outlined, data)
    ]
    assert batches[0].distinct_shapes == 4
    for shape in range(4):
        ours, theirs = (each.abstract(shape) for each in batches)
        assert jax.tree.structure(ours) == jax.tree.structure(theirs)
        assert {leaf.dtype for leaf in jax.tree.leaves(ours)} == {np.dtype(np.int32)}
        rows, source, target = batches[0].shapes[shape]
        assert ours["inputs"]["source"].shape == (rows, source)
        assert ours["labels"].shape == (rows, target)
    assert jax.tree.map(np.shape, batches[0][0]) == jax.tree.map(
        lambda x: (2, *x.shape), batches[0].abstract(batches[0].bucket(0))
    )


def numbered(count, seed=0, longest=12):
    """Pairs whose first source token is their number."""
    rng = np.random.default_rng(seed)
    lengths = rng.integers(2, longest + 1, (count, 2))
    sources = [[100 + i, *[5] * (s - 2), END] for i, (s, _) in enumerate(lengths)]
    targets = [[*[6] * (t - 1), END] for _, t in lengths]
    return SentencePairs(Texts.of(sources), Texts.of(targets), shape=(longest, longest))


def test_an_epoch_visits_each_example_of_a_node_about_once():
    pairs, nodes = numbered(1200), 3
    parts = np.array_split(np.random.default_rng(1).permutation(1200), nodes)
    batches = BucketedNodeBatches(pairs, parts, tokens=60, seed=0, steps=10**6)
    epochs = 5
    counts = np.zeros((nodes, 1200), int)
    for step in range(epochs * batches.steps_per_epoch):
        batch = batches[step]
        for node in range(nodes):
            np.add.at(counts[node], batch["inputs"]["source"][node, :, 0] - 100, 1)
    for node, part in enumerate(parts):
        assert counts[node].sum() == counts[node, part].sum()
        seen = counts[node, part]
        assert seen.mean() == pytest.approx(epochs, rel=0.15)
        bucket = np.searchsorted([max(shape[1:]) for shape in batches.shapes], longer(pairs)[part])
        for b in range(len(batches.shapes)):
            assert np.ptp(seen[bucket == b]) <= 1


def longer(pairs):
    return np.maximum(pairs.sources.lengths, pairs.targets.lengths)


def test_each_step_has_one_of_few_shapes_that_holds_about_the_tokens():
    pairs = numbered(900, longest=40)
    parts = np.array_split(np.arange(900), 2)
    batches = BucketedNodeBatches(pairs, parts, tokens=200, seed=0, steps=10**6)
    assert len(batches.shapes) == 4
    real = padded = 0
    seen = []
    for step in range(batches.steps_per_epoch):
        rows, source, target = batches.shapes[batches.bucket(step)]
        batch = batches[step]
        assert batch["inputs"]["source"].shape == (2, rows, source)
        assert batch["inputs"]["target"].shape == batch["labels"].shape == (2, rows, target)
        assert 200 - max(source, target) < rows * max(source, target) <= 200
        real += (batch["inputs"]["source"] != PAD).sum() + (batch["labels"] >= 0).sum()
        padded += batch["inputs"]["source"].size + batch["labels"].size
        assert (batch["labels"] == END).sum() == 2 * rows  # no text is cut
        seen.append(batches.bucket(step))
    filled = batches.real_tokens / batches.padded_tokens
    assert real / padded == pytest.approx(filled, abs=0.02)
    one = BucketedNodeBatches(pairs, parts, tokens=200, seed=0, steps=1, buckets=1)
    assert filled > one.real_tokens / one.padded_tokens + 0.1
    assert seen != sorted(seen)


def test_batches_are_a_function_of_seed_and_step():
    pairs, parts = numbered(200), np.array_split(np.arange(200), 2)

    def batches(seed=0):
        return BucketedNodeBatches(pairs, parts, tokens=24, seed=seed, steps=300)

    whole, late = batches(), batches()
    backwards = {step: late[step] for step in reversed(range(300))}
    for step in range(300):
        jax.tree.map(np.testing.assert_array_equal, whole[step], backwards[step])
    schedules = [[b.bucket(step) for step in range(300)] for b in (whole, batches(seed=1))]
    assert schedules[0] != schedules[1]
    orders = [
        next(b[step]["inputs"]["source"][:, :, 0] for step in range(300) if b.bucket(step) == 0)
        for b in (whole, batches(seed=1))
    ]
    assert not np.array_equal(*orders)
    first, second = (
        schedules[0][e * whole.steps_per_epoch :][: whole.steps_per_epoch] for e in (0, 1)
    )
    assert first != second
    assert sorted(first) == sorted(second)


@pytest.mark.parametrize("buckets", [1, 2, 3, 4, 9])
def test_bounds_leave_the_least_padding(buckets):
    """Compares with an exhaustive search over bucket bounds."""
    for seed in range(5):
        lengths = np.random.default_rng(seed).geometric(0.2, 30)
        values = np.unique(lengths)

        def padded(bounds, lengths=lengths):
            return np.asarray(bounds)[np.searchsorted(bounds, lengths)].sum()

        bounds = least_padding(lengths, buckets)
        assert len(bounds) == min(buckets, len(values))
        choices = itertools.combinations(values[:-1], len(bounds) - 1)
        assert padded(bounds) == min(padded([*chosen, values[-1]]) for chosen in choices)


def test_impossible_batch_sizes_are_rejected():
    pairs = numbered(100)
    parts = np.array_split(np.argsort(longer(pairs)), 2)
    with pytest.raises(ValueError, match="node 1 has no example for the bucket of up to 7"):
        BucketedNodeBatches(pairs, parts, tokens=60, seed=0, steps=1)
    parts = np.array_split(np.arange(100), 2)
    with pytest.raises(ValueError, match=r"tokens=11 .* has at least 12"):
        BucketedNodeBatches(pairs, parts, tokens=11, seed=0, steps=1)
    with pytest.raises(ValueError, match=r"in each of accumulate=3 microbatches; .* at least 36"):
        BucketedNodeBatches(pairs, parts, tokens=35, seed=0, steps=1, accumulate=3)


def test_rows_divide_over_the_parts_of_an_accumulated_batch():
    pairs = numbered(200)
    parts = [np.arange(100), np.arange(100, 200)]
    plain = BucketedNodeBatches(pairs, parts, tokens=60, seed=0, steps=1)
    parted = BucketedNodeBatches(pairs, parts, tokens=60, seed=0, steps=1, accumulate=4)
    for one, other in zip(plain.shapes, parted.shapes, strict=True):
        assert other == one._replace(rows=one.rows // 4 * 4)
    assert any(shape.rows % 4 for shape in plain.shapes)


def test_a_small_corpus_is_prepared_with_a_flag_and_evaluates_its_validation_files(
    plain, tmp_path, capsys
):
    arguments = ["prepare", "wmt14_en_de", f"--data_dir={tmp_path}", f"--source={plain}"]
    assert command.main(arguments) == command.main([*arguments, "--vocabulary=0"]) == 2
    assert "pass another --vocabulary" in capsys.readouterr().err
    assert command.main([*arguments, "--vocabulary=100"]) == 0
    tuning = wmt14.load(tmp_path).with_validation(0.1)
    assert (tuning.classes, len(tuning.test)) == (100, len(parallel()["valid"]))
    assert tuning.test is tuning.valid
    assert tuning.references["test"] == [target for _, target in parallel()["valid"]]
