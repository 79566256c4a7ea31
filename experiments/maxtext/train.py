"""Runs MaxText's trainer with gossip in int2, or a delayed all-reduce, between its replicas.

Run: python -m experiments.maxtext.train [--scale_to_nodes | --delayed] CONFIG.yml key=value ...

The other arguments are MaxText's. It has no hooks, so `main` wraps some of its functions.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import jax
import numpy as np
import optax
from absl import app, flags
from etils import epath
from flax import nnx
from maxtext.common import checkpointing, train_state_nnx
from maxtext.optimizers import optimizers
from maxtext.trainers.pre_train import train
from maxtext.utils import max_logging, maxtext_utils, train_utils

import jaxdec

SCALE_TO_NODES = flags.DEFINE_bool(
    "scale_to_nodes", False, "Convert the settings of AdamW, which are all-reduce's, for the nodes."
)
DELAYED = flags.DEFINE_bool("delayed", False, "Use the delayed all-reduce in int4, not gossip.")
flags.mark_bool_flags_as_mutual_exclusive([SCALE_TO_NODES, DELAYED])
MOMENTUM = 0.95
# These arguments divide the batch among the nodes. MaxText adds the rule to its own.
ROWS = (
    "logical_axis_rules=[[rows,[node,stage,fsdp,fsdp_transpose,expert]]]",
    "input_data_sharding_logical_axes=[rows,activation_norm_length]",
)


def check(config: Any, delayed: bool) -> None:
    """Refuses the features of MaxText that bring their own steps, batches or checkpoints."""
    used = {
        "compiled_trainstep_file": config.compiled_trainstep_file,
        "elastic_enabled": config.elastic_enabled,
        "enable_diloco": config.enable_diloco,
        "enable_emergency_checkpoint": config.enable_emergency_checkpoint,
        "enable_multi_tier_checkpointing": config.enable_multi_tier_checkpointing,
        "eval_ragged_buffer_factor": config.eval_ragged_buffer_factor > 0,
        "expansion_factor_real_data": config.expansion_factor_real_data > 1,
        "lora.enable_lora": config.lora.enable_lora,
        "moe_dropless_fallback=step": config.moe_dropless_fallback == "step",
        "per_device_batch_size below 1": config.per_device_batch_size < 1,
        "eval_per_device_batch_size below 1": 0 < config.eval_per_device_batch_size < 1,
        "warmup_programs_in_init": config.warmup_programs_in_init,
    }
    if delayed:
        used |= {
            # These change the parameters by what only one node has seen.
            "routed_bias_update_rate with --delayed": config.routed_bias_update_rate > 0,
            "skip_step_on_spikes with --delayed": config.skip_step_on_spikes,
            "use_qk_clip with --delayed": config.use_qk_clip,
            # The frozen parameters would be sent.
            "trainable_parameters_mask with --delayed": config.trainable_parameters_mask,
        }
    if refused := [name for name, is_used in used.items() if is_used]:
        raise SystemExit(f"error: this example does not support {refused[0]}; use the default")


def make_nodes(mesh: jax.sharding.Mesh, delayed: bool) -> jaxdec.Nodes:
    """Makes a node of each index of MaxText's axis "data", which is left with size 1."""
    if mesh.shape["data"] == 1:
        raise SystemExit(
            "error: the mesh has data=1, so there is only one node; raise dcn_data_parallelism, "
            "or on one host ici_data_parallelism"
        )
    devices = np.swapaxes(mesh.devices[None], 0, 1 + mesh.axis_names.index("data"))
    types = mesh.axis_types[0], *mesh.axis_types
    mesh = jax.sharding.Mesh(devices, ("node", *mesh.axis_names), types)
    if delayed:
        return jaxdec.Nodes(mesh, jaxdec.topology.complete(len(devices)), wire_dtype="int4")
    pairs = jaxdec.topology.one_peer_exponential(len(devices), symmetric=True)
    return jaxdec.Nodes(mesh, pairs, wire_dtype="int2")


def node_adamw(nodes: int, rate: Any, *, weight_decay: float, mask: Any, **adam: Any) -> Any:
    """Returns `optax.adamw` with the rule for n nodes. Both have the same state."""
    return optax.chain(
        jaxdec.algorithms.scale_by_node_adam(nodes, **adam),
        optax.add_decayed_weights(weight_decay, mask),
        optax.scale_by_learning_rate(rate),
    )


