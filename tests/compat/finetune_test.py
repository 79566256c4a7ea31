"""Fine-tuning runs of commit 1263c9c resume, with a warning if a correction changed their rows."""

import runpy
import shutil

import pytest

from jaxdec.errors import ConfigError
from tests import ROOT, runs

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("undrawn")]


@pytest.fixture
def programs(tmp_path, monkeypatch):
    folder = shutil.copytree(ROOT / "tests" / "workdirs" / "finetune_0_3", tmp_path / "copy")
    for path in folder.glob("*/pretrained.json"):
        path.write_text(path.read_text().replace("FOLDER", str(folder)))
    monkeypatch.chdir(folder)
    return runpy.run_path("programs.py")


def test_unchanged_rows_give_the_earlier_result_without_a_warning(programs, tmp_path):
    earlier = runs.records(tmp_path / "copy" / "plain")[-1]
    assert runs.call("export", "plain", "out", "--format=huggingface").returncode == 0
    assert programs["plain"]()["eval/loss"] == pytest.approx(earlier["eval/loss"], abs=1e-4)


@pytest.mark.parametrize("name", ["corrected", "fitted"])
def test_corrected_rows_give_a_warning_but_changed_files_are_refused(name, programs, tmp_path):
    path = tmp_path / "copy" / "splits" / "train.jsonl"
    text = path.read_text()
    path.write_text(text.replace("+", "-"))
    with pytest.raises(ConfigError, match="changed"):
        programs[name]()
    path.write_text(text)
    with pytest.warns(UserWarning, match="continues with the corrected rows"):
        assert programs[name]()["steps"] == 4
