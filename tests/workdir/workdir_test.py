"""A run's folder: damaged checkpoints, and text as users typed it."""

import numpy as np
import pytest

import jaxdec
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import checksums, stored, workdir

pytestmark = pytest.mark.usefixtures("quick_retries")


def _config(**fields):
    config = jaxdec.default_config()
    config.steps, config.checkpoint_every, config.eval_every = 6, 3, 6
    config.topology.name, config.model.hidden = "ring", (4,)
    config.update_from_flattened_dict(fields)
    return config


@pytest.fixture
def stopped(tmp_path):
    """A run with checkpoints of steps 3 and 6 that has not finished."""
    train_and_evaluate(_config(), tmp_path)
    (tmp_path / "summary.json").unlink()
    return tmp_path


def _largest(folder):
    return max((x for x in folder.rglob("*") if x.is_file()), key=lambda x: x.stat().st_size)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["cut short", "another bit"])
def test_a_damaged_checkpoint_is_set_aside_and_the_one_before_taken(stopped, capsys, damage):
    before = read_records(stopped)[-1]
    path = _largest(stopped / "checkpoints" / "6")
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content[: len(content) // 2] if damage == "cut short" else content)
    train_and_evaluate(_config(), stopped)
    said = capsys.readouterr().out
    assert "damaged" in said
    assert "continuing from the checkpoint of step 3" in said
    assert (stopped / "damaged" / "6").is_dir()
    assert read_records(stopped)[-1]["eval/loss"] == pytest.approx(before["eval/loss"], rel=1e-6)


@pytest.mark.slow
def test_the_only_checkpoint_is_not_given_up(stopped):
    for step in (3, 6):
        _largest(stopped / "checkpoints" / str(step)).write_bytes(b"")
    with pytest.raises(CheckpointError, match=r"is damaged: .* does not match its checksum"):
        train_and_evaluate(_config(), stopped)
    assert stored.latest(stopped).step == 3


@pytest.mark.slow
def test_checksums_go_with_their_checkpoints(stopped):
    names = sorted(path.name for path in (stopped / checksums.FOLDER).iterdir())
    assert names == ["3.0.json", "6.0.json"]
    assert checksums.damaged_file(stopped, 6) is None


@pytest.mark.slow
def test_a_file_that_a_config_names_may_not_change_meanwhile(tmp_path):
    path = tmp_path / "w.npy"
    fields = {"topology.name": "from_matrices", "topology.matrices": str(path)}
    np.save(path, jaxdec.topology.ring(8).matrix(0))
    train_and_evaluate(_config(**fields), tmp_path / "run")
    np.save(path, jaxdec.topology.star(8).matrix(0))
    with pytest.raises(ConfigError, match=r"other input files .config.topology.matrices"):
        train_and_evaluate(_config(**fields), tmp_path / "run")


@pytest.mark.slow
def test_a_bad_line_of_metrics_takes_no_other_with_it(stopped):
    path = stopped / "metrics.jsonl"
    lines = path.read_text().splitlines()
    assert len(lines) == 2
    path.write_bytes("\n".join([lines[0], "{half", "[]", lines[1]]).encode() + b'\n{"step": 7, "x')
    assert [record["step"] for record in read_records(stopped)] == [6, 6]


@pytest.mark.slow
def test_names_are_shown_as_they_are_typed(tmp_path, capsys):
    for name in ("run[red]a", "run[/b]", ":smile:"):
        train_and_evaluate(_config(steps=1), tmp_path / name)
        assert name in capsys.readouterr().out


def test_a_host_that_has_sent_its_checkpoints_away_does_not_start_anew(tmp_path):
    (tmp_path / "first_host.txt").write_text("big\n")
    with pytest.raises(ConfigError, match="has sent some to big; copy the folder from there"):
        workdir.finished_summary(tmp_path, jaxdec.default_config())
    assert workdir.saved_elsewhere(tmp_path).endswith("first_host.txt on all hosts")


def test_a_backup_that_was_moved_into_the_workdir_is_named(tmp_path):
    (tmp_path / "first_host.txt").write_text("big\n")
    (tmp_path / "backup/checkpoints/10").mkdir(parents=True)
    with pytest.raises(ConfigError, match=r"/backup on \S+ does; move that folder's contents up"):
        workdir.finished_summary(tmp_path, jaxdec.default_config())
