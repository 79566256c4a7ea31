"""Compiles float16 steps for a T4. No GPU is needed."""

import re

import jax
import numpy as np
import pytest

import jaxdec
from configs import gpt2_small, imagenet_accumulated_adam, transformer_wmt14
from jaxdec.planning.audit import AHEAD_OF_TIME, audit, build_for, targets
from tests.support.cuda_steps import as_in_training  # noqa: F401

pytestmark = pytest.mark.cuda

RECIPES = {
    "gpt": (gpt2_small, {"layers": 1}, 16),
    "resnet": (imagenet_accumulated_adam, {"depth": 18}, 16),
    "transformer": (transformer_wmt14, {"layers": 1}, 512),  # Its batch is in tokens.
}


@pytest.mark.weekly("resnet", "transformer")
@pytest.mark.parametrize("name", RECIPES)
def test_all_products_take_float16(name):
    recipe, model, batch = RECIPES[name]
    config = recipe.get_config()
    config.update(nodes=2, batch_size=batch, accumulate=1, model=model | {"dtype": "float16"})
    config.topology.update(name="complete", local=None)
    run = build_for(config, targets.find("cuda:t4:1x2"))
    text = run.program.lower(0).compile(compiler_options=AHEAD_OF_TIME["cuda"]).as_text()
    dtypes = dict(re.findall(r"(%[\w.-]+) = (\w+)\[", text))
    lines = re.findall(r'.*(?: dot\(| convolution\(|_target="__cublas|_target="__cudnn).*', text)
    operands = [[dtypes[x] for x in re.findall(r"%[\w.-]+", line)[1:3]] for line in lines]
    assert len(operands) > 15
    assert {*np.ravel(operands)} == {"f16"}


def test_audits_assume_the_peak_for_float16():
    config = jaxdec.default_config()
    config.update(nodes=2, model={"name": "cnn", "dtype": "float16"})
    assert audit(config, targets.find("cuda:t4:1x2"), compares=False).target.chip.flops == 65e12

    def build(devices):
        nodes = jaxdec.Nodes(jax.sharding.Mesh(devices, "node"), jaxdec.topology.complete(2))
        w = nodes.stack(jax.ShapeDtypeStruct((8192, 8192), "float16"))
        return nodes.jit(lambda w: w @ w, params=lambda w: w), w

    (phase,) = jaxdec.audit_step(build, "cuda:t4:1x2")["phases"]
    assert phase["predicted"]["compute_s"] == pytest.approx(2 * 8192**3 / 65e12 / 0.45, rel=0.01)
