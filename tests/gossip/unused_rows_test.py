"""int2 has no code for zero, but must leave the embeddings of unused tokens alone."""

import jax
import numpy as np
import pytest

import jaxdec
from configs import pretrain
from tests.contrib.peers.conftest import hub  # noqa: F401

pytestmark = pytest.mark.slow

ROWS = 16
USED = np.array([1, 2, 7, 12])


def changes(width, steps=8, **options):
    """Returns the largest change of the used and of the unused rows, with the recipe's rules."""
    table = np.random.default_rng(0).standard_normal((ROWS, width), np.float32)
    recipe = pretrain.get_config("124m")
    result = jaxdec.fit(
        {"embedding": table},
        lambda model, tokens: jax.numpy.mean(model["embedding"][tokens] ** 2),
        train=np.tile(USED, 8),
        optimizer=recipe.algorithm.name,
        algorithm={"weight_decay": recipe.algorithm.weight_decay, "learning_rate": 1e-3},
        outer=recipe.outer.name,
        topology=recipe.topology.name,
        wire_dtype=recipe.wire_dtype,
        **dict(local_steps=2, batch_size=4, steps=steps, verbose=False) | options,
    )
    change = np.abs(result.model["embedding"] - table).max(1)
    return change[USED].max(), np.delete(change, USED).max()


def test_the_recipes_rows_consist_of_whole_blocks():
    assert all(x["width"] % jaxdec.gossip.wire.BLOCK == 0 for x in pretrain.MODELS.values())


def test_simulated_nodes_keep_unused_rows_to_the_bit():
    used, unused = changes(256, nodes=4, lift="simulate")
    assert used > 1e-3
    assert unused == 0


def test_a_peer_keeps_unused_rows_to_the_bit(hub, monkeypatch):  # noqa: F811
    monkeypatch.setenv("JAXDEC_HUB", str(hub.invitation_file()))
    used, unused = changes(256, nodes=1, engine="peers")
    assert used > 1e-3
    assert unused == 0


def test_rows_that_share_a_block_with_used_ones_do_not_drift():
    used, unused = changes(96, steps=400, nodes=4, lift="simulate")
    assert 0 < unused < used / 100
