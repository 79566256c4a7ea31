"""A hub's run on ImageNet admits new peers, although its first peer read the images as floats."""

import json
import pathlib

import pytest

import jaxdec
from jaxdec.engines.peers import terms
from jaxdec.loop.identity import probes
from jaxdec.run.build import build


@pytest.mark.slow
def test_the_loss_matches_a_probe_with_float_images():
    stored = json.loads(pathlib.Path(__file__).with_name("imagenet_terms.json").read_text())
    config = jaxdec.default_config()
    config.update(nodes=2, batch_size=4, data={"name": "imagenet2012"})
    config.model.update(name="cnn", channels=(2, 2, 2, 2, 2), dense=2)
    found = terms._probe(build(config, abstract=True).program, stored["batch"])[probes.LOSS]
    assert found["finite"]
    assert not probes.differing(stored["probes"][probes.LOSS], found, moved=True)
