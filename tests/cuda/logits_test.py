"""On a GPU, a language model's loss stores its logits only in the compute dtype."""

import math
import re

import pytest

from configs import llama_20m
from jaxdec.planning.audit import AHEAD_OF_TIME, build_for, targets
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