def to_linen_checkpoint_dict(theirs: Callable, state: dict[str, Any]) -> dict[str, Any]:
    """Leaves only the state of MaxText's own optimizer in that of the delayed all-reduce."""
    optimizer = state["optimizer"]
    plain = optimizer["opt_state"]["wrapped_state"][1]  # It follows the clipping.
    return theirs(state | {"optimizer": optimizer | {"opt_state": plain}})


def from_linen_checkpoint_dict(theirs: Callable, saved: dict[str, Any]) -> dict[str, Any]:
    """Undoes `to_linen_checkpoint_dict`. MaxText initializes what a checkpoint lacks."""
    state = theirs(saved)
    if "opt_state" in (optimizer := state.get("optimizer", {})):
        optimizer["opt_state"] = {"wrapped_state": {1: optimizer["opt_state"]}}
    return state


def abstract(tree: Any) -> Any:
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), tree)


class Run:
    """Holds the nodes' state for MaxText's steps and checkpoints.

    A method with the argument `theirs` wraps the function of MaxText that has its name.
    """

    def __init__(self, scale_to_nodes: bool = False, delayed: bool = False) -> None:
        self.scale_to_nodes, self.delayed = scale_to_nodes, delayed
        self.state = None  # Stacked. MaxText creates or loads one model before the first step.
        self.mean_model = None  # Stacked, and kept for all batches of an evaluation.

    def get_mesh_from_config(self, theirs: Callable, config: Any, *args: Any) -> jax.sharding.Mesh:
        check(config, self.delayed)
        self.nodes = make_nodes(theirs(config, *args), self.delayed)
        return self.nodes.mesh

    def get_optimizer(self, theirs: Callable, config: Any, *args: Any, **kwargs: Any) -> Any:
        if self.delayed:
            norm = config.gradient_clipping_threshold
            clip = optax.clip_by_global_norm(norm) if norm > 0 else optax.identity()
            tx = optax.chain(clip, theirs(config, *args, **kwargs))
            return jaxdec.algorithms.delayed_allreduce(tx, self.nodes.gossip)
        if not self.scale_to_nodes:
            return theirs(config, *args, **kwargs)
        if config.opt_type != "adamw":
            raise SystemExit(
                f"error: --scale_to_nodes does not apply to opt_type={config.opt_type}; leave it "
                "out, or set opt_type=adamw"
            )
        with mock.patch.object(optax, "adamw", functools.partial(node_adamw, self.nodes.n)):
            return theirs(config, *args, **kwargs)

    def of_node(self, config: Any) -> Any:
        """Returns the config of a node's step, which clips the gradient before the optimizer."""
        if self.delayed:  # The optimizer clips the mean gradient instead.
            return config.replace(gradient_clipping_threshold=0.0)
        if not self.scale_to_nodes:
            return config
        norm = config.gradient_clipping_threshold * self.nodes.n**0.5
        return config.replace(gradient_clipping_threshold=norm)

    def jit_train_and_eval_step(self, theirs: Callable, *args: Any) -> tuple[Callable, Any]:
        config, graph, _, state, shardings, train_step, eval_step, eval_data, of_params = args
        nodes, shapes = self.nodes, abstract(state)

        def evaluate_model(model: nnx.State, batch: Any) -> tuple[nnx.State, Any]:
            return model, eval_step(graph, config, nnx.State({**shapes, "model": model}), batch)

        def params(state: nnx.State) -> nnx.State:
            return nnx.filter_state(state.model, nnx.Param)

        step = functools.partial(train_step, graph, self.of_node(config), shardings, of_params)
        if self.delayed:
            self.step = nodes.jit(step)
        else:
            self.step = nodes.jit(step, params, gossip_momentum=MOMENTUM)
        self.eval_step = nodes.jit(evaluate_model)
        # MaxText compiles both steps before it calls them.
        stacked = nodes.stack(shapes)
        training, evaluation = functools.partial(self.train), functools.partial(self.evaluate)
        training.lower = lambda _, batch: self.step.lower(stacked, batch, phase=0)
        evaluation.lower = lambda _, batch: self.eval_step.lower(stacked.model, batch, phase=None)
        return training, evaluation if eval_data else None

    def train(self, state: nnx.State, batch: Any) -> tuple[nnx.State, Any]:
        if self.state is None:
            self.start(state)
        self.mean_model = None
        self.state, metrics = self.step(self.state, batch, phase=self.updates)
        self.updates += 1
        return self.state, _of_all_nodes(metrics)

    def evaluate(self, state: nnx.State, batch: Any) -> Any:
        if self.mean_model is None:
            self.mean_model = self.nodes.stack(self.mean(state.model))
        self.mean_model, metrics = self.eval_step(self.mean_model, batch, phase=None)
        return _of_all_nodes(metrics)

    def mean(self, state: nnx.State) -> nnx.State:
        """Returns the mean in MaxText's dtypes, also of counters that differ between nodes."""
        mean = self.nodes.mean(state)
        return jax.tree.map(
            lambda m, x: m if m.dtype == x.dtype else m.astype(x.dtype), mean, state
        )

    def start(self, state: nnx.State) -> None:
        """Gives each node its own saved state, or else a copy of MaxText's."""
        self.updates = int(state.optimizer.step[...])
        self.state = self.nodes.stack(state)
        for x in jax.tree.leaves(state):
            x.delete()  # MaxText keeps a reference, because it expects a donation.
        saved = self.updates - 1
        folder = self.manager and self.manager.directory / str(saved)
        if folder and folder.exists():
            self.check_rule(folder)
        if not folder or not (folder / self.item).exists():
            max_logging.log(f"jaxdec: {self.nodes.n} nodes start from one model")
            return
        self.state = abstract(self.state)
        self.step.reset(self.state)
        own = self.manager.load_checkpointables(saved, {self.item: self.own()})[self.item]
        self.state = jax.tree.unflatten(jax.tree.structure(self.state), own["state"])
        self.step.buffers = own["buffers"]
        max_logging.log(f"jaxdec: {self.nodes.n} nodes resume with their own states")

    def check_rule(self, folder: epath.Path) -> None:
        """Refuses to resume from nodes that had the other value of `scale_to_nodes`."""
        if self.delayed or not any(folder.glob("nodes_*")):  # All-reduces suit both values.
            return
        saved = checkpointing.load_checkpoint_metadata(str(folder)).get("scale_to_nodes", False)
        if saved != self.scale_to_nodes:
            raise SystemExit(
                f"error: {folder} was saved with scale_to_nodes={saved}, so the size of the steps "
                f"would change; {'pass' if saved else 'leave out'} --scale_to_nodes, or load it "
                "into a new run with load_full_state_path"
            )

    @property
    def item(self) -> str:
        """The name under which a checkpoint holds `own()`."""
        return f"{'delayed' if self.delayed else 'nodes'}_{self.nodes.n}"

    def own(self) -> dict[str, Any]:
        return {"state": jax.tree.leaves(self.state), "buffers": self.step.buffers}

    def create_checkpoint_manager(self, theirs: Callable, *args: Any) -> Any:
        self.manager = theirs(*args)
        if self.manager:
            _wrap(self.manager, "save_checkpointables_async", self.save)
        return self.manager

    def save(self, write: Callable, step: int, items: dict[str, Any], **options: Any) -> Any:
        """Saves the mean where plain MaxText reads it, and the nodes' own states beside it."""
        mean = train_state_nnx.to_checkpoint_dict(self.mean(self.state))
        options["custom_metadata"] |= {"scale_to_nodes": self.scale_to_nodes}
        return write(step, items | {"items": mean, self.item: self.own()}, **options)

    def maybe_save_checkpoint(
        self, theirs: Callable, manager: Any, state: nnx.State, config: Any, data: Any, *step: int
    ) -> None:
        # The last save reads its step from the state.
        theirs(manager, state if step else self.mean(state), config, data, *step)


