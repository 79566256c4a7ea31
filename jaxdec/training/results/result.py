"""What a run leaves behind: its models, and how they came about."""

import functools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import flax.linen as nn
import jax
import jax.numpy as jnp
from flax import nnx

from jaxdec._typing import PyTree
from jaxdec.models.pure import Pure
from jaxdec.training.reporting.metrics import history_of, with_nan

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class Result:
    """A trained model, of every node and their mean.

    Attributes:
      summary: the final scores, and how fast it was, by name.
    """

    def __init__(
        self,
        pure: Pure,
        nodes: tuple[PyTree, PyTree],
        mean: tuple[PyTree, PyTree],
        records: Sequence[Mapping[str, Any]],
        summary: dict[str, Any],
    ):
        self._bind, self._frozen = pure.bind, pure.frozen
        self._nodes, self._mean, self._records = nodes, mean, records
        self.summary = with_nan(summary)

    @functools.cached_property
    def model(self) -> Any:
        """The mean model, as the loss saw it, in evaluation."""
        return self._bound(self._mean)

    @property
    def params(self) -> Any:
        """The trained parameters of the mean model; a pytree is whole."""
        if not isinstance(self.model, nnx.Module | nn.Module):
            return self.model
        # The model has them in its own dtypes, where the run has float32 master weights.
        own = (
            self.model.variables["params"]
            if isinstance(self.model, nn.Module)
            else nnx.state(self.model)
        )
        leaves = dict(jax.tree.leaves_with_path(own))
        return jax.tree.map_with_path(
            lambda path, x: x.astype(leaves[path].dtype, copy=False), self._mean[0]
        )

    def node(self, i: int) -> Any:
        """The model of one node."""
        return self._bound(jax.tree.map(lambda x: x[i], self._nodes))

    def _bound(self, arrays: tuple[PyTree, PyTree]) -> Any:
        return self._bind(*jax.tree.map(jnp.asarray, arrays), self._frozen)

    @functools.cached_property
    def history(self) -> dict[str, dict[int, Any]]:
        """Every metric by name: {step: value}; of names that end in _nodes, a value each node."""
        return history_of(self._records)

    def plot(self) -> "Figure":
        """The curves of all metrics, of training and test together."""
        from jaxdec.training.reporting import plots

        return plots.plot_history(self._records)

    def __getstate__(self) -> dict[str, Any]:
        # The cached model is bound again on demand. A bound Linen module cannot be pickled.
        return {name: value for name, value in vars(self).items() if name != "model"}

    def __repr__(self) -> str:
        scores = {
            name: f"{value:.4g}"
            for name, value in self.summary.items()
            if name.startswith("eval/") and isinstance(value, float)
        }
        said = ", ".join(f"{name} {value}" for name, value in scores.items())
        return f"Result(step {self.summary['steps']}{', ' if said else ''}{said})"
