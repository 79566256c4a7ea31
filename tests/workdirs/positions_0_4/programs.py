"""Runs that were resized or skip batches. `python programs.py` stops them after step 4."""

import contextlib
import json
import pathlib
import shutil
import tempfile

import numpy as np

import jaxdec

RUNS = {"resized": {"skip_batches": (5, 7)}, "skipped": {"skip_batches": (1, 3)}}


def fit(name, workdir, nodes=3, stop=None):
    """Returns the model. With momentum, it shows in which step each row was used."""
    with contextlib.suppress(ZeroDivisionError):
        return jaxdec.fit(
            np.zeros(60, "f"),
            lambda model, ids: -model[ids].mean(),
            train=np.arange(60),
            optimizer="allreduce",
            algorithm={"learning_rate": 6.0, "momentum": 0.5},
            nodes=nodes,
            batch_size=6,
            steps=8,
            eval_every=2,
            lift="simulate",
            elastic=True,
            workdir=workdir,
            callbacks=[lambda progress: 1 / (progress.step != stop)],
            **RUNS[name],
        ).model


if __name__ == "__main__":
    fit("resized", "resized", nodes=2, stop=2)
    results = {}
    for name in RUNS:
        fit(name, name, stop=4)
        with tempfile.TemporaryDirectory() as folder:
            results[name] = fit(name, shutil.copytree(name, f"{folder}/copy")).tolist()
    pathlib.Path("results.json").write_text(json.dumps(results) + "\n")
