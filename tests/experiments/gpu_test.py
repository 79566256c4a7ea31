"""The GPU benchmark: its scheduler, its tables, and a rehearsal on the CPU."""

import sys
import textwrap

import pytest

from experiments.gpu import cases, corpus, report, run, time_recipe, turns
from jaxdec.data.text import token_writer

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
    assert chosen == ["wmt-torch", "wmt-jaxdec", "lstm-torch", "lenet-sweep", "lenet-torch_sweep"]
    with pytest.raises(ValueError, match=r"'nodes' is unknown; name a part \(node, simulated"):
        cases.select(["nodes"])


def test_the_tables_show_both_sweeps_and_the_losses_around_the_interruption():
    times = {"whole": 50, "first_log": 30, "stop": 2}
    losses = [[10, 9], [20, 6], [30, 5], [40, 4.5], [50, 4.2], [60, 4]]
    figures = {
        "lenet-torch_sweep": {"runs": 8, "steps": 500, "seconds": 12, "processes": 4},
        "llama20m-recipe": {"saved": 31, "interrupted_s": times, "losses": losses, "error": "x"},
    }
    setting = {"machine": {"device": "card"}, "small": False}
    tables = report.tables({name: setting | x for name, x in figures.items()})
    assert "| jaxdec | – | – | – | – | – |" in tables["sweep"]
    assert "| PyTorch's CUDA graph | 4 | 8 | 500 | 12 | 2,400 |" in tables["sweep"]
    assert "| 9.00 (10), 5.00 (30), 4.50 (40), 4.00 (60) |" in tables["recipes"]
    assert "| `jaxdec export`, s | – |" in tables["recipes"]
    assert "| checks | failed |" in tables["recipes"]


def test_little_text_still_gets_the_whole_vocabulary(tmp_path):
    texts = [f"x = {i}\n" for i in range(200)]
    source, tokenizer = (x.partition("=")[2] for x in corpus.write(texts, 1000, tmp_path))
    assert token_writer.prepare(source, tokenizer, tmp_path / "tokens", "text").vocabulary == 1000


def trainer(workdir, handler, then="time.sleep(0.01)"):
    """Returns a command that logs step 20, and has begun to write the next line."""
    line = '{"step": 20, "train/loss": 1}\n{"step'
    program = f"""
        import os, pathlib, signal, time
        signal.signal(signal.SIGTERM, {handler})
        pathlib.Path({str(workdir)!r}, "metrics.jsonl").write_text({line!r})
        while True: {then}
    """
    return [sys.executable, "-c", textwrap.dedent(program)]


def test_a_run_is_interrupted_once_it_has_logged_the_step(tmp_path):
    times = time_recipe.timed(trainer(tmp_path, "lambda *_: os._exit(75)"), tmp_path, interrupt=20)
    assert times.first_log + times.stop == pytest.approx(times.whole)


@pytest.mark.parametrize(
    ("handler", "then", "interrupt", "message"),
    [
        ("signal.SIG_DFL", "time.sleep(0.01)", 20, "exited with -15 instead of 75"),
        ("lambda *_: os._exit(0)", "time.sleep(0.01)", 20, "exited with 0 instead of 75"),
        ("signal.SIG_DFL", "os._exit(0)", 30, "ended before it could be interrupted"),
        ("signal.SIG_DFL", "os._exit(1)", None, "exited with 1 instead of 0"),
    ],
)
def test_any_other_ending_fails_the_recipe(tmp_path, handler, then, interrupt, message):
    with pytest.raises(SystemExit, match=message):
        time_recipe.timed(trainer(tmp_path, handler, then), tmp_path, interrupt)


def log(*losses, speed=1):
    return [{"step": 10 * i, "train/loss": x, "speed": speed} for i, x in enumerate(losses, 1)]


@pytest.mark.parametrize(
    ("after", "saved", "message"),
    [
        (log(9, 6, 5, 4), 0, "saved step 0 of 40"),
        (log(9, 6, 5, 4), 40, "saved step 40 of 40"),
        (log(9, 6, 5, 4, speed=2), 21, "began anew"),
        (log(9, 6, 5), 21, "did not log each multiple of 10"),
        (log(9, 6, 9, 4), 21, "is 9.000 at step 30"),
        (log(9, 6, 5, float("nan")), 21, "is nan at step 40"),
    ],
)
def test_the_recipe_must_resume_and_lower_its_loss(after, saved, message):
    time_recipe.check(log(9, 6), log(9, 6, 5, 4), saved=21, steps=40)
    with pytest.raises(SystemExit, match=message):
        time_recipe.check(log(9, 6), after, saved, steps=40)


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
