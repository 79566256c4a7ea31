"""The state of a run."""

from typing import Any

import flax.struct
import jax


@flax.struct.dataclass
class TrainState:
    """The arrays that a training step updates.

    `step` is replicated, and all other leaves have a leading node axis, as `AXES` specifies.
    """

    step: jax.Array  # The number of completed steps, an int32 scalar.
    params: Any  # The trained parameters.
    statistics: Any  # Each node's model state, such as running batch statistics.
    opt_state: Any  # The optimizer state.


AXES: Any = TrainState(step=None, params=0, statistics=0, opt_state=0)  # type: ignore[arg-type]
