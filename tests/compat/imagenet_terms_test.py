"""A hub's run on ImageNet admits new peers, although its first peer read the images as floats."""

import json
import pathlib

import pytest

import jaxdec
from jaxdec.contrib.peers.engine import compatibility
from jaxdec.identity.record import Identity
from jaxdec.run.build import build


@pytest.mark.slow
def test_a_peer_joins_and_says_that_its_code_is_not_compared():
    stored = json.loads(pathlib.Path(__file__).with_name("imagenet_terms.json").read_text())
    config = jaxdec.default_config()
    config.update(nodes=2, batch_size=4, data={"name": "imagenet2012"})
    config.model.update(name="cnn", channels=(2, 2, 2, 2, 2), dense=2)
    first, notes = Identity.from_json(stored.get("identity", {})), []
    assert not compatibility._code_changes(build(config, abstract=True), first, notes.append)
    assert "cannot compare the code" in notes[0]
