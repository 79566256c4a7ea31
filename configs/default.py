"""The default config as it is: eight nodes learn to read digits. Other recipes override it.

Run: jaxdec train --config=default --workdir=DIR

Fields and their meanings: jaxdec train --help, from jaxdec/training/configuration/defaults.py.
"""

from jaxdec.training.configuration.defaults import (
    ACCUMULATED_ADAM,
    ADAMS,
    ALLREDUCE_ADAM,
    DECENTRALIZED_ADAM,
    default_config,
)

__all__ = [
    "ACCUMULATED_ADAM",
    "ADAMS",
    "ALLREDUCE_ADAM",
    "DECENTRALIZED_ADAM",
    "get_config",
]

get_config = default_config
