"""The GPU benchmark: its scheduler, its tables, and a rehearsal on the CPU."""

import sys
import textwrap

import pytest

from experiments.gpu import cases, report, run, turns

pytestmark = pytest.mark.in_ci


def schedule(folder, programs, gigabytes=1, card=100, seconds=600):
    """Runs some programs as jobs, and returns their results."""
    head = f"import os, pathlib, time, psutil\nfrom {turns.__package__} import turns\n"
    head += f"folder = pathlib.Path({str(folder)!r})\n"
    jobs = [
        turns.Job(name, [sys.executable, "-c", head + textwrap.dedent(text)], gigabytes)
        for name, text in programs.items()
    ]
    results = {}
    scheduler = turns.Scheduler(card, len(jobs), folder, seconds)
    scheduler.run(jobs, lambda job, figures: results.update({job.name: figures}))
    return results


def test_other_jobs_are_paused_during_a_turn_and_then_continue(tmp_path):
    timed = """
        while not (others := list(folder.glob("*.pid"))):
            time.sleep(0.01)
        with turns.alone():
            while psutil.Process(int(others[0].stem)).status() != psutil.STATUS_STOPPED:
                time.sleep(0.01)
            (folder / "timed").touch()
    """
    other = """
        (folder / f"{os.getpid()}.pid").touch()
        while not (folder / "timed").exists():
            time.sleep(0.01)
        turns.report(ms=1)
    """
    results = schedule(tmp_path, {"timed": timed, "other": other})
    assert results["timed"] == {}
    assert results["other"].pop(turns.PAUSED) >= turns.DRAIN_SECONDS
    assert results["other"] == {"ms": 1}


def test_a_job_that_fails_in_its_turn_keeps_its_figures_and_stops_no_other(tmp_path):
    failing = "turns.report(ms=2)\nwith turns.alone(): raise SystemExit('no memory')"
    programs = {"fails": failing, "dies": "with turns.alone(): os._exit(3)"}
    results = schedule(tmp_path, programs | {"works": "with turns.alone(): pass"})
    assert (results["fails"]["ms"], results["fails"]["error"]) == (2, "no memory")
    assert "error" in results["dies"]
    assert results["works"] == {}


def test_jobs_that_do_not_fit_together_run_one_after_the_other(tmp_path):
    count = "turns.report(jobs=sum(str(folder) in str(x.cmdline()) for x in siblings))"
    program = f"siblings = psutil.Process().parent().children()\n{count}"
    results = schedule(tmp_path, dict.fromkeys("abc", program), gigabytes=60)
    assert [x["jobs"] for x in results.values()] == [1, 1, 1]


def test_the_time_limit_ends_a_turn_that_hangs_and_the_jobs_that_wait(tmp_path):
    programs = dict.fromkeys("ab", "with turns.alone(): time.sleep(1e4)")
    results = schedule(tmp_path, programs, gigabytes=60, seconds=1)
    assert results == {name: {"error": "not finished within 1 s"} for name in "ab"}


def test_kernels_of_one_name_are_added_up_per_step():
    found = turns.slowest([("a", 1), ("b", 3), ("a", 1), ("a", 2)], steps=2)
    assert found == {"kernels": 2, "kernel_ms": 3.5, "slowest": [["a", 2], ["b", 1.5]]}


def test_the_tables_divide_by_pytorch_and_mark_what_is_missing():
    figures = {
        "gpt2-jaxdec": {"ms": [58, 60, 64], "ms_at_peak": 30, "gigabytes": 9, "first_step_s": 20},
        "gpt2-torch": {"ms": [80, 80, 80], "gigabytes": 11},
        "llama-torch": {"error": "no memory"},
    }
    setting = {"machine": {"device": "card"}, "small": False}
    tables = report.tables({name: setting | x for name, x in figures.items()})
    assert "| GPT-2 small | 32 × 1,024 | 60.0 ± 3.0 | 80.0 ± 0.0 | 0.75 |" in tables["node"]
    assert "| Llama 1.1B | 4 × 2,048 | – | failed | – |" in tables["node"]
    assert "| GPT-2 small | 50.0% / 37.5% | 9.0 / 11.0 | 20 / – |" in tables["resources"]


def test_parts_workloads_and_cases_can_be_chosen():
    chosen = [x.name for x in cases.select(["sweep", "wmt", "lstm-torch"])]
    assert chosen == ["wmt-torch", "wmt-jaxdec", "lstm-torch", "lenet-sweep"]
    with pytest.raises(ValueError, match=r"'nodes' is unknown; name a part \(node, simulated"):
        cases.select(["nodes"])


@pytest.mark.slow
def test_a_rehearsal_adds_its_parts_to_the_page(tmp_path, capsys):
    options = "--small", f"--out={tmp_path}", "--torch-python=false"
    with pytest.raises(SystemExit):
        run.main([f"--out={tmp_path}"])
    assert "JAX runs on 'cpu'" in capsys.readouterr().err
    assert run.main(["lenet-jaxdec", *options]) == 0
    assert run.main(["lenet-torch", *options]) == 1
    results = run.read(tmp_path)
    assert results["lenet-jaxdec"]["parameters"] == 61_706
    assert len(results["lenet-jaxdec"]["ms"]) == turns.WINDOWS
    assert "error" in results["lenet-torch"]
    assert report.tables(results)["simulated"] in (tmp_path / "README.md").read_text()
