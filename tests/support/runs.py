"""Helpers that run commands in-process and compare the outputs of runs."""

import contextlib
import importlib
import io
import json
import math
import os
import pathlib
import sys
from typing import Any, NamedTuple
from unittest import mock

import grain  # noqa: F401 (`flagsaver` would delete its flags if a command imported it first)
import jax
from absl.testing import flagsaver
from flax import nnx

from jaxdec import cli
from tests import ROOT

# The timeout for subprocesses, in seconds. It is long because the machine may be busy.
HANGS = 600

SAMPLE_MODEL = ROOT / "tests" / "workdirs" / "finetune_0_3" / "model"
TIMES = ("steps_per_second", "examples_per_second", "tokens_per_second", "mfu", "data_wait")


class Done(NamedTuple):
    """A command's exit code and output, with the field names of `subprocess`."""

    returncode: int
    stdout: str
    stderr: str


def call(*words: str) -> Done:
    """Runs the `jaxdec` command in this process, which is faster than starting one."""
    importlib.import_module(cli.COMMANDS[words[0]].module)  # flags defined below would be lost
    importlib.import_module("jaxdec.tools.command")  # launch and sweep import it late
    out, err = io.StringIO(), io.StringIO()
    with (
        flagsaver.flagsaver(),
        mock.patch.object(sys, "argv", ["jaxdec", *map(str, words)]),
        mock.patch.object(sys, "path", [*sys.path]),
        mock.patch("jaxdec.config.own_imports.is_command"),
        mock.patch.object(sys, "meta_path", [*sys.meta_path]),
        mock.patch.multiple("jaxdec.copied_code", sources={}, paths={}),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
    ):
        try:
            code = cli.main()
        except SystemExit as ended:
            code = ended.code
    return Done(code or 0, out.getvalue(), err.getvalue())


def point_at_pretrained(workdir, folder=None):
    """Completes a sample's pretrained.json, which has FOLDER in place of an absolute path."""
    if (path := workdir / "pretrained.json").exists():
        path.write_text(path.read_text().replace("FOLDER", str(folder or SAMPLE_MODEL.parent)))


def drawing():
    """Returns a context in which runs save their plots, also in the programs that it starts."""
    return mock.patch.dict(os.environ, TEST_DRAWS_PLOTS="1")


def untimed(record: dict[str, Any]) -> dict[str, Any]:
    """A record or summary without its timings."""
    return {name: value for name, value in record.items() if name not in TIMES}


def records(folder: pathlib.Path) -> list[dict[str, Any]]:
    """The records of a run's metrics.jsonl, without their timings."""
    lines = (folder / "metrics.jsonl").read_text().splitlines()
    return [untimed(json.loads(line)) for line in lines]


def summary(folder: pathlib.Path) -> dict[str, Any]:
    """A run's summary.json, without its timings."""
    return untimed(json.loads((folder / "summary.json").read_text()))


class SmallNorm(nnx.Module):
    """A dense model with batch statistics: convolutions take long to compile."""

    def __init__(self, input_shape: tuple[int, ...], classes: int, *, rngs: nnx.Rngs):
        self.first = nnx.Linear(math.prod(input_shape), 16, rngs=rngs)
        self.norm = nnx.BatchNorm(16, momentum=0.9, rngs=rngs)
        self.last = nnx.Linear(16, classes, rngs=rngs)

    def __call__(self, batch: jax.Array) -> jax.Array:
        x = self.first(batch.reshape(len(batch), -1))
        return self.last(nnx.relu(self.norm(x)))


def damage(checkpoint):
    """Flips a bit in each of a checkpoint's data files."""
    for path in checkpoint.rglob("d/*"):
        content = path.read_bytes()
        path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


def contents(folder):
    """Returns the bytes of each file below a folder, by its path."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
