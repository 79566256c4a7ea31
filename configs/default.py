"""The unmodified default config: digit classification on eight nodes.

Run: jaxdec train --config=default --workdir=DIR

`jaxdec train --help=all` describes every field.
"""

from jaxdec import default_config

# Overrides for the Adam variants that sweeps and studies compare.
ACCUMULATED_ADAM = {"algorithm.name": "accumulated_adamw"}
DECENTRALIZED_ADAM = {"algorithm.name": "decentralized_adamw"}
ALLREDUCE_ADAM = {"algorithm.name": "allreduce", "algorithm.optimizer": "adamw"}
ADAMS = (ACCUMULATED_ADAM, DECENTRALIZED_ADAM, ALLREDUCE_ADAM)

get_config = default_config
