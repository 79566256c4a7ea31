"""The models and data that the study trains, as configs of one node without communication."""

import functools
import pathlib
import random
from typing import Any

import numpy as np
from ml_collections import ConfigDict

import jaxdec
from configs import slow_links
from experiments.finetune import pairs
from jaxdec.data import trans_de_en

FOLDER = pathlib.Path("runs/worth").absolute()  # For the files that are made from the texts.
PERL = pathlib.Path("/usr/share/perl/5.36")


def _stdlib() -> ConfigDict:
    return slow_links.get_config("gossip")


def _dictionary() -> ConfigDict:
    """A smaller GPT in the style of GPT-2, on the bytes of a German-English dictionary."""
    config = slow_links.get_config()
    config.model.update(layers=3, width=48)
    config.data.update(name="tokens", folder=_dictionary_files(), vocabulary=256, context=48)
    config.steps, config.eval_examples = 600, 1024
    return config


@functools.cache
def _dictionary_files() -> str:
    lines = [x for x in trans_de_en.FILE.read_bytes().splitlines(True) if not x.startswith(b"#")]
    random.Random(0).shuffle(lines)
    return _token_files("dictionary", test=lines[:5000], train=lines[5000:])


@functools.cache
def _perl() -> ConfigDict:
    """A deeper and narrower GPT in the style of Llama, on the bytes of Perl's standard library."""
    files = [x.read_bytes() for x in sorted(PERL.rglob("*.pm"))]
    random.Random(0).shuffle(files)
    folder = _token_files("perl", test=files[:50], train=files[50:])
    config = _stdlib()
    config.model.update(layers=3, width=56)
    config.data.update(name="tokens", folder=folder, vocabulary=256, context=40)
    config.steps = 800
    return config


def _token_files(name: str, **splits: list[bytes]) -> str:
    (folder := FOLDER / name).mkdir(parents=True, exist_ok=True)
    for split, part in splits.items():
        np.save(folder / f"{split}.npy", np.frombuffer(b"".join(part), np.uint8).astype(np.uint16))
    return str(folder)


@functools.cache
def _lora() -> ConfigDict:
    """SmolLM2-135M with LoRA, on sentences to translate between German and English."""
    config = pairs.configured(FOLDER / "pairs")
    config.model.dtype = "bfloat16"
    config.steps, config.batch_size, config.data.context = 40, config.nodes, 64
    return config


def _digits(partition: str) -> ConfigDict:
    """An MLP on images of digits."""
    config = jaxdec.default_config()
    config.steps, config.model.hidden, config.data.partition = 9600, (32, 32), partition
    return config


TASKS = {
    "stdlib": _stdlib,
    "dictionary": _dictionary,
    "perl": _perl,
    "lora": _lora,
    "digits": lambda: _digits("by_class"),
    "mirrored": lambda: _digits("iid"),
}


def as_last_node_has_it(task: str, batch: dict[str, Any]) -> dict[str, Any]:
    """Returns the batch, whose images are upside down in the task "mirrored"."""
    return batch | {"inputs": batch["inputs"][:, ::-1]} if task == "mirrored" else batch


def config_of(task: str) -> ConfigDict:
    """Returns a task's config for one node, with the steps and the batch of a group's node."""
    given = TASKS[task]()
    config = jaxdec.default_config()
    config.model.update(given.model.to_dict())
    config.data.update(given.data.to_dict())
    config.nodes, config.batch_size = 1, given.batch_size // given.nodes
    config.steps, config.eval_examples = given.steps, given.eval_examples
    config.schedule.name, config.algorithm.name = "cosine", "decentralized_adamw"
    config.topology.name, config.allow_unstable, config.lift = "isolated", True, "simulate"
    return config
