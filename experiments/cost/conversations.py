"""Measures how long a file of conversations takes to load, beside `apply_chat_template`.

Run: python -m experiments.cost.conversations   (about five CPU minutes; needs transformers)
"""

import itertools
import json
import pathlib
import pydoc_data.topics
import random
import resource
import tempfile
import time
from collections.abc import Callable

from experiments import study
from experiments.cost import timing
from jaxdec import data

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
COUNTS = (10_000, 30_000, 100_000)
STARTS = ("transformers", "first", "second")


def write(path: pathlib.Path, count: int) -> None:
    """Writes conversations of one to three turns, with passages of Python's manual as text."""
    words, rng = " ".join(pydoc_data.topics.topics.values()).split(), random.Random(0)

    def message(role: str, most: int) -> dict[str, str]:
        start = rng.randrange(len(words) - most)
        return {"role": role, "content": " ".join(words[start : start + rng.randint(5, most)])}

    with open(path, "w") as file:
        for _ in range(count):
            turns = [
                (message("user", 40), message("assistant", 120)) for _ in range(rng.randint(1, 3))
            ]
            print(json.dumps({"messages": [x for turn in turns for x in turn]}), file=file)


def with_transformers(path: pathlib.Path) -> Callable[[], int]:
    """Returns a function that tokenizes in batches, keeps nothing, and counts learned tokens."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.chat_template = tokenizer.chat_template.replace(
        "+ message['content'] + '<|im_end|>' + '\n'}}",
        "}}{% if message.role == 'assistant' %}{% generation %}{{ message.content + '<|im_end|>' }}"
        "{% endgeneration %}{% else %}{{ message.content + '<|im_end|>' }}{% endif %}{{ '\n' }}",
    )

    def run() -> int:
        learned = 0
        with open(path) as file:
            while batch := [json.loads(x)["messages"] for x in itertools.islice(file, 512)]:
                found = tokenizer.apply_chat_template(batch, return_assistant_tokens_mask=True)
                learned += sum(map(sum, found["assistant_masks"]))
        return learned

    return run


def with_jaxdec(path: pathlib.Path) -> Callable[[], int]:
    def run() -> int:
        found = data.load("conversations", path.parent, files=path, pretrained=MODEL)
        return sum(int((x.tree["labels"] >= 0).sum()) for x in (found.train, found.test))

    return run


def measure(start: str, path: str) -> dict[str, float]:
    run = (with_transformers if start == "transformers" else with_jaxdec)(pathlib.Path(path))
    before, peak = time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    learned = run()
    rise = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - peak
    return {"seconds": time.process_time() - before, "megabytes": rise / 1e3, "learned": learned}


def tables() -> dict[str, str]:
    rows = []
    for line in timing.read("conversations"):
        theirs, *ours = (line[start]["seconds"] for start in STARTS)
        seconds = [f"{theirs:.1f}", *(f"{x:.1f} ({x / theirs:.2f}×)" for x in ours)]
        rows.append([f"{line['count']:,}", *seconds, f"{line['first']['megabytes']:,.0f}"])
    header = ["conversations", "`apply_chat_template`", "first start", "second start", "memory, MB"]
    return {"conversations": study.markdown(header, rows)}


def main() -> None:
    lines = []
    for count in COUNTS:
        with tempfile.TemporaryDirectory() as folder:
            write(path := pathlib.Path(folder, "chats.jsonl"), count)
            found = {start: timing.measured("conversations", start, path) for start in STARTS}
        assert len({each["learned"] for each in found.values()}) == 1, found
        lines.append({"count": count} | found)
    timing.write("conversations", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    study.measure_or_run(measure, main)
