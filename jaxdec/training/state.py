"""The state of a run."""

from typing import Any

import flax.struct
import jax

from jaxdec._typing import PyTree
from jaxdec.models.adapters.base import by_name

# The keyword of `update` with the index of the node.
NODE = "node"


@flax.struct.dataclass
class TrainState:
    """The arrays that a training step updates.

    `step` is replicated, and all other leaves have a leading node axis. The module constant `AXES`
    describes this layout in the form of `jax.vmap`'s `in_axes`.
    """

    step: jax.Array  # The number of completed steps, an int32 scalar.
    params: Any  # The trained parameters.
    statistics: Any  # Each node's model state, such as running batch statistics.
    opt_state: Any  # The optimizer state.

    @property
    def node_weights(self) -> jax.Array | None:
        """Each node's push-sum weight, to be used when averaging the nodes' models.

        It is None if the optimizer does not use push-sum, in which case all nodes count equally.
        """
        return push_weights(self.opt_state)


def push_weights(opt_state: PyTree) -> Any:
    """Returns the push-sum weights in an optimizer state, or None if it has none.

    The state may come from a running optimizer or from a checkpoint.
    """
    return next(
        (x for name, x in by_name(opt_state).items() if name.endswith("inner.push_weight")), None
    )


AXES: Any = TrainState(step=None, params=0, statistics=0, opt_state=0)  # type: ignore[arg-type]
