"""Built-in Flax NNX models, and the conversion of any model to a pure function."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
from flax import nnx

from jaxdec import errors
from jaxdec._arrays import tree_bytes
from jaxdec.models import sharding
from jaxdec.models.adapters.pytree import Stateful
from jaxdec.models.cnn import Cnn
from jaxdec.models.efficientnet import EfficientNetB0
from jaxdec.models.gpt import Gpt
from jaxdec.models.mlp import Mlp
from jaxdec.models.mobilenet import MobileNetV2
from jaxdec.models.pure import Pure, take_apart
from jaxdec.models.resnet import ResNet, ResNet20
from jaxdec.models.transformer import Transformer
from jaxdec.models.vgg import Vgg16
from jaxdec.models.wide_resnet import WideResNet

if TYPE_CHECKING:
    from jaxdec.contrib.finetuning.models.pretrained import from_pretrained
else:

    def __getattr__(name: str) -> Any:
        """Imports `from_pretrained` on first use."""
        if name != "from_pretrained":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from jaxdec.contrib.finetuning.models.pretrained import from_pretrained

        return from_pretrained


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


NAMES: dict[str, Callable[..., nnx.Module]] = {
    "cnn": Cnn,
    "efficientnet_b0": EfficientNetB0,
    "gpt": Gpt,
    "mlp": Mlp,
    "mobilenet_v2": MobileNetV2,
    "resnet": ResNet,
    "resnet20": ResNet20,
    "transformer": Transformer,
    "vgg16": Vgg16,
    "wide_resnet": WideResNet,
}


def by_name(
    name: str, input_shape: tuple[int, ...], classes: int, *, rngs: nnx.Rngs, **fields: Any
) -> nnx.Module:
    """Builds a built-in model by name.

    Args:
      name: a key of `NAMES`.
      input_shape: the shape of one example.
      classes: number of outputs.
      rngs: the random streams for initialization.
      **fields: keyword arguments for the model's constructor; None values are ignored.

    Raises:
      ValueError: the name is unknown, or the model has no such argument.

    >>> by_name("mlp", (8, 8), 10, rngs=nnx.Rngs(0), hidden=(4,)).layers[1].kernel.shape
    (4, 10)
    """
    given = {field: value for field, value in fields.items() if value is not None}
    factory = errors.lookup("model", NAMES, name, {**given, "rngs": rngs}, given=2)
    return factory(input_shape, classes, rngs=rngs, **given)


class Functional(NamedTuple):
    """A model as a pure function."""

    # (params, statistics, inputs, *, key=None) → (outputs, statistics). With a key, the model is in
    # training mode: dropout is active and batch statistics are updated.
    apply: Callable[..., tuple[jax.Array, Any]]
    params: Any
    statistics: Any  # state that is neither trained nor gossiped, such as batch statistics
    dtypes: Any  # the compute dtype of each parameter

    @property
    def bytes(self) -> int:
        """The total size of the parameters in bytes."""
        return tree_bytes(self.params)


def functional(model: nnx.Module) -> Functional:
    """Splits an NNX module into a pure `apply` function, its parameters and its state.

    >>> import jax.numpy as jnp
    >>> mlp = functional(Mlp((2,), 3, hidden=(), rngs=nnx.Rngs(0)))
    >>> logits, statistics = mlp.apply(mlp.params, mlp.statistics, jnp.ones((1, 2)))
    >>> logits.shape
    (1, 3)
    """
    pure = take_apart(model)
    return Functional(pure.apply, pure.params, pure.statistics, pure.dtypes)


__all__ = [
    "NAMES",
    "Cnn",
    "EfficientNetB0",
    "Functional",
    "Gpt",
    "Mlp",
    "MobileNetV2",
    "Pure",
    "ResNet",
    "ResNet20",
    "Stateful",
    "Transformer",
    "Vgg16",
    "WideResNet",
    "by_name",
    "from_pretrained",
    "functional",
    "sharding",
    "take_apart",
]
