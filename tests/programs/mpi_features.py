"""Trains the cases of mpi_features_test.py under mpirun: mpi_features.py FOLDER NAME..."""

import os
import pathlib
import pickle
import signal
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdec
from jaxdec.errors import TrainingDivergedError, TrainingInterruptedError
from jaxdec.workdir import stored
from tests.programs import host_methods, host_weights

_RNG = np.random.default_rng(0)
MODEL = {name: _RNG.normal(size=(8, 8)).astype(np.float32) / 3 for name in "ab"}
X = _RNG.normal(size=(96, 8)).astype(np.float32)


def loss(model, x, step):
    error = (jnp.tanh(x @ model["a"]) @ model["b"] - x) ** 2
    return error.mean(), {"at": step.astype(jnp.float32)}


def _adam():
    return optax.chain(optax.clip_by_global_norm(0.5), optax.adam(0.03))


def _stop_at_8(progress):
    return progress.step >= 8 and bool(jnp.isfinite(progress.model["a"]).all())


LOCAL = dict(local_steps=4, delay=3, fragments=2)
SCALED = dict(optimizer="decentralized_adamw")
SCALED["algorithm"] = dict(learning_rate=0.03, eps=0.01, clip_norm=0.1, scale_to_nodes=True)
CASES = {
    "scaled": SCALED,
    "gossip momentum": SCALED | dict(gossip_momentum=0.95),
    "own test sets": dict(
        optimizer=optax.sgd(0.1),
        topology=lambda step: np.array([[3, 1], [1, 3]]) / 4 if step % 2 else np.full((2, 2), 0.5),
        test=jaxdec.each_node(lambda node: X[: 4 + 4 * node]),
    ),
    "FSDP": dict(optimizer=_adam(), mesh={"model": 2}),
    "data parallel": dict(mesh={"data": 2}),
    "FSDP with local steps": dict(optimizer=_adam(), mesh={"model": 2}, local_steps=3, delay=3),
    "all-reduce": dict(optimizer=_adam(), algorithm="allreduce", workdir=None),
    "callbacks": dict(callbacks=[jaxdec.KeepBest(), _stop_at_8]),
    "local steps": dict(
        optimizer=_adam(), **LOCAL, wire_dtype="bfloat16", steps=400, eval_every=10
    ),
    "DiLoCo in int4": dict(
        optimizer=optax.sgd(0.1), **LOCAL, outer="diloco", topology="complete", wire_dtype="int4"
    ),
    "DiLoCo in int2": dict(
        optimizer=optax.sgd(0.1), **LOCAL, outer="diloco", topology="complete", wire_dtype="int2"
    ),
    "local steps with callbacks": dict(optimizer=_adam(), local_steps=3, callbacks=[_stop_at_8]),
}


def sgd_with_local_steps(**fields):
    """Trains with full-batch gradients, so that NumPy can repeat the run."""
    result = fit(
        lambda model, x: ((x @ (model["a"] + 2 * model["b"]) - x) ** 2).sum() / 2,
        train=jaxdec.each_node(lambda node: X[6 * node : 6 * node + 6]),
        optimizer=optax.sgd(0.004),
        steps=21,
        **fields,
    )
    return [np.ravel(list(result.node(i).values())) for i in range(4)]


def in_few_bits(**fields):
    """Trains on ½‖a − target‖², and returns each node's a."""
    result = fit(
        lambda model, x: ((model["a"] - x.mean(0)) ** 2).sum() / 2,
        train=jaxdec.each_node(lambda node: TARGETS[[node] * 2]),
        **dict(optimizer=optax.sgd(0.25), steps=4, batch_size=8, test=None, mesh={"model": 2}),
        **fields,
    )
    return [np.asarray(result.node(i)["a"]) for i in range(4)]


TARGETS = X[:32].reshape(4, 8, 8)
FEW_BITS = {"int2": {}, "int4": {"algorithm": "allreduce"}}
REFERENCED = {"nesterov": LOCAL, "noloco": dict(local_steps=4), "gasloc": LOCAL | {"delay": 4}}
REFERENCED["sparseloco"] = LOCAL | {"topology": "complete", "mesh": {"model": 2}}

SAVED = {"periodic methods": host_methods.train, "weights": host_weights.train}  # To workdirs.


def fit(loss=loss, **fields):
    defaults = dict(train=X, test={"": X[:40], "other": X[40:]}, eval_batch=8, verbose=False)
    defaults |= dict(steps=12, batch_size=24, log_every=3, eval_every=4, checkpoint_every=5)
    return jaxdec.fit(MODEL, loss, **defaults | fields)


def outcome(result):
    history = {
        name: {step: x for step, x in values.items() if step <= 20}
        for name, values in result.history.items()
        if "per_second" not in name and name != "data_wait"
    }
    best = result.best and result.best.model
    return jax.device_get([history, result.summary["steps"], result.model, result.node(1), best])


def _interrupted(**fields):
    """Sends SIGTERM to rank 1 at the first evaluation, and then resumes the run."""

    def terminate(progress):
        if progress.step == fields["eval_every"] and os.environ["OMPI_COMM_WORLD_RANK"] == "1":
            os.kill(os.getpid(), signal.SIGTERM)

    try:
        fit(**fields, callbacks=[terminate])
    except TrainingInterruptedError:
        return fit(**fields)
    raise AssertionError("the run ignored SIGTERM")


def _until_timer_saves(workdir, **fields):
    """Returns the step at which a callback has seen a checkpoint that no step was due for."""
    timed = dict(steps=10**4, checkpoint_every=10**4, checkpoint_minutes=1e-9, workdir=workdir)
    return fit(**fields, **timed, callbacks=[lambda _: bool(stored.steps(workdir))]).summary[
        "steps"
    ]


TIMED = {"timed": {}, "timed local steps": LOCAL, "timed async": {"engine": "async"}}


def _train(name, **fields):
    if name in SAVED:
        return SAVED[name](fields["workdir"])
    if name in REFERENCED:
        return sgd_with_local_steps(**fields, **REFERENCED[name], outer=name)
    if name in FEW_BITS:
        return in_few_bits(**fields, **FEW_BITS[name], wire_dtype=name)
    if name in TIMED:
        return _until_timer_saves(**fields, **TIMED[name])
    if name == "resumed":
        return outcome(_interrupted(**fields | CASES["local steps"]))
    if name.endswith(("diverges", "freezes")):
        # Adam's second moment overflows, while the loss and the parameters stay finite.
        frozen = optax.chain(optax.scale(1e25), optax.adam(0.1))
        optimizer = frozen if name.endswith("freezes") else optax.sgd(1e30)
        try:
            fit(**fields, engine=name.split()[0], optimizer=optimizer)
        except TrainingDivergedError as error:
            return str(error)
    if name == "async":
        return outcome(fit(**fields | CASES["callbacks"], engine="async", steps=10**6))
    return outcome(fit(**fields | CASES[name]))


if __name__ == "__main__":
    jaxdec.initialize(engine="host")
    folder, nodes = pathlib.Path(sys.argv[1]), int(os.environ["OMPI_COMM_WORLD_SIZE"])
    outcomes = {name: _train(name, nodes=nodes, workdir=folder / name) for name in sys.argv[2:]}
    (folder / f"{os.environ['OMPI_COMM_WORLD_RANK']}.pickle").write_bytes(pickle.dumps(outcomes))
