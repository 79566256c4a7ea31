"""The configs that a verdict recommends train as the user's does, or it says that they differ."""

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.config import variants
from jaxdec.config.completion import with_overrides
from jaxdec.config.settings import resolve
from jaxdec.planning import token_cost, verdict

COMPRESSOR = {"consensus_rate": 0.5, "compressor": "top_k", "keep": 1.0}


def config_of(algorithm, **fields):
    fields = {"nodes": 4, "steps": 5000, "schedule": {"warmup_steps": 10}} | fields
    return with_overrides(jaxdec.default_config(), algorithm=algorithm, **fields)


def late_step(config):
    """Returns the 1,000th step of nodes that all have the same constant gradient."""
    gossip = jaxdec.Gossip(jaxdec.topology.chain(2), safeguards=False)
    tx = resolve(config).algorithm.make(gossip, 0.1)

    def step(carry, _):
        x, state = carry
        update, state = tx.update(0 * x + 0.5, state, x, phase=0)
        return (x + update, state), update

    def run(x):
        return jax.lax.scan(step, (x, tx.init(x)), length=1000)[1][-1]

    return jax.jit(jax.vmap(run, axis_name="node"))(np.ones((2, 1), "f"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "decentlam", "lars": True},
        *(
            {"name": name} | (COMPRESSOR if row.compresses else {})
            for name, row in jaxdec.algorithms.TABLE.items()
            if row.counterpart
        ),
    ],
    ids=str,
)
def test_an_algorithm_and_its_all_reduce_take_the_same_steps(algorithm):
    config = config_of(algorithm)
    summed = variants.with_allreduce(config)
    np.testing.assert_allclose(late_step(summed), late_step(config), rtol=0.01)
    assert "change the optimizer" not in str(variants.caveat(config, summed))


@pytest.mark.parametrize(
    ("algorithm", "convert", "change"),
    [
        ({"name": "muon_adamw"}, variants.with_allreduce, "muon_adamw to adamw"),
        ({"name": "slowmo"}, variants.with_allreduce, "slowmo to momentum"),
        ({"name": "decentlam", "nesterov": True}, variants.with_allreduce, "decentlam to momentum"),
        ({"name": "allreduce", "optimizer": "lars"}, variants.with_gossip, "lars to awc_dmsgd"),
        ({"name": "allreduce", "optimizer": "lamb"}, variants.with_gossip, "lamb to decentralized"),
    ],
)
def test_a_verdict_says_that_it_changes_the_optimizer(algorithm, convert, change):
    config = config_of(algorithm)
    method = verdict.TrainingMethod("it", 1.0, 1.0, (), variants.caveat(config, convert(config)))
    assert f"change the optimizer from {change}" in verdict.text([method])


def test_gossip_gets_both_options_and_says_whose_settings_it_assumes():
    config = config_of({"name": "decentralized_adamw"})
    scaled = variants.with_scaling(config)
    flags = "--config.algorithm.scale_to_nodes=True", "--config.gossip_momentum=0.95"
    assert variants.flags(config, scaled) == flags
    assert (
        token_cost.cost_of_config(scaled, resolve(scaled).topology) == token_cost.WITH_MOMENTUM[4]
    )
    assert "settings are all-reduce's" in variants.caveat(config, scaled)
    summed = variants.with_allreduce(scaled)
    assert (summed.gossip_momentum, summed.algorithm.scale_to_nodes) == (None, None)
    assert variants.caveat(scaled, summed) is variants.caveat(summed, scaled) is None


@pytest.mark.parametrize(
    ("fields", "has_rule"),
    [
        ({"steps": 1000}, None),
        ({"schedule": {"warmup_steps": 0}}, None),
        ({"data": {"partition": "by_class"}}, None),
        ({"nodes": 47, "wire_dtype": "int2"}, True),
        ({"participation": 0.5}, True),
    ],
    ids=str,
)
def test_an_option_is_not_recommended_where_it_does_not_suit(fields, has_rule):
    found = variants.with_scaling(config_of({"name": "decentralized_adamw"}, **fields))
    assert (found.algorithm.scale_to_nodes, found.gossip_momentum) == (has_rule, None)
