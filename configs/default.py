"""The unmodified default config: digit classification on eight nodes.

Run: jaxdec train --config=default --workdir=DIR

`jaxdec train --help=all` describes every field.
"""

from jaxdec import default_config

# Overrides for the Adam variants that sweeps and studies compare.
ACCUMULATED_ADAM = {"algorithm.name": "accumulated_adamw"}
DECENTRALIZED_ADAM = {"algorithm.name": "decentralized_adamw"}
ALLREDUCE_ADAM = {"algorithm.name": "allreduce", "algorithm.optimizer": "adamw"}
ADAMS = (ACCUMULATED_ADAM, DECENTRALIZED_ADAM, ALLREDUCE_ADAM)  # Workdirs' recipes import it.

# The rows of the papers' tables, by the papers' names. Tables subtract the first from the others.
ADAM_METHODS = {
    "All-reduce Adam": ALLREDUCE_ADAM,
    "Decentralized Adam": DECENTRALIZED_ADAM,
    "Accumulated Adam": ACCUMULATED_ADAM,
}
# The graphs of that paper's tables, by the ends of their rows' names. The first is a recipe's own.
ADAM_GRAPHS = {"": {}, ", complete graph": {"topology.name": "complete", "topology.local": None}}
MOMENTUM_METHODS = {
    "DmSGD": {"algorithm.name": "dmsgd"},
    "DecentLaM": {"algorithm.name": "decentlam"},
    "PmSGD": {"algorithm.name": "allreduce"},
    "PmSGD + LARS": {"algorithm.name": "allreduce", "algorithm.optimizer": "lars"},
    "DA-DmSGD": {"algorithm.name": "da_dmsgd"},
    "AWC-DmSGD": {"algorithm.name": "awc_dmsgd"},
    "SlowMo": {"algorithm.name": "slowmo"},
    "QG-DmSGD": {"algorithm.name": "qg_dmsgd"},
    "D²-DmSGD": {"algorithm.name": "d2_dmsgd"},
}

get_config = default_config
