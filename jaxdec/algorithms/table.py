"""The registry of algorithms and their properties."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import optax

from jaxdec import errors
from jaxdec.algorithms import linear
from jaxdec.algorithms.adam import accumulated_adamw, decentralized_adamw
from jaxdec.algorithms.allreduce import MOMENTUM, allreduce
from jaxdec.algorithms.averaging import bytes_reduced
from jaxdec.algorithms.choco import choco
from jaxdec.algorithms.d2_dmsgd import d2_dmsgd, exact_diffusion
from jaxdec.algorithms.da_dmsgd import da_dmsgd
from jaxdec.algorithms.decentlam import decentlam
from jaxdec.algorithms.decentralize import awc_dmsgd, dmsgd, dsgd
from jaxdec.algorithms.deep_squeeze import deep_squeeze
from jaxdec.algorithms.dsgd_ac import dsgd_ac
from jaxdec.algorithms.gradient_tracking import gradient_tracking
from jaxdec.algorithms.momentum_tracking import momentum_tracking
from jaxdec.algorithms.muon import LOCAL_MUON, muon, muon_adamw
from jaxdec.algorithms.qg_dmsgd import qg_dmsgd
from jaxdec.algorithms.relay_sgd import relay_sgd
from jaxdec.algorithms.sgp import sgp
from jaxdec.algorithms.slowmo import slowmo
from jaxdec.gossip import Gossip, references, wire


class AlgorithmSpec(NamedTuple):
    """The constructor and properties of one algorithm.

    Attributes:
      factory: Creates the transform from (gossip, learning_rate, **hyperparameters).
      zero_gradient: A function from `algorithms.linear`, for stability analysis. It returns the
        matrix that advances the parameters and optimizer state by one step with zero gradient. None
        if the algorithm uses no mixing matrix.
      models_sent: The number of model-sized messages per neighbour and step, or 0 for all-reduce.
      overlaps: Whether gossip can overlap with the gradient computation. For an algorithm with an
        `order` option, the value assumes `order="awc"` (adapt while communicating).
      is_local: Whether the algorithm consists of two separate parts: an optimizer step that needs
        no communication, and parameter averaging. A worker can then run the optimizer step alone.
      uses_only_mixed: Whether the update needs only the averaged parameters, which may therefore
        overwrite the node's own parameters.
      compresses: Whether the algorithm encodes messages with a compressor.
      needs_static_symmetric: Whether the mixing matrix must be static and symmetric.
      has_exact_means: Whether the topology must include periodic global averages.
      nesterov: The function to use instead of `zero_gradient` when Nesterov momentum is turned on,
        if the algorithm has that option.
      depends_on_members: Whether the optimizer state holds sums over nodes, which become wrong if a
        node leaves the run.
      push_sum: Whether the algorithm accepts mixing matrices that are only column-stochastic.
      needs_tree: Whether the graph must be a static undirected tree.
      member_state: The fields of the optimizer state that are reset when a run continues with
        another number of nodes, because their sum over the nodes must keep its value.
      graph_state: The fields that are reset when the graph or the number of nodes changes.
      averaged_state: The fields that are replaced by their mean over the nodes in that case.
      has_references: Whether it gossips in "int2" or "int4" against references, as `decentralize`.
      counterpart: The `optimizer` of `allreduce` that takes steps of the same size with the same
        settings, or None if there is none.
    """

    factory: Callable[..., optax.GradientTransformationExtraArgs]
    zero_gradient: linear.Step | None
    models_sent: int = 1
    overlaps: bool = False
    is_local: bool = False
    uses_only_mixed: bool = False
    compresses: bool = False
    needs_static_symmetric: bool = False
    has_exact_means: bool = False
    nesterov: linear.Step | None = None
    depends_on_members: bool = False
    push_sum: bool = False
    needs_tree: bool = False
    member_state: tuple[str, ...] = ()
    graph_state: tuple[str, ...] = ()
    averaged_state: tuple[str, ...] = ()
    has_references: bool = False
    counterpart: str | None = None


TABLE: dict[str, AlgorithmSpec] = {
    "accumulated_adamw": AlgorithmSpec(
        accumulated_adamw,
        linear.gossip_only,
        overlaps=True,
        is_local=True,
        uses_only_mixed=True,
        has_references=True,
        counterpart="adamw",
    ),
    "allreduce": AlgorithmSpec(allreduce, None, models_sent=0, counterpart="momentum"),
    "awc_dmsgd": AlgorithmSpec(
        awc_dmsgd, linear.awc_momentum, overlaps=True, has_references=True, counterpart="momentum"
    ),
    "choco": AlgorithmSpec(
        choco,
        linear.gossip_only,
        compresses=True,
        needs_static_symmetric=True,
        depends_on_members=True,
        graph_state=("mixing",),
        averaged_state=("copy",),
        counterpart="momentum",
    ),
    "d2_dmsgd": AlgorithmSpec(
        d2_dmsgd,
        linear.d2,
        needs_static_symmetric=True,
        depends_on_members=True,
        member_state=("correction",),
        counterpart="momentum",
    ),
    "da_dmsgd": AlgorithmSpec(
        da_dmsgd, linear.averaged_momentum, models_sent=2, counterpart="momentum"
    ),
    "decentlam": AlgorithmSpec(
        decentlam,
        linear.decentlam,
        overlaps=True,
        nesterov=linear.decentlam_nesterov,
        has_references=True,
        counterpart="momentum",
    ),
    "decentralized_adamw": AlgorithmSpec(
        decentralized_adamw,
        linear.gossip_only,
        overlaps=True,
        is_local=True,
        uses_only_mixed=True,
        has_references=True,
        counterpart="adamw",
    ),
    "deep_squeeze": AlgorithmSpec(
        deep_squeeze, linear.gossip_only, compresses=True, counterpart="momentum"
    ),
    "dmsgd": AlgorithmSpec(
        dmsgd, linear.local_momentum, is_local=True, has_references=True, counterpart="momentum"
    ),
    "dsgd": AlgorithmSpec(
        dsgd,
        linear.gossip_only,
        overlaps=True,
        is_local=True,
        has_references=True,
        counterpart="momentum",
    ),
    "dsgd_ac": AlgorithmSpec(dsgd_ac, linear.awc_momentum, overlaps=True, counterpart="momentum"),
    "exact_diffusion": AlgorithmSpec(
        exact_diffusion,
        linear.exact_diffusion,
        needs_static_symmetric=True,
        depends_on_members=True,
        member_state=("correction",),
        counterpart="momentum",
    ),
    "gradient_tracking": AlgorithmSpec(
        gradient_tracking,
        linear.tracking,
        models_sent=2,
        depends_on_members=True,
        member_state=("tracker", "gradient"),
        counterpart="momentum",
    ),
    "momentum_tracking": AlgorithmSpec(
        momentum_tracking,
        linear.momentum_tracking,
        models_sent=2,
        depends_on_members=True,
        member_state=("correction",),
        counterpart="momentum",
    ),
    "muon": AlgorithmSpec(muon, linear.gossip_only, is_local=True, has_references=True),
    "muon_adamw": AlgorithmSpec(muon_adamw, linear.gossip_only, is_local=True, has_references=True),
    "qg_dmsgd": AlgorithmSpec(qg_dmsgd, linear.quasi_global, counterpart="momentum"),
    "relay_sgd": AlgorithmSpec(
        relay_sgd,
        None,
        needs_tree=True,
        depends_on_members=True,
        graph_state=("received",),
        counterpart="momentum",
    ),
    "sgp": AlgorithmSpec(
        sgp,
        linear.local_momentum,
        push_sum=True,
        graph_state=("push_weight",),
        counterpart="momentum",
    ),
    "slowmo": AlgorithmSpec(slowmo, linear.local_momentum, has_exact_means=True),
}

NAMES = {name: row.factory for name, row in TABLE.items()}
BUILTIN = frozenset(TABLE)


def register(
    name: str,
    factory: Callable[..., optax.GradientTransformationExtraArgs],
    *,
    models_sent: int = 1,
    needs_static_symmetric: bool = False,
    graph_state: tuple[str, ...] = (),
) -> None:
    """Makes your own algorithm available by name, to `fit`, `compare` and all commands.

    Args:
      name: The name. Registering it again replaces the earlier definition.
      factory: A function `(gossip, learning_rate, **hyperparameters)` that returns an optax
        transform. The trainer passes the learning rate as a schedule.
      models_sent: How many model-sized trees per step the function `bytes_sent` assumes. A run does
        not need it, because it counts the algorithm's calls of `gossip`.
      needs_static_symmetric: Whether to reject graphs that are directed or vary over time.
      graph_state: The fields of the optimizer state to reset when a run continues with another
        graph or number of nodes.

    Raises:
      ValueError: If the name belongs to a built-in algorithm.

    Examples:
      >>> import optax
      >>> from jaxdec import algorithms
      >>> def lion(gossip, learning_rate, b1=0.9):
      ...     return algorithms.decentralize(optax.lion(learning_rate, b1), gossip)
      >>> algorithms.register("lion", lion)
      >>> algorithms.default_of("lion", "b1")
      0.9
    """
    if name in BUILTIN:
        raise ValueError(f"algorithm {name!r} is built in; register yours under another name")
    TABLE[name] = AlgorithmSpec(
        factory,
        linear.gossip_only,
        models_sent,
        needs_static_symmetric=needs_static_symmetric,
        graph_state=graph_state,
    )
    NAMES[name] = factory


def having(**facts: bool | int) -> tuple[str, ...]:
    """Lists the algorithms that have the given properties.

    Args:
      **facts: The required values of attributes of `AlgorithmSpec`. For example, `overlaps=True`
        selects algorithms that can gossip while computing the gradient, and `is_local=True` selects
        those that only add parameter averaging to a local optimizer.

    Returns:
      The names of the matching algorithms.

    Examples:
      >>> from jaxdec.algorithms import having
      >>> having(is_local=True, overlaps=False)
      ('dmsgd', 'muon', 'muon_adamw')
    """
    return tuple(
        name
        for name, row in TABLE.items()
        if all(getattr(row, fact) == value for fact, value in facts.items())
    )


def by_name(
    name: str, gossip: Gossip, learning_rate: optax.ScalarOrSchedule, **fields: Any
) -> optax.GradientTransformationExtraArgs:
    """Creates an algorithm from its name.

    Args:
      name: A key of `NAMES`.
      gossip: The gossip operator.
      learning_rate: The learning rate γ, a number or an optax schedule.
      **fields: The algorithm's hyperparameters. Values of None are ignored. `scale_to_nodes` and
        `delayed` may be False even if the algorithm lacks them.

    Returns:
      An optax transform. Call its `update` inside a function that runs on each node, such as one
      wrapped by `nodes.simulate` or `nodes.on_mesh`.

    Raises:
      ValueError: If the name is unknown, or a hyperparameter is invalid for this algorithm.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> from jaxdec.algorithms import by_name
      >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(4))
      >>> tx = by_name("decentlam", gossip, learning_rate=0.1, momentum=0.8)
      >>> tx.init(jnp.ones(2)).inner.velocity.tolist()
      [0.0, 0.0]
    """
    given = {field: value for field, value in fields.items() if value is not None}
    for switch in "scale_to_nodes", "delayed":
        if given.get(switch) is False and name in NAMES and default_of(name, switch) is None:
            del given[switch]
    factory = errors.lookup("algorithm", NAMES, name, given, given=2)
    return factory(gossip, learning_rate, **given)


def default_of(name: str, field: str) -> Any:
    """Looks up the default value of an algorithm's hyperparameter.

    Args:
      name: A key of `NAMES`.
      field: The name of the hyperparameter.

    Returns:
      The default, or None if the algorithm has no such hyperparameter.

    Examples:
      >>> from jaxdec.algorithms import default_of
      >>> default_of("decentlam", "momentum"), default_of("dsgd", "momentum")
      (0.9, None)
    """
    parameter = inspect.signature(NAMES[name]).parameters.get(field)
    return None if parameter is None else parameter.default


def counterpart(name: str, options: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns the arguments of `allreduce` that select an algorithm's SGD or Adam, if it has one.

    Args:
      name: The algorithm's name.
      options: Its hyperparameters. Those that are missing or None have their defaults.

    Examples:
      >>> counterpart("dsgd", {}), counterpart("muon", {})
      ({'optimizer': 'momentum', 'momentum': 0.0}, None)
    """
    if name not in TABLE or TABLE[name].counterpart is None:
        return None
    optimizer = options.get("optimizer") or TABLE[name].counterpart
    if optimizer in LOCAL_MUON:
        return None
    if optimizer in ("adamw", "lamb"):
        return {"optimizer": optimizer}
    momentum = options.get("momentum")
    if momentum is None:
        momentum = MOMENTUM if name == "allreduce" else default_of(name, "momentum") or 0.0
    return {"optimizer": "lars" if options.get("lars") else optimizer, "momentum": momentum}


