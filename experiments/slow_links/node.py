"""Times each method with engine="host". run.py starts this program."""

from typing import Any

import jax
import optax

import jaxdec
from experiments.slow_links import baselines, pacing, setting
from experiments.slow_links.setting import MBITS, NODES, SETTINGS, Setting
from jaxdec.loop.run_context import keep_compiled
from jaxdec.run.build import build


def train(pacer: pacing.Pacer, batch: int = 1, **options: Any) -> None:
    """Trains the study's model on its data, at the pace of `pacer`."""
    config = setting.recipe(NODES)
    config.batch_size = config.batch_size * batch
    run = build(config)
    own = run.data.node_batches([pacing.rank()])
    batches = (jax.tree.map(lambda x: x[0], own[i]) for i, _ in enumerate(pacer))
    never = dict.fromkeys(("steps", "log_every", "eval_every", "checkpoint_every"), pacer.steps)
    jaxdec.fit(
        run.task.model,
        run.task.loss,
        train=jaxdec.each_node(lambda _: batches),
        nodes=NODES,
        batch_size=config.batch_size,
        engine="host",
        verbose=False,
        **never | options,
    )


def measure(own: Setting) -> None:
    inner, sync = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(own.rate)), own.sync
    if own.method == "all-reduce":
        pacer = pacing.Pacer(MBITS[own.link], 1, batch=sync.every)
        mean = baselines.mean_over_nodes(NODES, str(own.form))
        train(pacer, sync.every, optimizer=lambda _: optax.chain(mean, inner), topology="complete")
    else:
        train(
            pacer := pacing.Pacer(MBITS[own.link], sync.every),
            optimizer=inner,
            topology=own.topology,
            wire_dtype=own.wire_dtype,
            outer=own.outer,
            local_steps=sync.every,
            delay=sync.delay,
            fragments=sync.fragments,
        )
    pacer.record(method=own.method, link=own.link)


def main() -> None:
    jaxdec.initialize("host")
    keep_compiled()
    alone = pacing.Pacer(pacing.UNLIMITED, 1)  # Its only exchange follows the last step.
    inner = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
    train(alone, optimizer=inner, local_steps=alone.steps)
    alone.record(method="jaxdec", link=None)
    for own in SETTINGS:
        measure(own)


if __name__ == "__main__":
    main()
