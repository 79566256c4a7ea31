"""Times rounds of FedJAX's FedAvg. Arguments: the number of clients, the backend, and of rounds."""

import json
import sys
import time

import fedjax
import jax

from experiments.cost import many_nodes_problem as workload

UNTIMED = 1


def main(nodes: int, backend: str, rounds: int) -> None:
    """Prints the mean time of a round, and the loss after the last."""
    fedjax.set_for_each_client_backend(backend)
    gradient = jax.jit(lambda params, batch, key: jax.grad(workload.loss)(params, batch))
    algorithm = fedjax.algorithms.fed_avg.federated_averaging(
        gradient,
        fedjax.optimizers.sgd(workload.RATE),
        fedjax.optimizers.sgd(1.0),
        fedjax.ShuffleRepeatBatchHParams(workload.ROWS, num_epochs=1, seed=0),
    )
    # Datasets and keys are made once, outside the timed rounds.
    parts, keys = workload.shards(nodes), jax.random.split(jax.random.PRNGKey(0), nodes)
    clients = [(b"%d" % i, fedjax.ClientDataset(x), keys[i]) for i, x in enumerate(parts)]
    state, ends = algorithm.init(jax.device_put(workload.model())), []
    for _ in range(rounds):
        state = jax.block_until_ready(algorithm.apply(state, clients)[0])
        ends.append(time.perf_counter())
    seconds = (ends[-1] - ends[UNTIMED]) / (rounds - 1 - UNTIMED)
    found = {"ms": 1e3 * seconds, "megabytes": workload.peak_megabytes(), "jax": jax.__version__}
    print(json.dumps(found | {"loss": float(workload.loss(state.params, workload.pooled(parts)))}))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
