"""Takes `pretrain:124m` from text to transformers, with two real peers and a third that joins.

Run: python -m experiments.pretrain.run   (needs nats-server, torch and transformers)

Further arguments go to `jaxdec train`, for example to shrink the model. They are recorded too.
"""

import contextlib
import json
import os
import pathlib
import pydoc_data.topics
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

import jaxdec
from experiments import study
from jaxdec.contrib.peers.protocol.hub import Addresses, Hub
from jaxdec.loop.reporting.metrics import history_of, read_records

FOLDER = pathlib.Path(__file__).parent
TOKENIZER = "openai-community/gpt2"
CONTEXT = 32
FIELDS = {
    "engine": "peers",
    "nodes": 2,
    "steps": 10,
    "local_steps": 2,
    "batch_size": 8,
    "data.context": CONTEXT,
    "model.dtype": "float32",
    "log_every": 1,
    "eval_examples": 16,
}
LIMIT_SECONDS = 3600
COMMAND = sys.executable, "-m", "jaxdec"


def tokenize(folder: pathlib.Path) -> None:
    """Writes the tokens of Python's manual to `folder`/corpus."""
    texts = pydoc_data.topics.topics.values()
    source = folder / "manual.jsonl"
    source.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    options = f"--source={source}", f"--tokenizer={TOKENIZER}", f"--folder={folder}/corpus"
    subprocess.run([*COMMAND, "data", "prepare", "tokens", *options], check=True)


@contextlib.contextmanager
def peer(
    folder: pathlib.Path, name: str, hub: Hub, flags: Sequence[str]
) -> Iterator[subprocess.Popen]:
    """Runs a peer with the workdir `folder`/`name`, at most until the block ends."""
    fields = FIELDS | {"data.folder": folder / "corpus"}
    words = ["--config=pretrain:124m", f"--workdir={folder / name}"]
    words += [f"--config.{field}={value}" for field, value in fields.items()]
    variables = {"JAXDEC_HUB": str(hub.invitation_file()), "JAXDEC_NAME": name}
    environment = os.environ | variables | {"JAXDEC_MIN_PEERS": "2"}
    with subprocess.Popen([*COMMAND, "train", *words, *flags], env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


def train(folder: pathlib.Path, flags: Sequence[str]) -> None:
    """Starts two peers, and a third after their first exchange."""
    hub = Hub(folder / "hub")
    deadline = time.monotonic() + LIMIT_SECONDS
    with hub.running(Addresses("127.0.0.1:0")), contextlib.ExitStack() as stack:
        peers = [stack.enter_context(peer(folder, x, hub, flags)) for x in ("first", "second")]
        journal = folder / "first/rounds.jsonl"
        while not (journal.exists() and '"applied"' in journal.read_text()):
            if time.monotonic() > deadline or any(x.poll() is not None for x in peers):
                raise RuntimeError("the first two peers did not finish a round")
            time.sleep(1)
        peers.append(stack.enter_context(peer(folder, "third", hub, flags)))
        for each in peers:
            if each.wait(deadline - time.monotonic()):
                raise RuntimeError(f"a peer has ended with the code {each.returncode}")


def compare_export(folder: pathlib.Path) -> dict[str, Any]:
    """Exports the joiner's model, and compares it in transformers with the first peer's."""
    import torch
    import transformers

    out = folder / "model"
    subprocess.run([*COMMAND, "export", folder / "third", out, "--format=huggingface"], check=True)
    text = pydoc_data.topics.topics["assert"]
    ids = transformers.AutoTokenizer.from_pretrained(out)(text, truncation=True).input_ids
    model = transformers.AutoModelForCausalLM.from_pretrained(out)
    with torch.no_grad():
        theirs = model(torch.tensor([ids])).logits.numpy()
    ours = jax.jit(lambda model: model(np.array([ids])))(jaxdec.load(folder / "first").model)
    return {
        "parameters": model.num_parameters(),
        "largest_logit": float(np.abs(theirs).max()),
        "largest_difference": float(np.abs(ours - theirs).max()),
    }


def measure(flags: Sequence[str]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        tokenize(folder)
        train(folder, flags)
        losses = list(history_of(read_records(folder / "first"))["train/loss"].values())
        summary = json.loads((folder / "first/summary.json").read_text())
        return compare_export(folder) | {
            "losses": losses,
            "test_loss": summary["eval/loss"],
            "work_shares": summary["work_shares"],
        }


def tables() -> dict[str, str]:
    (line,) = study.read_lines(FOLDER)
    first, *_, last = line["losses"]
    share = sum(x for name, x in line["work_shares"].items() if name.startswith("third"))
    rows = [
        ["parameters", f"{line['parameters']:,}"],
        ["training loss, first and last record", f"{first:.2f}, {last:.2f}"],
        ["test loss", f"{line['test_loss']:.2f}"],
        ["the third peer's share of the work", f"{100 * share:.0f} %"],
        ["largest logit", f"{line['largest_logit']:.1f}"],
        ["largest difference from transformers", f"{line['largest_difference']:.0e}"],
    ]
    command = shlex.join(["python", "-m", "experiments.pretrain.run", *line["flags"]])
    return {"end to end": f"```bash\n{command}\n```\n\n{study.markdown(['', 'result'], rows)}"}


def main(flags: Sequence[str]) -> None:
    study.write_lines(FOLDER, [measure(flags) | {"flags": flags}])
    study.report(FOLDER, tables())


if __name__ == "__main__":
    main(sys.argv[1:])
