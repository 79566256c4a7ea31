"""Checkpoints are read node by node, and loading a model leaves the optimizer state on disk."""

import pickle
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdec
from jaxdec.distributed.placement import Placement
from jaxdec.errors import CheckpointError, DamagedCheckpointError
from jaxdec.workdir import checksums, stored
from jaxdec.workdir.checkpoint import Checkpoints
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored_arrays import StoredArray

pytestmark = pytest.mark.usefixtures("quick_retries")

W = np.random.default_rng(0).normal(size=(3, 300, 400)).astype("f")


def save(folder, w):
    moments = {
        "m": jnp.asarray(w[:, 0], jnp.bfloat16),
        "key": jax.random.split(jax.random.key(0), len(w)),
    }
    state = TrainState(jnp.int32(5), {"w": jnp.asarray(w)}, {}, moments)
    with Checkpoints(folder) as checkpoints:
        checkpoints.save(5, state, [{"loss": [1.0]}])
    return state


@pytest.mark.slow
@pytest.mark.parametrize("per_node", [False, True])
def test_nodes_and_their_mean_are_restored_to_any_sharding(per_node, tmp_path):
    folders = [tmp_path / str(i) for i in range(3 if per_node else 1)]
    state, *_ = map(save, folders, np.split(W, len(folders)))
    saved = stored.StoredState(tmp_path, 5, folders)
    assert (saved.nodes, saved.log()["window"]) == (3, [{"loss": [1.0]}])
    placement = Placement(2, jaxdec.nodes.make_mesh(node=2, model=4))
    like = state.replace(
        params=placement.abstract({"w": W[0]}, jax.P(None, "model")),
        opt_state=placement.abstract(jax.tree.map(lambda x: x[0], state.opt_state)),
    )
    np.testing.assert_array_equal(saved.restore(like, [2, 0]).params["w"], W[[2, 0]])
    mean = saved.restore(like, None)
    assert mean.params["w"].sharding == like.params["w"].sharding
    np.testing.assert_allclose(np.asarray(mean.params["w"])[1], W.mean(0), atol=1e-6)
    np.testing.assert_allclose(np.float32(mean.opt_state["m"])[1], W[:, 0].mean(0), atol=0.02)
    assert (mean.step, mean.opt_state["key"][1]) == (5, state.opt_state["key"][0])


def test_a_flipped_bit_in_the_parameters_is_detected(tmp_path):
    save(tmp_path, W)
    stored.latest(tmp_path).verify(models_only=True)
    path = max(tmp_path.rglob("d/*"), key=lambda path: path.stat().st_size)
    content = bytearray(path.read_bytes())
    # Timing decides whether this file holds one, two or three nodes. With two, its middle is
    # between their parameters.
    content[len(content) // 5] ^= 1
    path.write_bytes(content)
    with pytest.raises(DamagedCheckpointError, match=r"params\.w"):
        stored.latest(tmp_path).verify(models_only=True)


@pytest.mark.slow
def test_loading_reads_one_node_at_a_time_and_no_optimizer_state(tmp_path, monkeypatch):
    model, fields = {"w": W[0]}, {"nodes": 4, "steps": 2, "lift": "simulate", "workdir": tmp_path}
    trained = jaxdec.fit(model, lambda m, x: (m["w"] @ x.T).var(), train=W[1], **fields)
    reads, original = [], StoredArray._with_store

    def watched(self, *args):
        found = original(self, *args)
        reads.append((self.name, np.size(found)))
        return found

    monkeypatch.setattr(StoredArray, "_with_store", watched)
    monkeypatch.setattr(checksums, "_sum", lambda *_: pytest.fail("read a whole file"))
    loaded = pickle.loads(pickle.dumps(jaxdec.load(tmp_path, model)))
    np.testing.assert_allclose(
        jaxdec.load_arrays(tmp_path).params["w"], trained.model["w"], atol=1e-6
    )
    last = loaded.node(-1)["w"]
    assert set(reads) == {("params.w", 1), ("params.w", W[0].size)}
    with pytest.raises(IndexError, match="has 4 nodes"):
        loaded.node(4)
    shutil.rmtree(tmp_path)
    np.testing.assert_array_equal(trained.node(3)["w"], last)
    with pytest.raises(CheckpointError, match="deleted or replaced"):
        loaded.node(0)