@jax.jit
def _of_all_nodes(metrics: Any) -> Any:
    def reduce(path: Any, x: jax.Array) -> jax.Array:
        return x.sum(0) if "/total_" in jax.tree_util.keystr(path) else x.mean(0)

    return jax.tree.map_with_path(reduce, metrics)


def _wrap(owner: Any, name: str, ours: Callable) -> None:
    setattr(owner, name, functools.partial(ours, getattr(owner, name)))


def main(argv: Sequence[str]) -> None:
    run = Run(SCALE_TO_NODES.value, DELAYED.value)
    _wrap(maxtext_utils, "get_mesh_from_config", run.get_mesh_from_config)
    _wrap(optimizers, "get_optimizer", run.get_optimizer)
    _wrap(train_utils, "jit_train_and_eval_step", run.jit_train_and_eval_step)
    _wrap(train_utils, "create_checkpoint_manager", run.create_checkpoint_manager)
    _wrap(checkpointing, "maybe_save_checkpoint", run.maybe_save_checkpoint)
    if run.delayed:
        _wrap(train_state_nnx, "to_linen_checkpoint_dict", to_linen_checkpoint_dict)
        _wrap(train_state_nnx, "from_linen_checkpoint_dict", from_linen_checkpoint_dict)
    train.main([*argv, *ROWS])


if __name__ == "__main__":
    app.run(main)
