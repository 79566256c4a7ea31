"""The state of a run."""

import functools
import re
from typing import Any

import flax.struct
import jax
import optax

from jaxdec._typing import PyTree
from jaxdec.gossip import Gossip
from jaxdec.models.adapters.base import by_name
from jaxdec.workdir import array_names, evaluation_point

# The keyword of `update` with the index of the node.
NODE = "node"
# The name of a push-sum weight. A `Layout` may append the name of a model that is a single array.
PUSH_WEIGHT = re.compile(r"(^|\.)push_weight(\.|$)")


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
        """The field `push_weight` of each node's optimizer, if any. See `Program.node_weights`."""
        return push_weights(self.opt_state, self.params)

    @functools.cached_property
    def evaluated(self) -> tuple[PyTree, PyTree]:
        """The nodes' models: their `evaluation_point`, and their statistics.

        It is computed once, because an MPI process finds their mean again by these arrays.
        """
        arrays = array_names.named_leaves({"params": self.params, "opt_state": self.opt_state})
        sources = evaluation_point.sources(arrays)

        def weights(name: str, y: Any) -> Any:
            others = [arrays[each] for each in sources.get(name, ())]
            return evaluation_point.model_weights(y, *others) if others else y

        return array_names.map_named(weights, {"params": self.params})["params"], self.statistics


def push_weights(opt_state: PyTree, params: PyTree = None) -> Any:
    """Returns the push-sum weights in the nodes' optimizer state, or None if it has none.

    The state may come from a running optimizer or from a checkpoint.
    """
    own = tuple(filter(PUSH_WEIGHT.search, by_name(params)))  # Their moments have such names too.
    scalars = {name: x for name, x in by_name(opt_state).items() if len(x.shape) == 1}
    names = [name for name in scalars if PUSH_WEIGHT.search(name) and not name.endswith(own)]
    # Push-sum wraps the optimizer, whose hyperparameters may have any name.
    return scalars[min(names, key=lambda name: name.count("."))] if names else None


def axis_sizes(gossip: Gossip) -> list[tuple[str, int]]:
    """Returns the names and sizes of the axes that enumerate the nodes."""
    return list(zip(gossip.axes, (gossip.between.n, gossip.topology.local), strict=False))


def state_shapes(tx: optax.GradientTransformation, params: PyTree, gossip: Gossip) -> PyTree:
    """Returns the shapes of one node's optimizer state, whose `init` may read the node's index."""
    return jax.make_jaxpr(tx.init, axis_env=axis_sizes(gossip), return_shape=True)(params)[1]


AXES: Any = TrainState(step=None, params=0, statistics=0, opt_state=0)  # type: ignore[arg-type]
