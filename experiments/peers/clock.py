"""Times eight real peers that pretrain the GPT of experiments/worth, with steps of one second.

Run: sudo python -m experiments.peers.clock [SEED [STEPS]]   (after jaxdec data prepare stdlib)

Appends to results.jsonl. Each peer is this module, with the arguments `peer SEED STEPS`.
"""

import json
import os
import pathlib
import sys
import tempfile
import time
from typing import Any

from ml_collections import ConfigDict

from configs import pretrain
from experiments.peers import trial
from experiments.slow_links.setting import PAYLOAD, STEPS, message_bytes
from experiments.study import markdown, read_lines
from experiments.worth.run import single_time
from jaxdec.contrib.peers.engine.replica import BaseLearner
from jaxdec.data import prepared
from jaxdec.trainer.trainer import train_and_evaluate
from tests.support.cluster import HOME
from tests.support.internet import Internet

HERE = pathlib.Path(__file__).parent
PEERS, STEP_SECONDS, UPLOAD_STEPS, DOWNLINK = 8, 1.0, 8, 5


def config_of(seed: int, steps: int) -> ConfigDict:
    config = pretrain.get_config("int2")
    config.update(nodes=PEERS, seed=seed, steps=steps, checkpoint_every=steps)
    return config


def take_part(seed: int, steps: int) -> None:
    """Trains as one peer, and writes the times of its steps and of its final model."""
    train, load_model, starts, ends = BaseLearner.train, BaseLearner.load_model, [], []

    def paced(*arguments: Any) -> None:
        starts.append(time.monotonic())
        train(*arguments)
        time.sleep(max(0, starts[-1] + STEP_SECONDS - time.monotonic()))

    def timed(*arguments: Any) -> None:
        load_model(*arguments)
        ends.append(time.monotonic())

    BaseLearner.train, BaseLearner.load_model = paced, timed
    config = config_of(seed, steps)
    config.engine = "peers"
    summary = train_and_evaluate(config, "run")
    own = starts[-summary["local_steps_taken"] :]
    found = {"steps": len(own), "first": own[0], "last": own[-1] + STEP_SECONDS, "end": ends[0]}
    pathlib.Path("result.json").write_text(json.dumps(found | {"loss": summary["eval/loss"]}))


def measure(seed: int, steps: int, cache: str) -> dict[str, Any]:
    """Runs the peers, and then a simulation with the exchanges that they have chosen."""
    uplink = 8e-6 * message_bytes("int8") / (UPLOAD_STEPS * STEP_SECONDS) / PAYLOAD
    folder = prepared.root(None)
    with Internet(shared=[cache, folder]) as internet:
        run = {"JAXDEC_HUB": internet.start_hub(), "JAXDEC_MIN_PEERS": str(PEERS)}
        run["TFDS_DATA_DIR"] = str(folder)
        homes = [internet.home(uplink, DOWNLINK * uplink) for _ in range(PEERS)]
        words = sys.executable, "-m", __spec__.name, "peer", seed, steps
        running = [home.host.start(*words, env=run | home.variables) for home in homes]
        for process in running:
            process.wait(3 * steps * STEP_SECONDS + trial.LIMIT_SECONDS)
            process.finish()
        peers = [json.loads(x.host.path(f"{HOME}/result.json").read_text()) for x in homes]
        chosen = json.loads(homes[0].host.path(f"{HOME}/run/config.json").read_text())
        rounds = [x for x in trial.journal(homes[0].host.path(f"{HOME}/run")) if "weights" in x]
    start = min(x["first"] for x in peers)
    return {
        "seed": seed,
        "steps": steps,
        "local_steps": chosen["local_steps"],
        "outer": {name: x for name, x in chosen["outer"].items() if x is not None},
        "losses": sorted({x["loss"] for x in peers}),
        "last_step": max(x["last"] for x in peers) - start,
        "seconds": max(x["end"] for x in peers) - start,
        "counted": sum(len(x["peers"]) for x in rounds) / len(rounds),
    }


def simulated_loss(line: dict[str, Any]) -> float:
    """Returns the loss of simulated nodes with the exchanges that the peers have chosen."""
    config = config_of(line["seed"], line["steps"])
    config.local_steps = line["local_steps"]
    config.outer.update(line["outer"])
    with tempfile.TemporaryDirectory() as folder:
        return train_and_evaluate(config, folder)["eval/loss"]


def table() -> str:
    rows = []
    for x in read_lines(HERE):
        by_steps = single_time(x["losses"][0], "stdlib", x["seed"]) / x["steps"]
        rows.append(
            [
                str(x["seed"]),
                "{}, {delay}, {fragments}".format(x["local_steps"], **x["outer"]),
                f"{x['losses'][0]:.3f}",
                f"{x['simulated']:.3f}",
                f"{x['last_step']:,.0f}, {x['seconds']:,.0f}",
                f"{by_steps:.2f}, {by_steps * x['steps'] * STEP_SECONDS / x['seconds']:.2f}",
            ]
        )
    header = ["H, delay, fragments", "test loss", "simulated", "seconds to the last step, the end"]
    return markdown(["seed", *header, "worth by steps, by time"], rows)


def main(seed: int = 1, steps: int = STEPS) -> None:
    with tempfile.TemporaryDirectory() as temporary:  # All peers compile the same programs.
        cache = os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", temporary)
        line = measure(seed, steps, cache)
    print(line, flush=True)
    with open(HERE / "results.jsonl", "a") as file:
        print(json.dumps(line | {"simulated": simulated_loss(line)}), file=file)


if __name__ == "__main__":
    is_peer = sys.argv[1:2] == ["peer"]
    (take_part if is_peer else main)(*map(int, sys.argv[1 + is_peer :]))