def waits_for_gradient(name: str, order: str | None = None) -> bool:
    """Tells whether an algorithm's messages depend on the gradient of the same step.

    Args:
      name: A key of `NAMES`.
      order: "awc" (adapt while communicating), "atc" (adapt, then combine), or None for the
        algorithm's default.

    Returns:
      True if communication has to wait for the gradient.

    Examples:
      >>> from jaxdec.algorithms import waits_for_gradient
      >>> waits_for_gradient("decentlam"), waits_for_gradient("decentlam", order="awc")
      (True, False)
    """
    return name not in ("awc_dmsgd", "dsgd_ac") and (order or default_of(name, "order")) != "awc"


def bytes_sent(
    name: str,
    gossip: Gossip,
    params: optax.Params,
    phase: int,
    *,
    compressor: str | None = None,
    keep: float | None = None,
) -> float:
    """Counts the bytes that a node sends in one step of an algorithm.

    Args:
      name: A key of `NAMES`.
      gossip: The gossip operator.
      params: One node's parameters.
      phase: The step number, which selects the mixing matrix.
      compressor: The name of the compressor, for `choco` and `deep_squeeze`.
      keep: The fraction of entries that the compressor sends.

    Returns:
      The number of bytes, averaged over nodes.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> from jaxdec.algorithms import bytes_sent
      >>> gossip, x = jaxdec.Gossip(jaxdec.topology.ring(8)), jnp.zeros(100)
      >>> [bytes_sent(name, gossip, x, 0) for name in ("dmsgd", "da_dmsgd", "allreduce")]
      [800.0, 1600.0, 700.0]
    """
    row = TABLE[name]
    if not row.models_sent:
        return bytes_reduced(gossip, params, gossip.topology.n)
    if row.compresses:
        return gossip.bytes_sent(params, phase, wire.compressor(compressor, keep))
    if row.has_references and gossip.few_bits:
        return references.bytes_sent(gossip, params, phase)
    if row.push_sum and gossip.topology.column_stochastic:
        params = params, jax.ShapeDtypeStruct((), jax.numpy.result_type(float))  # The weight.
    return row.models_sent * gossip.bytes_sent(params, phase)
