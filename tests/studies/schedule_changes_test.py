"""An extended study says in its tables whether it still is the longer experiment."""

import shutil

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.studies import workdirs

X = np.ones(16, "f")


def compare(steps, variants, **folders):
    given = dict(train=X, test=X, nodes=2, batch_size=4, lift="simulate", seeds=1, verbose=False)
    return jaxdec.compare(
        np.float32(0),
        lambda w, x: ((w - x) ** 2).mean(),
        variants=variants,
        steps=steps,
        **given,
        **folders,
    )


def named(*names):
    return {name: dict(optimizer="dsgd", schedule=name) for name in names}


def test_a_named_schedule_is_compared_on_the_restored_steps(tmp_path):
    short, long = tmp_path / "short", tmp_path / "long"
    compare(4, named("cosine", "constant"), workdir=short)
    study = compare(8, named("cosine", "constant"), workdir=long, restore=short)
    note = "Extended at step 4 with another learning rate schedule, unlike one longer run (cosine)."
    assert [row["schedule_changed"] for row in study.table] == [True, False]
    study.save(tmp_path / "table.tex")
    assert note in (tmp_path / "table.tex").read_text()
    (long / "cosine/seed_0/schedule_changes.json").rename(kept := tmp_path / "kept")
    assert jaxdec.Comparison(workdirs.read([long])).cells().footer == [note]
    shutil.rmtree(short)
    assert "may have changed (cosine)" in jaxdec.Comparison(workdirs.read([long])).cells().footer[0]
    kept.rename(long / "cosine/seed_0/schedule_changes.json")
    assert jaxdec.Comparison(workdirs.read([long])).cells().footer == [note]


@pytest.mark.slow
def test_an_optax_schedule_is_compared_with_its_optimizer(tmp_path):
    def own(steps):
        lengths = {"follows": steps, "fixed": 8}
        return {
            k: dict(optimizer=optax.sgd(optax.cosine_decay_schedule(0.1, x)))
            for k, x in lengths.items()
        }

    compare(4, own(4), workdir=tmp_path)
    study = compare(8, own(8), restore=tmp_path)
    assert [row["schedule_changed"] for row in study.table] == [True, False]
