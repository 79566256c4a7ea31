"""The data-parallel baseline, which applies an optimizer to the gradient averaged over nodes."""

from typing import Any, Literal

import optax

from jaxdec.algorithms import blocks
from jaxdec.algorithms.averaging import mean_gradients
from jaxdec.algorithms.blocks import Decay
from jaxdec.algorithms.delayed import delayed_allreduce
from jaxdec.algorithms.muon import LOCAL_MUON
from jaxdec.gossip import Gossip

MOMENTUM = 0.9  # The default for "momentum" and "lars".


def allreduce(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    optimizer: Literal["momentum", "lars", "lamb", "adamw", "muon", "muon_adamw"] = "momentum",
    momentum: float | None = None,
    b1: float | None = None,
    b2: float | None = None,
    eps: float | None = None,
    weight_decay: float = 0.0,
    decay: Decay | None = None,
    clip_norm: float | None = None,
    l2: float = 0.0,
    *,
    delayed: bool = False,
    adam_for: str | None = None,
    adam_scale: float | None = None,
    embedding_scale: float | None = None,
    matrix_axes: str | None = None,
    dtype: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates a synchronous data-parallel optimizer, which averages gradients over all nodes.

    Args:
      gossip: The gossip operator, which supplies the axis names. Its topology is not used. With
        `wire_dtype="bfloat16"` or `"int4"`, gradients are rounded as in `mean_gradients`.
      learning_rate: The learning rate γ, a number or an optax schedule.
      optimizer: "momentum" (SGD with momentum), "lars", "lamb", "adamw", "muon" or "muon_adamw".
        The last two have the arguments and the defaults of the algorithms with those names.
      momentum: The momentum coefficient for "momentum" and "lars". The default is 0.9.
      b1: The decay rate of the first moment for "lamb" and "adamw". The default is 0.9.
      b2: The decay rate of the second moment for "lamb" and "adamw". The default is 0.999.
      eps: The constant in the denominator. The default is 1e-6 for "lamb" and 1e-8 for "adamw".
      weight_decay: The weight decay. It is added to the gradient for "momentum", included in the
        trust ratio for "lars" and "lamb", and decoupled for "adamw".
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.
        That includes norm scales and biases that are stacked over layers. The default is "all".
      clip_norm: If set, the averaged gradient is clipped to this global norm.
      l2: The L2 coefficient. For decayed parameters X, l2 · X is added to the clipped gradient.
      delayed: Whether gradients are averaged one step late, as in `delayed_allreduce`.
      adam_for: As in `muon_adamw`.
      adam_scale: As in `muon_adamw`.
      embedding_scale: As in `muon_adamw`.
      matrix_axes: As in `muon_adamw`.
      dtype: As in `muon_adamw`.

    Returns:
      An optax transform, whose `update` must be called under a `vmap` or `shard_map` over the node
      axis (see `jaxdec.nodes`).

    Raises:
      ValueError: If the optimizer is unknown, or a hyperparameter is invalid for it.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.allreduce(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [0. 2.]
    """
    adaptive = {"b1": b1, "b2": b2, "eps": eps}
    of_muon = {"matrix_axes": matrix_axes, "dtype": dtype}
    of_adam = {"adam_for": adam_for, "adam_scale": adam_scale, "embedding_scale": embedding_scale}
    takes = {
        "momentum": {"momentum"},
        "lars": {"momentum"},
        "lamb": set(adaptive),
        "adamw": set(adaptive),
        "muon": {"momentum", *of_muon},
        "muon_adamw": {"momentum", "b1", "b2", *of_muon, *of_adam},
    }
    if optimizer not in takes:
        raise ValueError(f"optimizer={optimizer!r} is unknown; use one of {', '.join(takes)}")
    options = {"momentum": momentum, **adaptive, **of_muon, **of_adam}
    given: dict[str, Any] = {k: v for k, v in options.items() if v is not None}
    for name in given.keys() - takes[optimizer]:
        raise ValueError(
            f"allreduce with optimizer={optimizer!r} does not take {name}; "
            f"it takes: {', '.join(sorted(takes[optimizer]))}"
        )
    blocks.check_not_negative(weight_decay=weight_decay, l2=l2, eps=given.get("eps", 0.0))
    beta = given.get("momentum", MOMENTUM)
    blocks.check_momentum(momentum=beta)
    coupled_decay = l2
    decayed = "all" if decay is None else decay
    mask = blocks.decay_mask(decayed)
    match optimizer:
        case "muon" | "muon_adamw":
            inner = LOCAL_MUON[optimizer](
                learning_rate, **given, weight_decay=weight_decay, decay=decay
            )
        case "momentum":
            inner = optax.sgd(learning_rate, beta)
            coupled_decay += weight_decay
        case "lars":
            inner = optax.lars(learning_rate, weight_decay, mask, momentum=beta)
        case "lamb":
            inner = optax.lamb(learning_rate, **given, weight_decay=weight_decay, mask=mask)
        case _:
            inner = optax.adamw(learning_rate, **given, weight_decay=weight_decay, mask=mask)
    core = blocks.with_clipping_and_l2(
        optax.with_extra_args_support(inner), coupled_decay, clip_norm, decayed
    )
    if delayed:  # The chain gives the optimizer's state the same names with and without delay.
        return delayed_allreduce(optax.chain(optax.identity(), core), gossip)
    return optax.with_extra_args_support(optax.chain(mean_gradients(gossip), core))
