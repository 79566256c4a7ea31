"""Trains a tiny MaxText model on real text with and without jaxdec, and checks its checkpoints.

Run: python -m experiments.maxtext.check FOLDER
"""

import contextlib
import json
import os
import pathlib
import shutil
import socket
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator

import numpy as np
import pyarrow as pa
import pyarrow.parquet

from experiments.maxtext import CONFIG, OFFLINE

PLAIN, GOSSIP = "maxtext.trainers.pre_train.train", "experiments.maxtext.train"
CONNECT, RULE, DELAYED = "experiments.maxtext.process", "--scale_to_nodes", "--delayed"
ROW, TEST_ROWS = 32, 512
LAST = 300  # MaxText counts steps from 0.
TIMEOUT = 900  # Seconds per run.


def write_text(folder: pathlib.Path) -> None:
    """Writes shuffled rows of bytes from Python's standard library."""
    paths = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = b" ".join(b" ".join(path.read_bytes().split()) for path in paths)
    rows = np.frombuffer(text[len(text) % ROW :], np.uint8).reshape(-1, ROW)
    rows = np.random.default_rng(0).permutation(rows)[:20_000].tolist()
    for name, part in ("eval", rows[:TEST_ROWS]), ("train", rows[TEST_ROWS:]):
        pyarrow.parquet.write_table(pa.table({"text": part}), folder / f"{name}.parquet")


@contextlib.contextmanager
def job(module: str, folder: pathlib.Path, name: str, *more: str, size: int) -> Iterator[list]:
    """Starts a trainer on `size` processes, and kills those that still run when the block ends."""
    settings = [
        f"base_output_directory={folder}",
        f"run_name={name}",
        f"metrics_file={folder / name}.jsonl",
        "dataset_type=grain",
        "grain_file_type=parquet",
        f"grain_train_files={folder}/train.parquet",
        f"grain_eval_files={folder}/eval.parquet",
        "grain_worker_count=0",
        "grain_worker_count_eval=0",
        "tokenize_train_data=false",
        "tokenize_eval_data=false",
        f"tokenizer_path={sysconfig.get_path('purelib')}/maxtext/assets/tokenizers/tokenizer.llama2",
        "packing=false",
        f"jax_cache_dir={folder}/compiled",
    ]
    commands = [[module]]
    if size > 1:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        commands = [[CONNECT, f"{port}", f"{size}", f"{i}", module] for i in range(size)]
    variables = os.environ | OFFLINE | {"JAX_NUM_CPU_DEVICES": "8" if size == 1 else "2"}
    with (folder / f"{name}.log").open("a") as log, contextlib.ExitStack() as stack:
        processes = []
        for words in commands:
            command = [sys.executable, "-m", *words, str(CONFIG), *settings, *more]
            process = subprocess.Popen(command, env=variables, stdout=log, stderr=log)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield processes


def loss(module: str, folder: pathlib.Path, name: str, *more: str, size: int = 1) -> float:
    """Runs a trainer to its end, and returns its last evaluation loss."""
    with job(module, folder, name, *more, size=size) as processes:
        if any(process.wait(TIMEOUT) for process in processes):
            sys.exit(f"error: {module} failed; see {folder / name}.log")
    lines = map(json.loads, (folder / f"{name}.jsonl").read_text().splitlines())
    last = [line["eval/avg_loss"] for line in lines if "eval/avg_loss" in line][-1]
    print(f"{name}: evaluation loss {last:.6f}", flush=True)
    return last


def check_one_process(folder: pathlib.Path) -> None:
    """Compares the losses, and continues from the checkpoints of the other trainers."""
    plain = loss(PLAIN, folder, "plain")
    gossip, scaled = loss(GOSSIP, folder, "gossip"), loss(GOSSIP, folder, "scaled", RULE)
    assert scaled < gossip < 1.1 * plain
    assert loss(GOSSIP, folder, "delayed", DELAYED) < 1.03 * plain

    # After the schedule's end the learning rate is 0, so these runs evaluate the loaded weights.
    # An optimizer whose state was not loaded would start the schedule again, and change them.
    more = f"steps={LAST + 3}", "eval_interval=1", "async_checkpointing=false"
    for name, module, source, expected, *switch in (
        ("plain_from_scaled", PLAIN, "scaled", scaled),
        ("scaled_from_plain", GOSSIP, "plain", plain, RULE),
        ("delayed_from_plain", GOSSIP, "plain", plain, DELAYED),
    ):
        path = f"load_full_state_path={folder / source}/checkpoints/{LAST}/items"
        np.testing.assert_allclose(loss(module, folder, name, path, *switch, *more), expected, 1e-5)

    with job(GOSSIP, folder, "scaled", *more, size=1) as [process]:
        assert process.wait(TIMEOUT)
    assert "was saved with scale_to_nodes=True" in (folder / "scaled.log").read_text()


def check_two_processes(folder: pathlib.Path) -> None:
    """Kills a job that asks for the compilation cache, and resumes it to the bit."""
    more = RULE, "steps=61", "eval_interval=60", "checkpoint_period=20", "per_device_batch_size=8"
    expected = loss(GOSSIP, folder, "two_processes", *more, size=2)
    checkpoints, deadline = folder / "resumed" / "checkpoints", time.monotonic() + TIMEOUT
    with job(GOSSIP, folder, "resumed", *more, size=2) as processes:
        while processes[0].poll() is None and time.monotonic() < deadline:
            if (checkpoints / "20").exists():
                break
            time.sleep(0.02)
    assert not (checkpoints / "60").exists(), "the run ended before it was killed"
    assert loss(GOSSIP, folder, "resumed", *more, size=2) == expected
    log = (folder / "resumed.log").read_text()
    assert "resume with their own states" in log
    assert log.count("warning: the compilation cache") == 2  # Once in each job.
    assert "was saved with" not in log


def check_delayed_resume(folder: pathlib.Path) -> None:
    """Repeats the last steps of a job of two processes, which need the unsent gradients."""
    more = DELAYED, "steps=11", "eval_interval=10", "checkpoint_period=5", "per_device_batch_size=8"
    expected = loss(GOSSIP, folder, "delayed_resumed", *more, size=2)
    shutil.rmtree(folder / "delayed_resumed" / "checkpoints" / "10")
    (folder / "delayed_resumed.jsonl").unlink()
    assert loss(GOSSIP, folder, "delayed_resumed", *more, size=2) == expected
    log = (folder / "delayed_resumed.log").read_text()
    assert "resume with their own states" in log
    assert "differs between nodes" not in log


def main(folder: pathlib.Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    write_text(folder)
    subprocess.run([sys.executable, "-m", "experiments.maxtext.pace"], check=True)
    check_two_processes(folder)
    check_delayed_resume(folder)
    check_one_process(folder)


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]).resolve())
