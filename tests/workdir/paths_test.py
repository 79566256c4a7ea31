"""Workdirs and exports under unusual paths, and on storage that fails."""

import dataclasses
import errno
import os
import pathlib
import threading

import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

import jaxdec
from jaxdec import storage
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.workdir import best, per_node, stored
from jaxdec.workdir.checkpoint import Checkpoints
from jaxdec.workdir.state import TrainState
from tests.support import runs

pytestmark = pytest.mark.usefixtures("quick_retries")

ODD = "[2027] thèse {a,b} 100%20 #1 */?**"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def _fit(workdir, **changed):
    """Each step multiplies w by 0.8, so it ends at 0.8 ** 4."""
    return jaxdec.fit(
        {"w": jnp.ones(3), "scale": jnp.ones(())},
        lambda model, x: ((model["scale"] * model["w"] - x.mean()) ** 2).mean(),
        train=np.zeros((16, 3), np.float32),
        test=np.zeros((16, 3), np.float32),
        trainable=lambda path, _: path[0] == "w",
        optimizer=optax.sgd(0.3),
        **dict(nodes=2, batch_size=4, steps=4, checkpoint_every=2, workdir=workdir) | changed,
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", [ODD, "folder/../run"], ids=["wildcards", "parent"])
def test_a_run_resumes_loads_and_exports_under_any_name(name, capsys):
    os.mkdir("folder")
    keep = [jaxdec.KeepBest("eval/loss")]
    _fit(name, callbacks=keep)
    os.remove(f"{name}/summary.json")
    os.rename(f"{name}/checkpoints/4", "removed")
    result = _fit(name, callbacks=keep)
    assert "checkpoint of step 2" in capsys.readouterr().out
    assert best.read(pathlib.Path(name)).step == 4
    np.testing.assert_allclose(jaxdec.load_arrays(name).params["w"], 0.8**4, rtol=1e-5)
    result.export(f"{name}/model")
    # Orbax alone reads all three, under a name that it has no trouble with.
    os.rename(os.path.realpath(name), "plain")
    for part in ("model", "frozen", "checkpoints/4/state"):
        assert pathlib.Path("plain", part, "manifest.ocdbt").exists()
    exported = ocp.StandardCheckpointer().restore(os.path.abspath("plain/model"))
    np.testing.assert_allclose(exported["w"], 0.8**4, rtol=1e-5)


@pytest.mark.parametrize(
    "name", ["a\\b", "r.__lock", "r.__lock/run", "logs:/a", "\udcff"], ids=ascii
)
def test_a_path_that_orbax_misreads_is_refused_before_anything_is_written(name):
    path = os.path.abspath(name)
    with pytest.raises(ConfigError, match=r"cannot hold checkpoints, .*; rename that folder"):
        _fit(path)
    done = runs.call("export", "run", path)
    assert (done.returncode, "cannot hold checkpoints" in done.stderr) == (2, True)
    assert os.listdir() == []


@pytest.mark.parametrize("name", ["a[1]", "a*", "a?", "a#1"])
def test_wildcards_in_a_bucket_are_refused(name, monkeypatch):
    monkeypatch.delattr(storage, "epath")  # No client can start, whatever `path` does.
    with pytest.raises(ConfigError, match="which the Cloud Storage clients misread"):
        storage.path(f"gs://bucket/{name}")


@pytest.mark.parametrize("call", ["stat", "listdir"])
@pytest.mark.parametrize(
    ("failing", "look"),
    [
        ("checkpoints", stored.steps),
        ("nodes", stored.steps),
        ("nodes/0/checkpoints", stored.steps),
        ("", best.read),
    ],
)
def test_a_storage_error_is_not_taken_for_an_empty_folder(
    call, failing, look, tmp_path, monkeypatch
):
    for folder in (tmp_path, per_node.folder_of(tmp_path, 0)):
        (folder / "checkpoints").mkdir(parents=True)
    real = getattr(os, call)

    def fail(path, **options):
        if os.fspath(path) == str(tmp_path / failing):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(path, **options)

    monkeypatch.setattr(os, call, fail)
    with pytest.raises(CheckpointError, match=r"listing .* failed: .*Input/output error"):
        look(tmp_path)


def test_a_save_that_orbax_skips_is_an_error(tmp_path):
    state = TrainState(*[jnp.ones((2, 1))] * len(dataclasses.fields(TrainState)))
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(8, state, [])
        checkpoints.save(8, state, [])  # Nothing is lost if a step is saved twice.
    with (
        Checkpoints(tmp_path) as checkpoints,
        pytest.raises(CheckpointError, match=r"of step 4 .* already holds one of step 8"),
    ):
        checkpoints.save(4, state, [])


def test_a_file_is_on_the_disk_before_it_gets_its_name(tmp_path, monkeypatch):
    target, seen = tmp_path / "a.json", []
    monkeypatch.setattr(os, "fsync", lambda x: seen.append((os.fstat(x).st_size, target.exists())))
    storage.write_atomically(target, b"{}")
    assert (seen, target.read_bytes()) == ([(2, False)], b"{}")


@pytest.mark.slow
def test_a_damaged_summary_is_one_line_whose_remedy_works():
    score, path = _fit("run").summary["eval/loss"], pathlib.Path("run/summary.json")
    for content in (b"", b'{"steps": ', b"\xff\0", b"[]"):
        path.write_bytes(content)
        for use in (_fit, jaxdec.load_arrays):
            with pytest.raises(ConfigError, match=r"^run/summary.json is damaged; remove it and"):
                use("run")
    path.unlink()
    assert _fit("run").summary["eval/loss"] == score


def test_new_files_are_synced_together_and_a_failure_is_raised(tmp_path, monkeypatch):
    new, old, may_go_on = tmp_path / "new.json", tmp_path / "old.json", threading.Event()
    old.write_bytes(b"1")
    replaced = []

    def fsync(descriptor):
        if os.fstat(descriptor).st_size == 2:
            replaced.append(old.read_bytes())
        else:
            may_go_on.wait()
            raise OSError(errno.EIO, "Input/output error")

    def write():
        with storage.syncing_together():
            storage.write_atomically(new, b"333")
            storage.write_atomically(old, b"22")
            may_go_on.set()

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(CheckpointError, match=r"writing .*new\.json failed: .*Input/output"):
        write()
    assert (new.read_bytes(), old.read_bytes(), replaced) == (b"333", b"22", [b"1"])
