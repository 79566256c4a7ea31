"""Fine-tunes SmolLM2-135M with peers on emulated hosts: with LoRA, and with all parameters.

Run: sudo python -m experiments.peers.real PYTHON [lora] [all]     PYTHON has transformers

It needs what experiments/finetune does, 14 GB of memory and 25 GB in TMPDIR. Writes real.jsonl.
"""

import contextlib
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

import huggingface_hub

from experiments.finetune import pairs
from experiments.finetune.run import REVISION
from experiments.peers.trial import journal
from experiments.study import markdown, read_lines, write_lines
from tests.cluster import Process
from tests.internet import Internet

HERE = pathlib.Path(__file__).parent
MODEL_MB = 538  # In float32.
LOSSES = """
import json, sys, torch, transformers
chats = [json.loads(line)["messages"] for line in open(sys.argv[1])][:40]
for name in sys.argv[2:]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    total = count = 0
    for chat in chats:
        ids = tokenizer.apply_chat_template(chat, return_tensors="pt").input_ids[:, :-1]
        asked = len(tokenizer.apply_chat_template(chat[:-1], add_generation_prompt=True).input_ids)
        with torch.no_grad():
            logits = model(ids).logits[0, asked - 1 : -1]
        total += torch.nn.functional.cross_entropy(logits, ids[0, asked:], reduction="sum").item()
        count += len(logits)
    print(total / count)
"""


def _memory(pid: int) -> tuple[int, int]:
    """Returns the MB of a peer and its side process: without and with the files they map."""
    found = [0, 0]
    with contextlib.suppress(OSError, TypeError):  # It has ended.
        children = pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        # A child that has not yet started its program would count its parent's memory again.
        sides = (x for x in children if "sidecar" in pathlib.Path(f"/proc/{x}/cmdline").read_text())
        for each in (pid, *sides):
            status = pathlib.Path(f"/proc/{each}/status").read_text()
            for i, name in enumerate(("RssAnon", "VmRSS")):
                found[i] += int(re.search(rf"{name}:\s*(\d+)", status)[1]) * 1024 // 10**6
    return found[0], found[1]


def _watch(running: Sequence[Process], workdirs: Sequence[pathlib.Path]) -> list[dict[str, Any]]:
    """Samples memory until all have ended. The last peer is held until the first has trained."""
    peaks, is_held = [(0, 0)] * len(running), False
    while any(x.poll() is None for x in running):
        peaks = [
            tuple(map(max, x, _memory(each.pid))) for x, each in zip(peaks, running, strict=True)
        ]
        holds = len(running) > 1 and bool(journal(workdirs[-1])) and len(journal(workdirs[0])) < 5
        if holds != is_held:
            running[-1].send_signal(signal.SIGSTOP if (is_held := holds) else signal.SIGCONT)
        for process in running:
            assert not process.poll(), process.output()
        time.sleep(0.03)
    events = [[x["event"] for x in journal(each)] for each in workdirs]
    return [
        {"peak_mb": peak} | {name: x.count(name) for name in ("step", "mixed", "joined", "copied")}
        for peak, x in zip(peaks, events, strict=True)
    ]


def train(folder: pathlib.Path, count: int, mbit: int, **fields: Any) -> list[dict[str, Any]]:
    """Runs the recipe `finetune` on `count` hosts, each with a data file of its own."""
    fields |= {"nodes": count, "batch_size": count, "data.context": 128, "eval_examples": 1}
    fields |= {"data.test_files": folder / "test.jsonl", "checkpoint_every": 1000}
    lines = [x for path in sorted(folder.glob("train*")) for x in path.read_text().splitlines(True)]
    running, workdirs = [], []
    with Internet(shared=[folder]) as internet:
        run = {"JAXDEC_HUB": internet.start_hub(), "JAXDEC_MIN_PEERS": str(max(1, count - 1))}
        for index in range(count):
            home, disk = internet.home(mbit, mbit), folder / f"{count}_{index}"
            disk.mkdir()  # The host's own folders are in memory.
            (disk / "own.jsonl").write_text("".join(lines[index::count]))
            own = fields | {"data.files": disk / "own.jsonl"}
            words = ["-m", "jaxdec.cli", "train", "--config=finetune", f"--workdir={disk}/run"]
            words += [f"--config.{name}={value}" for name, value in own.items()]
            variables = run | home.variables | {"TMPDIR": str(disk)}
            running.append(home.host.start(sys.executable, *words, env=variables))
            workdirs.append(disk / "run")
        return _watch(running, workdirs)


def measure(kind: str, python: str) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as name:
        config = pairs.configured(folder := pathlib.Path(name))
        model = huggingface_hub.snapshot_download(
            config.model.pretrained, revision=REVISION, allow_patterns=["*.json", "*.safetensors"]
        )
        base = {"model.pretrained": model}
        peer = {"engine": "peers", "local_steps": 5, "outer.delay": 4}
        if kind == "all":
            base |= {"model.lora_rank": 0, "algorithm.learning_rate": 1e-4}
            (alone,) = train(folder, 1, 1000, steps=3, local_steps=None, **base)
            peers = train(folder, 2, 1000, steps=30, **base, **peer)
            return {"kind": kind, "alone": alone["peak_mb"], "peers": peers}
        peers = train(folder, 3, 50, steps=30, **base, **peer)
        export = ["export", folder / "3_2" / "run", folder / "tuned", "--format=huggingface"]
        subprocess.run([sys.executable, "-m", "jaxdec.cli", *export], check=True)
        words = [python, "-c", LOSSES, folder / "test.jsonl", model, folder / "tuned"]
        losses = subprocess.run(words, check=True, stdout=subprocess.PIPE).stdout.split()
        counts = [{name: x for name, x in peer.items() if name != "peak_mb"} for peer in peers]
        return {"kind": kind, "losses": [*map(float, losses)], "peers": counts}


def tables() -> dict[str, str]:
    lines = {x["kind"]: x for x in read_lines(HERE, "real.jsonl")}
    lora, full = lines["lora"], lines["all"]

    def memory(peaks: Sequence[int]) -> list[str]:
        pairs = zip(peaks, full["alone"], strict=True)
        return [f"{x:,} ({(x - alone) / MODEL_MB:+.1f} models)" for x, alone in pairs]

    steps, averages = (", ".join(str(x[name]) for x in lora["peers"]) for name in ("step", "mixed"))
    rows = [["one node, without local steps", "–", *(f"{x:,}" for x in full["alone"])]]
    for x in full["peers"]:
        role = "a peer that has " + ("served a joiner" if x["copied"] else "joined" * x["joined"])
        rows.append([role, str(x["mixed"]), *memory(x["peak_mb"])])
    return {
        "lora": markdown(
            ["each peer's steps", "averages", "test loss before", "after"],
            [[steps, averages, *(f"{x:.3f}" for x in lora["losses"])]],
        ),
        "memory": markdown(["process", "averages", "peak MB", "with mapped files"], rows),
    }


if __name__ == "__main__":
    for wanted in sys.argv[2:] or ("lora", "all"):
        kept = read_lines(HERE, "real.jsonl") if (HERE / "real.jsonl").exists() else []
        found = measure(wanted, sys.argv[1])
        write_lines(HERE, [*(x for x in kept if x["kind"] != wanted), found], "real.jsonl")
