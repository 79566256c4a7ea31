"""The result of a run: its trained models and metrics."""

import copy
import functools
import pathlib
import reprlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import flax.linen as nn
import jax
from flax import nnx
from jax.typing import DTypeLike

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.distributed import script
from jaxdec.errors import ConfigError
from jaxdec.loop.reporting.metrics import BEST_SCORES, history_of, with_nan
from jaxdec.loop.results import model_files
from jaxdec.models.pure import Pure
from jaxdec.models.pure import arrays as arrays_of
from jaxdec.models.sharding import shard_locally
from jaxdec.models.stored_weights import read_to_host
from jaxdec.topology.labels import positions
from jaxdec.workdir import array_names
from jaxdec.workdir.best import Best
from jaxdec.xla.calls import meshless

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class Result:
    """The trained models and the metrics of a run, as returned by `fit` and `load`.

    The mean model is the average of all nodes' models. `node(i)` returns the model of one node.

    Args:
      pure: The model as pure functions, with its frozen parameters.
      nodes: The parameters and statistics of all nodes, stacked along the leading axis, or a
        function that returns those of node `i`.
      mean: The parameters and statistics of the mean model.
      records: The logged metrics, as in metrics.jsonl.
      summary: The content of summary.json.
      shards: The number of local devices over which `Result.model` and `Result.node(i)` are
        sharded.
      optimizer_states: A function that returns the optimizer state of node `i`.
      token_folder: The folder of the run's token files, whose tokenizer an export includes.
      labels: The attribute `labels`.
      count: The number of nodes, if there are more labels, which are then dealt out in turn.
      description: What an export says about a built-in model and its inputs.

    Attributes:
      labels: The labels of the graph's nodes, in their order, or else the values of `split_by`. It
        is empty if the run has neither.
      summary: The final metrics and the throughput, keyed by name.
      best: A `Result` for the step that the `KeepBest` callback chose, or None. `best` holds the
        mean model, but not the models of individual nodes.

    Examples:
      >>> import numpy as np, jaxdec
      >>> model, loss = {"w": np.ones(2, "f")}, lambda model, x: (x @ model["w"]).mean()
      >>> result = jaxdec.fit(model, loss, train=np.ones((128, 2), "f"), steps=1)
      decentralized_adamw on ...
      >>> result.history["train/loss"], result.node(3)["w"].shape
      ({1: 2.0}, (2,))
    """

    best: "Result | None" = None
    labels: tuple[Hashable, ...] = ()
    _optimizer_states: Callable[[int], PyTree] | None = None
    _token_folder: pathlib.Path | None = None
    _description: dict[str, Any] | None = None

    def __init__(
        self,
        pure: Pure,
        nodes: tuple[PyTree, PyTree] | Callable[[int], tuple[PyTree, PyTree]],
        mean: tuple[PyTree, PyTree],
        records: Sequence[Mapping[str, Any]],
        summary: dict[str, Any],
        shards: int = 1,
        optimizer_states: Callable[[int], PyTree] | None = None,
        token_folder: pathlib.Path | None = None,
        labels: tuple[Hashable, ...] = (),
        count: int | None = None,
        description: dict[str, Any] | None = None,
    ):
        self._bind, self._frozen, self._shards = pure.bind, pure.frozen, shards
        self._nodes, self._mean, self._records = nodes, mean, records
        self._optimizer_states = optimizer_states
        self._token_folder, self._description = token_folder, description
        self.labels, self._count = labels, count or len(labels)
        self.summary = with_nan(summary)

    @functools.cached_property
    def model(self) -> Any:
        """The average of the nodes' models, in evaluation mode.

        It has the same type as the model that the loss function receives.
        """
        return self._bound(self._mean)

    @property
    def params(self) -> Any:
        """The trained parameters, averaged over the nodes.

        If the model is a pytree rather than a Flax module, this is the whole model.
        """
        if not isinstance(self.model, nnx.Module | nn.Module):
            return self.model
        # Cast the float32 master weights back to the model's dtypes.
        own = (
            self.model.variables["params"]
            if isinstance(self.model, nn.Module)
            else nnx.state(self.model)
        )
        leaves = dict(jax.tree.leaves_with_path(own))
        return jax.tree.map_with_path(
            lambda path, x: x.astype(leaves[path].dtype, copy=False), self._mean[0]
        )

    def node(self, i: int | None = None, *, label: Hashable = None) -> Any:
        """Returns the model of the node at position `i`, or with a `label`, in evaluation mode.

        If this process did not train that node, the model is read from the workdir, which must
        still exist.

        Raises:
          ConfigError: `label` is not one of `labels`, or both or neither argument is given.
        """
        if (i is None) == (label is None) or isinstance(i, str):
            raise ConfigError(f"node({i!r}, {label=}) needs either a position or label=...")
        if i is None:
            i = self._position(label)
        if callable(self._nodes):
            return self._bound(self._nodes(i))
        return self._bound(jax.tree.map(lambda x: x[i], self._nodes))

    def optimizer_state(self, i: int) -> Any:
        """Returns the final optimizer state of node `i`, as the optimizer's `update` returned it.

        With `local_steps`, that is its attribute `inner`. With a workdir, the state is read from
        the checkpoint. Without one, a result holds the states of this process's nodes, up to 1 GB.
        `load` does not know the optimizer of a call of `fit`, and returns dicts for its classes.

        Raises:
          ConfigError: The result does not hold this state.
        """
        if self._optimizer_states is None:
            raise ConfigError(
                f"this result does not hold the optimizer state of node {i}, because it is a copy, "
                "the best model, or its hosts do not share the workdir; use the result of fit, or "
                "jaxdec.load(workdir)"
            )
        return self._optimizer_states(i)

    @meshless.entry_point
    def export(
        self,
        path: storage.PathLike,
        format: str | None = None,
        dtype: DTypeLike | None = None,
        merge_onto: str | None = None,
    ) -> None:
        """Saves the average of the nodes' models, for use without jaxdec.

        Batch statistics and frozen parameters are included. So are, for a built-in model and
        dataset, the model's arguments, the names of the classes, and the inputs' preprocessing.

        In a multi-process job, the first process writes the file, and the others return at once.

        Args:
          path: A new file ending in ".safetensors", or else a new folder for an Orbax checkpoint.
            With `format`, a new folder.
          format: For a model from `jaxdec.models.from_pretrained`: "huggingface" writes a model
            that transformers loads, with the LoRA adapters merged into its weights. "peft" writes
            only the adapters, for PEFT. Both include the tokenizer. "huggingface" also takes a
            `Gpt` that was trained from scratch.
          dtype: With `format`: "float32", "bfloat16" or "float16". By default, the tensors keep the
            model's dtype.
          merge_onto: With "huggingface": "rounded" adds the adapters to the frozen weights as
            training saw them, which is the default. "original" adds them to the published weights,
            without the rounding of `quantize`.

        Raises:
          ConfigError: `path` exists, the model does not suit `format`, or safetensors is missing.
          CheckpointError: `path` cannot be written.
        """
        if not script.is_first_process():
            return
        out = storage.path(path, "path")
        model_files.check_destination(out, format, dtype, merge_onto)
        model = self._bind(*self._mean, self._frozen)
        if format is None:
            model_files.write(
                arrays_of(model),
                out,
                fits_on_device=self._shards == 1,
                description=self._description,
            )
        else:
            model_files.write_published(model, out, format, dtype, merge_onto, self._token_folder)

    def _position(self, label: Hashable) -> int:
        if not self.labels:
            raise ConfigError(f"{label=} is unknown, as this run has no labels; pass a position")
        (found,) = positions(self.labels, [label])
        if found is None:
            raise ConfigError(f"no node has {label=}; use one of {reprlib.repr(self.labels)}")
        return found % self._count

    @meshless.entry_point
    def _bound(self, arrays: tuple[PyTree, PyTree]) -> Any:
        return self._bind(*shard_locally(arrays, self._shards), self._placed_frozen)

    @functools.cached_property
    def _placed_frozen(self) -> PyTree:
        return shard_locally(read_to_host(self._frozen), self._shards)

    @functools.cached_property
    def history(self) -> dict[str, dict[int, Any]]:
        """Each metric as `{step: value}`. Names that end in "_nodes" have one value per node."""
        return history_of(self._records)

    def plot(self) -> "Figure":
        """Returns a Matplotlib figure with the training and test curves of all metrics."""
        from jaxdec.loop.reporting import plots

        return plots.plot_history(self._records)

    def __getstate__(self) -> dict[str, Any]:
        # The cached model is bound again on demand. A bound Linen module cannot be pickled,
        # and neither can the classes of every optimizer's state.
        return {
            name: value
            for name, value in vars(self).items()
            if name not in ("model", "_placed_frozen", "_optimizer_states")
        } | {"_frozen": read_to_host(self._frozen)}

    def __repr__(self) -> str:
        scores = "".join(
            f", {name} {value:.4g}"
            for name, value in self.summary.items()
            if name.startswith("eval/") and isinstance(value, float)
        )
        return f"Result(step {self.summary['steps']}{scores})"


def with_best(result: Result, kept: Best | None) -> Result:
    """Sets `result.best` from `kept`, the model that a callback such as `KeepBest` selected.

    Returns `result`, which is unchanged if `kept` is None.
    """
    if kept is not None:
        result.best = best = copy.copy(result)
        best._mean = array_names.map_named(kept.arrays.get, result._mean)
        best._nodes = _no_node
        best._records = [each for each in result._records if each["step"] <= kept.step]
        best.history = history_of(best._records)
        scores = {name: x[kept.step] for name, x in best.history.items() if kept.step in x}
        best.summary = {"steps": kept.step} | scores | with_nan(result.summary.get(BEST_SCORES, {}))
    return result


def _no_node(i: int) -> tuple[PyTree, PyTree]:
    raise ConfigError(f"result.best does not hold node {i}; use result.best.model, the mean model")
