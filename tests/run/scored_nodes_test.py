"""Only `scored_nodes` count in a run's scores, while the others train, send and may overflow."""

import signal

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError, TrainingDivergedError, TrainingInterruptedError
from jaxdec.studies import training_loss
from jaxdec.trainer import arguments

TARGETS, HONEST, RATE, STEPS = np.float32([3e38, 1, 2, 6]), [1, 2, 3], 0.25, 4
MODEL = jaxdec.Stateful(np.zeros((), "f"), np.zeros((), "f"))


def loss(pair, x):
    return ((pair[0] - x) ** 2).mean(), {"last": pair[1]}, 2 * x.mean()


def options(targets=TARGETS, **fields):
    train = jaxdec.each_node(lambda node: np.full(2 + 2 * node, targets[node]))
    usual = dict(train=train, test=np.zeros(2, "f"), optimizer=optax.sgd(RATE), nodes=4)
    usual |= dict(topology="isolated", scored_nodes=range(1, 4), batch_size=8, steps=STEPS)
    return usual | fields


def fit(**fields):
    return jaxdec.fit(MODEL, loss, verbose=False, **options(**fields))


@pytest.mark.slow
@pytest.mark.parametrize(("lift", "weight_nodes"), [("simulate", "examples"), ("mesh", "equal")])
def test_a_node_that_overflows_enters_no_score(lift, weight_nodes, tmp_path):
    def preempt(progress):
        signal.raise_signal(signal.SIGTERM)

    fields = dict(lift=lift, weight_nodes=weight_nodes, log_every=1, eval_every=2, workdir=tmp_path)
    with pytest.raises(TrainingInterruptedError):
        fit(callbacks=preempt, **fields)
    result, targets = fit(**fields), TARGETS[HONEST]
    own = targets * (1 - (1 - 2 * RATE) ** STEPS)
    weights = [4, 6, 8] if weight_nodes == "examples" else None
    mean = np.average([own, 2 * targets], axis=1, weights=weights)
    for each in (result, jaxdec.load(tmp_path, MODEL)):
        np.testing.assert_allclose(each.model, mean, rtol=1e-6)
    expected = {"eval/loss": mean[0] ** 2, "eval/last": mean[1], "consensus_distance": own.std()}
    expected["eval/loss_node_mean"] = np.mean(own**2)
    assert {name: result.summary[name] for name in expected} == pytest.approx(expected, rel=1e-5)
    assert result.history["train/loss"][1] == pytest.approx(np.average(targets**2, weights=weights))
    assert not np.isfinite(result.node(0)[0])


@pytest.mark.slow
def test_the_others_still_send_and_can_ruin_a_scored_node():
    targets, fields = np.float32([9, 1, 2, 6]), dict(topology="ring", lift="simulate")
    W, x = sum(np.roll(np.eye(4), shift, 0) for shift in (-1, 0, 1)) / 3, np.zeros(4)
    for _ in range(STEPS):
        x = W @ x - 2 * RATE * (x - targets)
    assert fit(targets=targets, **fields).model[0] == pytest.approx(x[HONEST].mean())
    with pytest.raises(TrainingDivergedError, match="node 1"):
        fit(**fields)


@pytest.mark.slow
@pytest.mark.weekly("mesh")
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_robust_rule_survives_a_neighbour_that_overflows(lift):
    def median(gossip):
        def update(grad, state, x, *, phase, key, **extra):
            own = x - RATE * grad
            theirs, _ = gossip.neighbours(own, phase, key)
            return jnp.sort(jnp.append(theirs, own))[1] - x, state

        return optax.GradientTransformationExtraArgs(optax.identity().init, update)

    x = np.zeros(4)
    for _ in range(STEPS):
        x = x - 2 * RATE * (x - TARGETS)
        x[0] = np.inf
        x = np.sort([np.roll(x, shift) for shift in (-1, 0, 1)], axis=0)[1]
    result = fit(optimizer=median, topology="ring", lift=lift)
    assert result.model[0] == pytest.approx(x[HONEST].mean())


@pytest.mark.slow
def test_push_sum_weights_the_scored_nodes(tmp_path):
    links = np.eye(4) + np.roll(np.eye(4), 1, 0)
    links[2, 0] = 1
    W = links / links.sum(0)
    graph = jaxdec.topology.column_stochastic(W)
    result = fit(targets=np.float32([9, 1, 2, 6]), topology=graph, workdir=tmp_path)
    weights = np.linalg.matrix_power(W, STEPS).sum(1)[HONEST]
    mean = np.average([result.node(i)[0] for i in HONEST], weights=weights), 6
    for each in (result, jaxdec.load(tmp_path, MODEL)):
        np.testing.assert_allclose(each.model, mean, rtol=1e-5)


def test_own_test_sets_and_the_loss_that_tunes_leave_the_others_out():
    fields = options(np.float32([9, 1, 2, 6]), lift="simulate")
    run = arguments.parse(MODEL, loss, **fields | {"test": fields["train"]}).build()
    scores, losses = run.evaluator.create()(*run.program.initial_model()), np.array([1, 4, 36])
    found = [scores[f"eval/loss{x}"] for x in ("", "_node_mean", "_worst_tenth")]
    assert found == pytest.approx([np.average(losses, weights=[4, 6, 8]), losses.mean(), 36])
    model = jax.tree.map(jnp.asarray, (run.program.model.params, run.program.model.statistics))
    assert list(training_loss.compute(run, model, None).values()) == pytest.approx([losses.mean()])


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"scored_nodes": (4,)}, "from 0 to 3"),
        ({"scored_nodes": ()}, "must be a tuple"),
        ({"scored_nodes": 3}, "must be a tuple"),
        ({"scored_nodes": (True, False)}, "must be a tuple"),
        ({"engine": "async"}, "scored_nodes=.*engine"),
        ({"elastic": True}, "fixed set of nodes"),
        ({"clock": {"method": "dpsgd"}}, "scored_nodes=.*virtual clock"),
    ],
)
def test_what_cannot_work_is_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        arguments.parse(MODEL, loss, **options(topology="ring", **fields)).build()
