"""Trains a tiny MaxText model on real text with and without gossip, and checks its checkpoints.

Run: python -m experiments.maxtext.check FOLDER
"""

import json
import os
import pathlib
import subprocess
import sys
import sysconfig
import time

import numpy as np
import pyarrow as pa
import pyarrow.parquet

from experiments.maxtext import CONFIG, OFFLINE

PLAIN, GOSSIP = "maxtext.trainers.pre_train.train", "experiments.maxtext.train"
ROW, TEST_ROWS = 32, 512
KILLED_AFTER, LAST = 160, 300  # Steps, which MaxText counts from 0.
TIMEOUT = 900  # Seconds per run.


def write_text(folder: pathlib.Path) -> None:
    """Writes shuffled rows of bytes from Python's standard library."""
    paths = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = b" ".join(b" ".join(path.read_bytes().split()) for path in paths)
    rows = np.frombuffer(text[len(text) % ROW :], np.uint8).reshape(-1, ROW)
    rows = np.random.default_rng(0).permutation(rows)[:20_000].tolist()
    for name, part in ("eval", rows[:TEST_ROWS]), ("train", rows[TEST_ROWS:]):
        pyarrow.parquet.write_table(pa.table({"text": part}), folder / f"{name}.parquet")


def start(module: str, folder: pathlib.Path, name: str, *more: str) -> subprocess.Popen:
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
    command = [sys.executable, "-m", module, str(CONFIG), *settings, *more]
    variables = os.environ | OFFLINE | {"JAX_NUM_CPU_DEVICES": "8"}
    with (folder / f"{name}.log").open("a") as log:
        return subprocess.Popen(command, env=variables, stdout=log, stderr=log)


def loss(module: str, folder: pathlib.Path, name: str, *more: str) -> float:
    """Runs a trainer to its end, and returns its last evaluation loss."""
    process = start(module, folder, name, *more)
    try:
        if process.wait(TIMEOUT):
            sys.exit(f"error: {module} failed; see {folder / name}.log")
    finally:
        process.kill()
    lines = map(json.loads, (folder / f"{name}.jsonl").read_text().splitlines())
    last = [line["eval/avg_loss"] for line in lines if "eval/avg_loss" in line][-1]
    print(f"{name}: evaluation loss {last:.6f}", flush=True)
    return last


def kill_a_run(folder: pathlib.Path, name: str) -> None:
    checkpoints, deadline = folder / name / "checkpoints", time.monotonic() + TIMEOUT
    with start(GOSSIP, folder, name) as process:
        while process.poll() is None and time.monotonic() < deadline:
            if (checkpoints / str(KILLED_AFTER)).exists():
                break
            time.sleep(0.02)
        process.kill()
    assert not (checkpoints / str(LAST)).exists(), "the run ended before it was killed"


def main(folder: pathlib.Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    write_text(folder)
    gossip, plain = loss(GOSSIP, folder, "gossip"), loss(PLAIN, folder, "plain")
    assert gossip < 1.1 * plain

    kill_a_run(folder, "resumed")
    assert loss(GOSSIP, folder, "resumed") == gossip
    assert "resume with their own states" in (folder / "resumed.log").read_text()

    # The first step has a learning rate of 0, so these runs evaluate the loaded weights.
    for module, source, expected in (PLAIN, "gossip", gossip), (GOSSIP, "plain", plain):
        path = f"load_parameters_path={folder / source}/checkpoints/{LAST}/items"
        found = loss(module, folder, f"loaded_from_{source}", path, "steps=1")
        np.testing.assert_allclose(found, expected, rtol=1e-5)


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]).resolve())
