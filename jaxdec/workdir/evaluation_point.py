"""Says which weights are the model. Scores, results and exports use them, and training does not.

They are the parameters, except under optax's schedule-free optimizers. Those train at a point y,
and keep a second point z, from which `optax.contrib.schedule_free_eval_params` computes the model.
A checkpoint does not know the classes of an optimizer's state, so this goes by their fields.
"""

from collections.abc import Collection, Mapping
from typing import Any

import optax

_FIELDS = set(optax.contrib.ScheduleFreeState._fields) - {"z", "base_optimizer_state"}


def sources(names: Collection[str]) -> dict[str, tuple[str, str]]:
    """Returns the names of z and b1 for each parameter that has them, given a state's names.

    >>> names = ["params.w", "opt_state.z.w", *(f"opt_state.{field}" for field in _FIELDS)]
    >>> sources(names)
    {'params.w': ('opt_state.z.w', 'opt_state.b1')}
    """
    return {
        name: (z, f"{state}.b1")
        for state in _states(names)
        for name in names
        if name.partition(".")[0] == "params"
        and (z := f"{state}.z{name.removeprefix('params')}") in names
    }


def is_known(arrays: Mapping[str, Any]) -> bool:
    """Returns whether each array of z is like a parameter, which `optax.flatten` prevents."""
    shapes = {name: x.shape for name, x in arrays.items()}
    return all(
        shapes.get("params" + name.removeprefix(f"{state}.z")) == shape
        for state in _states(arrays)
        for name, shape in shapes.items()
        if f"{name}.".startswith(f"{state}.z.")
    )


def _states(names: Collection[str]) -> list[str]:
    owners = (name.removesuffix(".b1") for name in names if name.endswith(".b1"))
    # The inner optimizer of local steps sorts after the outer one, and so takes precedence.
    return sorted(x for x in owners if all(f"{x}.{field}" in names for field in _FIELDS))


def model_weights(y: Any, z: Any, b1: Any) -> Any:
    """Returns the model's weights. If the arrays are stacked over nodes, so is `b1`."""
    b1 = b1.reshape(b1.shape + (1,) * (y.ndim - b1.ndim))
    state = optax.contrib.ScheduleFreeState(b1, 0, 0, 0, (), z)
    return optax.contrib.schedule_free_eval_params(state, y).astype(y.dtype)
