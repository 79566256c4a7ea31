"""Scenarios for two hosts with two devices each: separate_disks.py SHARED_FOLDER NAME...

Relative paths are on each host's own disk. The same calls in the shared folder are the reference.
"""

import contextlib
import pathlib
import shutil
import sys

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.distributed import hosts
from jaxdec.errors import ConfigError
from jaxdec.loop.callbacks import KeepBest
from jaxdec.run.build import build
from jaxdec.tools import check_disks
from jaxdec.trainer import trainer
from jaxdec.workdir import array_names, first_host, stored
from tests.support import tiny_llama

ROWS = np.random.default_rng(0).normal(size=(32, 8)).astype("f")


def arrays_in(folder):
    """Returns the newest checkpoint's arrays, with their bytes."""
    saved = stored.latest(folder)
    saved.verify()
    arrays = array_names.named_leaves(saved.tree)
    return {name: (x.shape, x.dtype, x.read().tobytes()) for name, x in arrays.items()}


def _loss(model, x):
    return ((x @ model["w"] + model["b"]) ** 2).mean()


def fit(folder, stop=None, **fields):
    def interrupt(progress):
        if progress.step == stop:
            raise InterruptedError

    fields = dict(nodes=2, mesh={"data": 2}, steps=6, topology="chain") | fields
    fields |= dict(batch_size=8, eval_every=2, checkpoint_every=2, log_every=3, verbose=False)
    model, callbacks = {"w": ROWS[:8], "b": ROWS[8]}, [KeepBest("eval/loss"), interrupt]
    with pytest.raises(InterruptedError) if stop else contextlib.nullcontext():
        return jaxdec.fit(
            model, _loss, train=ROWS, test=ROWS, workdir=folder, callbacks=callbacks, **fields
        )


def on(process, f, *arguments, **keywords):
    hosts.barrier()
    if jax.process_index() == process:
        f(*arguments, **keywords)
    hosts.barrier()


def assert_same(name, found, expected):
    def parts(result):
        own = result.node(len(result.summary["eval/loss_nodes"]) - 1)
        losses = result.history["train/loss"], result.history["eval/loss"]
        return result.model, result.best.model, own, losses

    jax.tree.map(np.testing.assert_array_equal, parts(found), parts(expected))
    if jax.process_index() == 0:
        assert arrays_in(pathlib.Path(name)) == arrays_in(shared / name)


def resumes(name, **fields):
    fit(name, stop=2, **fields)
    found, expected = fit(name, **fields), fit(shared / name, **fields)
    assert_same(name, found, expected)
    return expected


def allreduce_with_fsdp():
    fields = dict(optimizer="allreduce", mesh={"model": 2})
    expected = resumes("fsdp", **fields)
    assert_same("fsdp", fit("fsdp", **fields), expected)  # It has finished.


def other_layouts():
    resumes("gossip", mesh={"model": 2}, wire_dtype="int2")
    resumes("errors", optimizer="allreduce", wire_dtype="int4")
    resumes("many", nodes=8, mesh={}, local_steps=2)
    resumes("pushed", optimizer="sgp")
    results = []
    for folder in ("elastic", shared / "elastic"):
        fit(folder, stop=2, elastic=True)
        results.append(fit(folder, elastic=True, mesh={}, restore_rule="nearest"))
    assert len(results[0].summary["eval/loss_nodes"]) == 4
    assert_same("elastic", *results)


def moved_folders():
    expected = fit(shared / "run")
    on(1, shutil.copytree, shared / "run", "run")
    with pytest.raises(ConfigError, match="step 6 on host1, but at step 0 on the first host"):
        fit("run")
    # Now both have a copy. In that of the first host, a file that the other wrote is damaged.
    on(0, shutil.copytree, shared / "run", "run", dirs_exist_ok=True)
    on(0, pathlib.Path("run/summary.json").unlink)
    files = list(pathlib.Path("run/checkpoints/6/state/ocdbt.process_1/d").iterdir())
    on(0, files[0].write_bytes, b"damaged")
    on(1, pathlib.Path("run/config.json").write_text, "of another run")
    on(1, pathlib.Path("run/metrics.jsonl").write_text, '{"step": 1, "eval/loss": 0}')
    assert_same("run", fit("run"), expected)
    on(0, pathlib.Path("run/damaged/6").stat)
    with pytest.raises(ConfigError, match="holds another run, with seed"):
        fit("run", seed=1)

    larger = dict(nodes=4, mesh={}, steps=8)
    found = fit("larger", restore="run", **larger)
    assert_same("larger", found, fit(shared / "larger", restore=str(shared / "run"), **larger))
    with pytest.raises(ConfigError, match=r"differ in restore=larger: .* vs\. missing"):
        fit(shared / "refused", restore="larger")
    with pytest.raises(ConfigError, match="copy that folder to all hosts"):
        trainer.evaluate_checkpoint(jaxdec.default_config(), "larger")

    on(0, shutil.rmtree, "larger")  # As if the first host had been replaced.
    with pytest.raises(ConfigError, match="host1 has sent some to host0"):
        fit("larger", **larger)


def frozen_parameters():
    with pytest.raises(ConfigError, match="do not share frozen, which frozen parameters need"):
        fit("frozen", trainable=lambda path, _: "w" in path)


def adapters():
    on(0, tiny_llama.write, shared / "base")
    model = jaxdec.models.from_pretrained(str(shared / "base"), lora_rank=2)
    fields = dict(train=np.arange(32).reshape(8, 4), batch_size=4, nodes=4, steps=1)
    for folder in ("lora", "lora", shared / "lora"):
        jaxdec.fit(model, lambda model, x: model(x).var(), workdir=folder, **fields)
    if jax.process_index() == 0:
        assert arrays_in(pathlib.Path("lora")) == arrays_in(shared / "lora")


def check():
    config = jaxdec.default_config()
    config.update(nodes=4, model={"hidden": ()}, topology={"name": "ring"})
    run, folder = build(config), pathlib.Path("checked")
    assert "each save pauses training" in check_disks.describe(run, folder)
    assert not list(folder.glob("*"))
    assert "the hosts share" in check_disks.describe(run, shared)


def saved():
    fit("small/run", stop=2)


def continued():
    assert_same("small/run", fit("small/run"), fit(shared / "small/run"))


def filled():
    """Fills the first host's disk just before a save."""
    save = first_host.FirstHostCheckpoints.save

    def fill_and_save(*arguments):
        with contextlib.suppress(OSError):
            pathlib.Path("small/filler").write_bytes(bytes(2**21))
        save(*arguments)

    first_host.FirstHostCheckpoints.save = fill_and_save
    fit("small/run")


if __name__ == "__main__":
    jaxdec.initialize()
    shared = pathlib.Path(sys.argv[1])
    first_host.PATIENCE_SECONDS = 0
    for scenario in sys.argv[2:]:
        globals()[scenario]()
