"""On a GPU, a language model stores its logits in the compute dtype, and rarely reads them."""

import dataclasses
import math
import re

import pytest

from configs import llama_20m
from jaxdec.planning.audit import AHEAD_OF_TIME, build_for, targets
from jaxdec.run.program import Program
from tests.support.cuda_steps import as_in_training  # noqa: F401

pytestmark = pytest.mark.cuda


def test_no_kernel_writes_float32_logits_or_one_hot_labels():
    config = llama_20m.get_config("1")
    config.update(batch_size=16, model={"layers": 1})
    run = build_for(config, targets.find("cuda:h200:1x1"))
    text = run.program.lower(0).compile(compiler_options=AHEAD_OF_TIME["cuda"]).as_text()
    results = " ".join(re.findall(r" = (.*) (?:fusion|custom-call)\(", text))
    arrays = [
        (dtype, [*map(int, x.split(","))]) for dtype, x in re.findall(r"(\w+)\[([\d,]+)", results)
    ]
    weights = config.data.vocabulary * config.model.width
    assert {
        dtype
        for dtype, shape in arrays
        if config.data.vocabulary in shape and math.prod(shape) > weights
    } == {"bf16"}


def test_eight_simulated_llamas_pass_over_their_logits_four_times(monkeypatch):
    of_mesh = Program.mesh_objective.fget  # Only a mesh can hold a GPU that this machine lacks.
    as_simulated = property(lambda x: dataclasses.replace(of_mesh(x), fuses_loss=True))
    monkeypatch.setattr(Program, "mesh_objective", as_simulated)
    config = llama_20m.get_config("8")
    config.model.layers = 1
    run = build_for(config, targets.find("cuda:h200:1x1"))
    text = run.program.lower(0).compile({"xla_gpu_autotune_level": 0}).as_text()
    vocabulary, weights = (
        config.data.vocabulary,
        8 * config.data.vocabulary * (config.model.width + 8),
    )

    def logits_in(types):
        arrays = re.findall(r"(\w+)\[([\d,]+)", types)
        shapes = [(dtype, [*map(int, x.split(","))]) for dtype, x in arrays]
        return [dtype for dtype, x in shapes if vocabulary in x and math.prod(x) > weights]

    # The plain form is in a branch, which runs only if the odds overflow.
    usual = "".join(x for x in text.split("\n\n") if not re.search(r"/cond/.*btd,vd->btv", x))
    instructions = re.findall(r"(%\S+) = (.*?) ([a-z-]+)\((.*?)\)(.*)", usual)
    types = {name: result for name, result, *_ in instructions}
    passes = []
    for _, result, operation, operands, rest in instructions:
        if operation not in ("fusion", "custom-call", "copy") or "/cond/" in rest:
            continue
        read = logits_in(" ".join(types[x] for x in re.findall(r"%[\w.-]+", operands)))
        # A scatter changes one entry per row in place, after a copy if it needs one.
        if not (read and re.search(r"calls=%\w*scatter", rest)):
            passes += [("read", x) for x in read] + [("write", x) for x in logits_in(result)]
    assert passes == [("write", "bf16"), *[("read", "bf16")] * 3]
