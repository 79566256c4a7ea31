"""One of two MPI processes, whose scores and schedules are those of both."""

import sys
import time

import jaxdec

if __name__ == "__main__":
    jaxdec.initialize(engine="host")
    import jax.numpy as jnp
    import numpy as np
    import optax
    from mpi4py import MPI

    from jaxdec.engines.asynchronous.replica import Replica

    rows = np.float32([[1, 1, 1, 1], [3, 3, 3, 3]])
    own = jaxdec.each_node(rows.__getitem__)
    plateau = optax.contrib.reduce_on_plateau(0.5, patience=2)

    def loss(w, x):
        mse = ((w - x) ** 2).mean()
        return mse, {"rmse": jnp.sqrt(mse)}

    def fit(rate, **fields):
        fields |= dict(optimizer=optax.chain(optax.sgd(rate), plateau), nodes=2, batch_size=4)
        return jaxdec.fit(np.zeros((), "f"), loss, train=own, verbose=False, **fields)

    result = fit(0.0, engine="host", workdir=f"{sys.argv[1]}/host", test=own, steps=3)
    np.testing.assert_allclose(result.summary["eval/rmse_nodes"], [1, 3])
    np.testing.assert_allclose([result.history[f"{x}/rmse"][3] for x in ("eval", "train")], 5**0.5)
    assert [optax.tree.get(result.optimizer_state(i), "best_value") for i in (0, 1)] == [5, 5]

    callbacks = [jaxdec.KeepBest("eval/loss", "max"), lambda progress: progress.step >= 200]
    fields = dict(
        workdir=f"{sys.argv[1]}/async",
        test=rows.ravel(),
        scores=lambda w: {"w": w},
        callbacks=callbacks,
    )
    result = fit(0.01, engine="async", steps=10**5, log_every=10, eval_every=50, **fields)
    first, second = (optax.tree.get(result.optimizer_state(i), "best_value") for i in (0, 1))
    assert first == second
    assert first in np.float32(list(result.history["train/loss"].values()))
    for each in (result, result.best):
        np.testing.assert_allclose(each.summary["eval/w"], each.model, rtol=1e-6)

    def delayed(method, seconds):
        return lambda *args, **kwargs: time.sleep(seconds) or method(*args, **kwargs)

    # An average can make a worker copy its model while logged losses are still on their way.
    Replica.apply = delayed(Replica.apply, 0.02)
    Replica.follow = delayed(Replica.follow, 0.5 * MPI.COMM_WORLD.rank)
    fields = dict(workdir=f"{sys.argv[1]}/late", test=rows.ravel(), callbacks=[lambda _: True])
    result = fit(0.01, engine="async", steps=10**5, log_every=10, eval_every=40, **fields)
    late = [optax.tree.get(result.optimizer_state(i), "best_value") for i in (0, 1)]
    assert late[0] == late[1], late
    print("checked")
