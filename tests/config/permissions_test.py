"""No copy of a user's source is more readable than the original."""

import os
import pathlib
import stat

import pytest

from jaxdec.config import permissions
from tests.support import runs

CONFIG = """
import numpy as np, jaxdec
TOKEN = "made-up-token"
def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=2, batch_size=2, lift="simulate")
    return config
def task(config):
    x = np.ones(8, "f")
    return jaxdec.Task(np.float32(0), lambda w, x: (((w - x) ** 2).mean(), {}), x, x)
"""


@pytest.mark.parametrize(
    ("file", "folder", "copy", "expected"),
    [
        (0o644, 0o755, "copy", 0o666),
        (0o600, 0o755, "copy", 0o600),
        (0o640, 0o755, "copy", 0o660),
        (0o604, 0o755, "copy", 0o600),
        (0o644, 0o700, "copy", 0o600),
        (0o644, 0o750, "copy", 0o660),
        (0o644, 0o700, "code/copy", 0o666),
    ],
)
def test_the_mode_follows_the_file_and_its_folders(file, folder, copy, expected, tmp_path):
    (tmp_path / "code").mkdir()
    (original := tmp_path / "code/mine.py").touch()
    original.chmod(file)
    original.parent.chmod(folder)
    (link := tmp_path / "link.py").symlink_to(original)
    assert permissions.for_copy(link, tmp_path / copy) == expected


def test_a_source_of_unknown_origin_is_private(tmp_path):
    assert permissions.for_source("never read", tmp_path / "copy") == 0o600
    assert permissions.for_copy(tmp_path / "gone.py", tmp_path / "copy") == 0o600


@pytest.mark.slow
def test_all_copies_in_a_workdir_are_as_private_as_the_file(tmp_path, monkeypatch, request):
    def copies(workdir, *flags, config="mine.py"):
        done = runs.call("train", f"--config={config}", f"--workdir={workdir}", *flags)
        assert done.returncode == 0, done.stderr
        files = (x for x in pathlib.Path(workdir).rglob("*") if x.is_file())
        found = (x for x in files if x.suffix == ".npz" or b"made-up-token" in x.read_bytes())
        return {x.name: stat.S_IMODE(x.stat().st_mode) for x in found}

    monkeypatch.chdir(tmp_path)
    request.addfinalizer(lambda before=os.umask(0o022): os.umask(before))  # noqa: B008
    (file := pathlib.Path("mine.py")).write_text(CONFIG)
    assert copies("public") == {"config.json": 0o644}
    permissions.originals.clear()
    assert copies("copied", config="./public") == {"config.json": 0o644}
    file.chmod(0o600)
    assert copies("run") == {"config.json": 0o600}
    pathlib.Path("run/summary.json").unlink()
    assert copies("run", "--config.log_every=1") == {"config.json": 0o600}
    file.write_text(CONFIG.replace("{}", "{'w': w}"))
    assert copies("public") == {"config.json": 0o600}
    flags = "--config.engine=async", "--config.algorithm.name=dsgd", "--config.topology.name=ring"
    assert copies("workers", *flags) == {"config.json": 0o600, "trace_00000000.npz": 0o600}
