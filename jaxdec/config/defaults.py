"""The default value and the help text of every config field."""

import functools
from typing import Any

from ml_collections import ConfigDict, FieldReference
from ml_collections.config_dict import placeholder

MAX_EVAL_BATCH = 1000
USUAL_GRAPH = "one_peer_exponential"


class Automatic(int):
    """The value of `local_steps` that is written "auto". See `automatic`.

    It is an integer, so that the field keeps its type and other fields can be computed from it.
    """

    def __repr__(self) -> str:
        return "auto"


AUTO = Automatic(16)


class _LocalStepsField(FieldReference):
    """An optional integer field that also accepts "auto"."""

    def set(self, value: Any, type_safe: bool = True) -> None:
        super().set(AUTO if isinstance(value, str) and value == "auto" else value, type_safe)


class _AnyType(FieldReference):
    """A field that takes the type of its value, for a registered function's option of its name."""

    def set(self, value: Any, type_safe: bool = True) -> None:
        if isinstance(value, FieldReference):
            self._field_type = value.get_type()
        elif value is not None:
            self._field_type = type(value)
        super().set(value, type_safe)


# Dotted name: (default, text for `--help=all`). A type in place of the default declares an
# optional field of that type, which defaults to None. `ConfigDict` declares a group of fields.
FIELDS: dict[str, tuple[object, str]] = {
    "mode": ("train", "'train', or 'evaluate' to evaluate the newest checkpoint in the workdir."),
    "seed": (0, "Seed for the initial weights, data partition and batch order."),
    "nodes": (8, "Number of nodes. Each has its own replica of the model."),
    "steps": (1000, "Number of training steps."),
    "batch_size": (
        128,
        "Global batch size, a multiple of nodes × accumulate. For translation it counts tokens.",
    ),
    "accumulate": (1, "Number of microbatches per step (gradient accumulation)."),
    "node_microbatches": (
        object,
        "Each node's share of the nodes × accumulate microbatches of a step, for GPUs of unequal "
        "speed: counts such as (2, 6, 5, 7), or 'measured' to time the devices at every start. "
        "None gives equal shares.",
    ),
    "engine": (
        "spmd",
        "'spmd' trains all nodes synchronously in one XLA program. 'host' is synchronous too, "
        "with one MPI process per node. 'async' runs asynchronous workers that average in pairs "
        "(AD-PSGD), and needs a connected bipartite topology. 'peers' trains with local steps on "
        "machines that join and leave, and meet at the hub in $JAXDEC_HUB.",
    ),
    "lift": (
        "auto",
        "Execution mode: 'simulate' puts all nodes on one device, 'mesh' divides them among the "
        "devices, and 'auto' uses a mesh if each node gets a device, or if accelerators can share "
        "the nodes equally and the model is not tiny.",
    ),
    "vmapped": (
        bool,
        "Whether simulated nodes run under jax.vmap (True) or separately on all cores (False). "
        "None chooses by the amount of work per node.",
    ),
    "wire_dtype": (
        str,
        "Format of gossip messages: 'bfloat16', 'float16', or 'int8' with stochastic rounding. "
        "'int4' and 'int2' send differences from references, on an undirected graph, or the "
        "updates of diloco. allreduce takes 'bfloat16' or 'int4'. "
        "None keeps the dtype of the parameters.",
    ),
    "gossip_momentum": (
        float,
        "Momentum on gossip, such as 0.95, which keeps the nodes closer together "
        "(decentralized_adamw, or an optax transform). It costs a copy of the model in bfloat16.",
    ),
    "wire_compression": (
        False,
        "Compress messages losslessly, for slow links with engine 'host'. Saves about 15 % (31 % "
        "with bfloat16).",
    ),
    "allow_unstable": (False, "Allow an algorithm on a topology where it is unstable."),
    "max_executables": (
        16,
        "Limit on compiled steps. On a mesh, each gossip round needs one. Elastic runs "
        "have no limit.",
    ),
    "participation": (
        1.0,
        "Fraction of the nodes that train and communicate in a round. They are drawn at random.",
    ),
    "weight_nodes": (
        "equal",
        "How much each node's loss counts: 'equal', or 'examples' for its number of training "
        "examples, which minimizes the loss of the pooled data.",
    ),
    "scored_nodes": (
        object,
        "The nodes that count in the mean model, the scores, the logged loss, consensus and the "
        "check for divergence, such as (0, 1, 2). The others still train and send. None means all.",
    ),
    "mesh": (
        ConfigDict,
        "Sizes of the device mesh axes. Their product is the number of devices, and node × local "
        "must equal nodes. Engine 'async' supports only data.",
    ),
    "mesh.node": (int, "Number of hosts in hierarchical gossip. None means nodes / local."),
    "mesh.local": (1, "Nodes per host in hierarchical gossip."),
    "mesh.data": (1, "Devices per node for data parallelism."),
    "mesh.model": (1, "Devices per node over which the parameters are sharded."),
    "model_parallel": (
        "fsdp",
        "How mesh.model is used: 'fsdp' for fully sharded data parallelism, or 'tensor' for "
        "tensor parallelism.",
    ),
    "compiler_options": (str, "Extra XLA options, as 'name=value,name=value'."),
    "disable_passes": (
        str,
        "Optimizations to turn off, as 'name,name' or 'all'. An unknown name lists the choices.",
    ),
    "deterministic": (
        False,
        "Use only deterministic GPU operations in training and evaluation. They are slower, but a "
        "run on GPUs needs them to repeat, resume or replay bitwise.",
    ),
    "scale_float16_loss": (
        True,
        "Use dynamic loss scaling if the backward pass computes in float16. Turn it off if you "
        "scale the loss yourself, or clip gradients in a custom_vjp.",
    ),
    "asynchronous": (ConfigDict, "Options of engine 'async'."),
    "asynchronous.mode": (
        "delta",
        "'delta' applies gradients while an exchange is in progress. 'strict' waits for the "
        "exchange to finish.",
    ),
    "asynchronous.schedule": (
        "global",
        "Step count for the learning rate schedule: 'global' is the mean over all workers, and "
        "'local' is each worker's own.",
    ),
    "asynchronous.slow_factor": (1.0, "Slows worker 0 by this factor, to emulate a straggler."),
    "clock": (ConfigDict, "The simulated cluster of `jaxdec simulate` and of `fit(clock=...)`."),
    "clock.enabled": (False, "Whether time is virtual. `clock=` and `jaxdec simulate` set this."),
    "clock.method": (
        str,
        "Method to simulate: 'ad_psgd', 'parameter_server' (A-PSGD), 'allreduce' (needs algorithm "
        "'allreduce'), 'dpsgd' (synchronous gossip) or 'wait_free' (as in SWIFT). None takes "
        "'ad_psgd' for engine='async', and otherwise follows the algorithm.",
    ),
    "clock.preset": (
        str,
        "Name of a predefined cluster that overrides the fields below. An unknown name lists the "
        "choices.",
    ),
    "clock.timing_only": (False, "Simulate only the timing, without training or reading data."),
    "clock.seconds": (
        0.1,
        "Mean seconds per gradient. For worker 0 it is multiplied by asynchronous.slow_factor.",
    ),
    "clock.spread": (0.0, "Coefficient of variation of the lognormal time per gradient."),
    "clock.measured": (
        str,
        "A .npy or text file of measured seconds per gradient, used instead of random times. "
        "Workers cycle through it from different offsets.",
    ),
    "clock.pause_probability": (0.0, "Probability that a worker pauses during a gradient."),
    "clock.pause_seconds": (0.0, "Duration of a pause."),
    "clock.latency": (1e-4, "Latency of a transfer in seconds."),
    "clock.bandwidth": (1.25e9, "Bandwidth of a host in bytes per second and direction."),
    "clock.workers_per_host": (1, "Number of workers that share a network interface."),
    "clock.slow_link": (1.0, "Divides the bandwidth of worker 0's host by this factor."),
    "clock.traffic_share": (0.0, "Fraction of the bandwidth used by bursts of other traffic."),
    "clock.traffic_seconds": (1.0, "Mean duration of those bursts and of the gaps between them."),
    "clock.model_bytes": (float, "Message size in bytes. None uses the size of the model."),
    "clock.bucket_bytes": (
        25e6,
        "Size of the gradient buckets that 'allreduce' sends during the backward pass, as in "
        "PyTorch DDP. With inf, everything is sent after the backward pass.",
    ),
    "topology": (
        ConfigDict,
        "The communication graph. Fields after mean_every apply to the topologies in parentheses, "
        "and None selects the topology's default.",
    ),
    "topology.name": (
        str,
        "Name of the graph, such as 'ring'. An unknown name lists the choices. None selects "
        "one_peer_exponential, unless the method needs another.",
    ),
    "topology.lazy": (False, "Use the mixing matrix (I + W)/2 instead of W."),
    "topology.drop_probability": (float, "Probability that a link fails in a round."),
    "topology.redraw": (
        str,
        "Draw a random graph and its failing links from the run's seed, once ('run') or for each "
        "step ('step'). With None, they depend only on topology.seed.",
    ),
    "topology.mean_every": (
        int,
        "Steps between global averages. None means never, or 12 for slowmo, which needs them.",
    ),
    "topology.symmetric": (
        bool,
        "Pair nodes by XOR (one_peer_exponential), or link both ways (equi_static). With gossip "
        "in 'int2' or 'int4', None means pairs, or base_k unless nodes is a power of two.",
    ),
    "topology.local": (int, "Nodes per host (alternating_exponential_ring, hierarchical)."),
    "topology.outer": (str, "Name of the graph between hosts (hierarchical)."),
    "topology.rows": (int, "Number of rows (grid, torus)."),
    "topology.k": (int, "Maximum number of neighbours per round (base_k, equi_static)."),
    "topology.period": (
        int,
        "Number of rounds before they repeat (random_matching, equi_dynamic, failing links).",
    ),
    "topology.bipartite": (bool, "Match even nodes only with odd nodes (random_matching)."),
    "topology.probability": (float, "Probability of each edge (erdos_renyi, random_directed)."),
    "topology.seed": (int, "Seed for the choice of links (random graphs, failing links)."),
    "topology.matrices": (
        str,
        "A .npy file of mixing matrices with shape [n, n] or [period, n, n] (from_matrices).",
    ),
    "topology.file": (str, "An edge list, a GraphML file or a GML file (from_file)."),
    "topology.directed": (bool, "Whether the file's edges are one-way (from_file)."),
    "topology.weighted": (bool, "Whether to use the file's edge weights (from_file)."),
    "topology.graph": (str, "A graph that was passed to fit as an object, saved as JSON (custom)."),
    "algorithm": (
        ConfigDict,
        "The decentralized optimizer. Fields after learning_rate apply to the algorithms that "
        "accept them, and None selects the algorithm's default.",
    ),
    "algorithm.name": (
        "decentralized_adamw",
        "Name of the algorithm, such as 'dsgd'. An unknown name lists the choices.",
    ),
    "algorithm.learning_rate": (1e-3, "Peak learning rate γ of the schedule."),
    "algorithm.weight_decay": (
        float,
        "Weight decay λ. The Adam and Muon variants subtract γ λ X from the weights X in each "
        "step. The SGD variants add λ X to the gradient, so it enters their momentum.",
    ),
    "algorithm.l2": (
        float,
        "Coefficient λ of an L2 penalty λ/2 ‖X‖², whose gradient enters the moments (Adam "
        "variants, allreduce).",
    ),
    "algorithm.decay": (
        str,
        "Parameters to decay: 'all', or 'matrices' for those with at least two axes, which include "
        "norm scales and biases that are stacked over layers.",
    ),
    "algorithm.clip_norm": (float, "Clips each node's gradient to this global norm."),
    "algorithm.order": (
        str,
        "'awc' gossips while the gradient is computed, and 'atc' gossips after the update (dsgd, "
        "decentlam, choco, Adam variants).",
    ),
    "algorithm.momentum": (float, "Momentum β (SGD variants, muon, muon_adamw)."),
    "algorithm.adam_for": (
        str,
        "Regular expression for the paths of embeddings and the output layer (muon_adamw).",
    ),
    "algorithm.adam_scale": (float, "Adam's learning rate as a multiple of Muon's (muon_adamw)."),
    "algorithm.embedding_scale": (
        float,
        "Further factor on the learning rate of embeddings and the output layer (muon_adamw).",
    ),
    "algorithm.matrix_axes": (
        str,
        "Axes of parameters that Muon cannot recognize, as in 'qkv:ioo gains:adam': a regular "
        "expression for paths, and i (input), o (output) or s (stack) per axis (muon, muon_adamw).",
    ),
    "algorithm.dtype": (
        str,
        "'bfloat16' or 'float32' for Muon's matrix products; by default, as the model computes.",
    ),
    "algorithm.mu": (float, "Decay μ of the momentum estimate (qg_dmsgd)."),
    "algorithm.nesterov": (bool, "Use Nesterov momentum (decentlam)."),
    "algorithm.lars": (bool, "Use layer-wise adaptive learning rates, LARS (decentlam)."),
    "algorithm.rescale_momentum": (
        bool,
        "Let a new learning rate also scale the accumulated momentum, as in the paper; on by "
        "default (decentlam).",
    ),
    "algorithm.slow_momentum": (float, "Momentum β of the outer steps (slowmo)."),
    "algorithm.slow_learning_rate": (float, "Learning rate α of the outer steps (slowmo)."),
    "algorithm.window": (int, "Steps of gradients per moment update (accumulated_adamw)."),
    "algorithm.b1": (float, "Decay β₁ of the first moment (Adam variants)."),
    "algorithm.b2": (float, "Decay β₂ of the second moment (Adam variants)."),
    "algorithm.eps": (float, "Constant ε added to the denominator (Adam variants)."),
    "algorithm.scale_to_nodes": (
        bool,
        "Take learning_rate, weight_decay, clip_norm and b2 to be all-reduce's, and convert them "
        "for the number of nodes (decentralized_adamw).",
    ),
    "algorithm.consensus_rate": (
        float,
        "Gossip step size α in (0, 1], required by choco and deep_squeeze. Use 0.3 for choco with "
        "top_k and keep=0.1.",
    ),
    "algorithm.consensus_power": (
        float,
        "Gossip is scaled by this power of the learning rate's decay (dsgd_ac).",
    ),
    "algorithm.consensus_start": (int, "Step from which gossip is scaled (dsgd_ac)."),
    "algorithm.consensus_floor": (float, "Lower limit of that scale (dsgd_ac)."),
    "algorithm.compressor": (
        str,
        "'top_k', 'random_k', 'int8', or None for no compression (choco, deep_squeeze).",
    ),
    "algorithm.keep": (float, "Fraction of the entries that top_k and random_k send."),
    "algorithm.optimizer": (
        str,
        "'momentum', 'lars', 'lamb', 'adamw', 'muon' or 'muon_adamw' (allreduce).",
    ),
    "algorithm.delayed": (
        bool,
        "Average gradients one step late, so that in int4 the transfers overlap with the whole "
        "step (allreduce).",
    ),
    "local_steps": (
        int,
        "Steps between exchanges. If set, the algorithm runs without communication, and the outer "
        "optimizer combines the nodes. None gossips in every step. With 'auto', peers measure "
        f"their steps and links, and other engines take {AUTO:d}.",
    ),
    "outer": (
        ConfigDict,
        "The outer optimizer and exchanges of local_steps. None selects the optimizer's default.",
    ),
    "outer.name": (
        "nesterov",
        "'nesterov', 'diloco', 'sparseloco', 'local_sgd', 'fedavg', 'noloco', 'gasloc', or any "
        "algorithm.",
    ),
    "outer.delay": (0, "Steps until an exchange takes effect, at most local_steps."),
    "outer.fragments": (1, "Number of groups of parameters that are exchanged in turn."),
    "outer.learning_rate": (float, "Outer learning rate η. It does not follow the schedule."),
    "outer.momentum": (float, "Outer momentum μ. For sparseloco, the decay of its error buffer."),
    "outer.weights": (
        str,
        "How peers count in the mean: 'work' by their steps (diloco's default), 'equal' "
        "(sparseloco's), or 'examples' by the sizes of their datasets.",
    ),
    "outer.hub_gb_per_hour": (
        float,
        "With local_steps='auto', the most gigabytes of exchanges that the hub sends per hour.",
    ),
    "outer.join_warmup_steps": (
        int,
        "If set, a peer that joins starts its inner optimizer afresh, and warms it up over this "
        "many steps. None copies that optimizer's state too.",
    ),
    "outer.checkpoint_minutes": (
        float,
        "Minutes between checkpoints on the peers' hub. None follows checkpoint_every.",
    ),
    "outer.consensus_rate": (float, "Gossip step size α in (0, 1] (choco, deep_squeeze)."),
    "outer.compressor": (str, "'top_k', 'random_k' or 'int8' (choco, deep_squeeze)."),
    "outer.keep": (float, "Fraction of the entries that sparseloco, top_k and random_k send."),
    "schedule": (ConfigDict, "The learning rate schedule."),
    "schedule.name": (
        "constant",
        "Shape after the warm-up: 'constant', 'cosine', 'linear', 'inverse_sqrt' or 'steps'.",
    ),
    "schedule.warmup_steps": (0, "Length of the linear warm-up from zero."),
    "schedule.end": (0.0, "Final rate of 'cosine' and 'linear', as a fraction of the peak."),
    "schedule.boundaries": ((), "Steps at which 'steps' divides the learning rate by 10."),
    "data": (
        ConfigDict,
        "The dataset and its partition over nodes. Fields after validation_split apply to the "
        "datasets in parentheses, and None selects the dataset's default.",
    ),
    "data.name": (
        "digits",
        "Name of a built-in dataset, or of an image dataset that TFDS has prepared. An unknown "
        "name lists the choices.",
    ),
    "data.data_dir": (
        str,
        "Folder of prepared datasets. Defaults to $TFDS_DATA_DIR, or else ~/tensorflow_datasets.",
    ),
    "data.partition": (
        "iid",
        "How examples are assigned to nodes: 'iid', 'dirichlet', 'by_class' or 'by_file'. "
        "'reshuffled' is like 'iid', but deals all examples anew in each epoch.",
    ),
    "data.alpha": (float, "Concentration of 'dirichlet'. Smaller values make nodes differ more."),
    "data.synthetic": (
        False,
        "Use random data of the dataset's shapes, which needs no files. The loss means nothing.",
    ),
    "data.workers": (
        int,
        "Processes that read examples for each training process, from copies of the dataset. "
        "None uses them only to decode images on disk, and 0 never. It may change on resume.",
    ),
    "data.validation_split": (
        float,
        "Fraction at the end of the training set, or of each node's own, that is held out and "
        "evaluated instead of the test set. With any fraction, translation evaluates its own "
        "validation split.",
    ),
    "data.context": (int, "Tokens per example (text datasets), or per packed row (conversations)."),
    "data.pack": (
        int,
        "Packs several sentence pairs into each training row of this many tokens. None batches "
        "pairs of similar length (translation).",
    ),
    "data.files": (
        str,
        "JSON, Parquet, CSV or text files, folders or glob patterns, separated by commas "
        "(conversations).",
    ),
    "data.test_files": (
        str,
        "Test records. None takes the validation or test split of data.files, or else holds out "
        "5 % (conversations).",
    ),
    "data.columns": (
        str,
        "Maps the files' columns to prompt, completion, system, messages or text, as in "
        "'Frage=prompt,Antwort=completion' (conversations).",
    ),
    "data.chat_template_kwargs": (
        str,
        "Variables of the chat template as a JSON object, such as enable_thinking (conversations).",
    ),
    "data.whole_conversations": (
        bool,
        "Keep each conversation in one example, even if the chat template then shows an answer "
        "another prompt than in generation (conversations).",
    ),
    "data.folder": (str, "Subfolder of data_dir with train.bin and test.bin (tokens)."),
    "data.vocabulary": (
        int,
        "Vocabulary size (tokens). None takes the one that the folder records.",
    ),
    "data.augment": (
        bool,
        "Apply random crops and flips in training (image datasets). By default, only cifar10 and "
        "images of several sizes do.",
    ),
    "data.crop": (
        int,
        "Side of the images in pixels, by default 224 unless all have one size (imagenet2012, "
        "which is always evaluated at 224; class folders; other images of TFDS).",
    ),
    "label_smoothing": (0.0, "Label smoothing of the training loss, in [0, 1)."),
    "model": (
        ConfigDict,
        "The built-in model. Fields after name apply to the models in parentheses, and None "
        "selects the model's default.",
    ),
    "model.name": ("mlp", "Name of the model, such as 'cnn'. An unknown name lists the choices."),
    "model.pretrained": (
        str,
        "Hugging Face Hub name or folder of a language model or a PEFT adapter to start from "
        "(gpt). It determines the architecture.",
    ),
    "model.revision": (
        str,
        "Branch, tag or commit of model.pretrained. None uses the workdir's, or else 'main'.",
    ),
    "model.base": (
        str,
        "If model.pretrained is an adapter: the model to apply it to. None takes the one it names.",
    ),
    "model.lora_rank": (
        int,
        "Rank of the LoRA adapters of model.pretrained. 0 or None trains all parameters.",
    ),
    "model.quantize": (
        str,
        "Store the frozen matrices of model.pretrained as 'int8' or 'nf4'. It needs LoRA.",
    ),
    "model.hidden": (tuple, "Widths of the hidden layers (mlp)."),
    "model.channels": (tuple, "Output channels of each convolution (cnn)."),
    "model.dense": (int, "Width of the dense layer before the head (cnn)."),
    "model.kernel": (int, "Side of the convolution kernels (cnn)."),
    "model.width": (
        int,
        "Channels of the first stage (ResNets), or width of the residual stream (gpt, "
        "transformer).",
    ),
    "model.depth": (int, "Number of layers: 18, 34 or 50 (resnet)."),
    "model.width_factor": (float, "Channel multiplier (vgg16, mobilenet_v2, efficientnet_b0)."),
    "model.depth_factor": (float, "Multiplier for the number of blocks (efficientnet_b0)."),
    "model.count": (int, "Blocks per stage (resnet20, wide_resnet)."),
    "model.small_input": (
        bool,
        "Use a first layer for CIFAR-sized images (resnet, mobilenet_v2, efficientnet_b0).",
    ),
    "model.zero_scale": (bool, "Initialize the residual branches to zero (resnet)."),
    "model.layers": (
        int,
        "Number of blocks (gpt), or of encoder and of decoder blocks (transformer).",
    ),
    "model.heads": (int, "Number of attention heads (gpt, transformer)."),
    "model.mlp": (int, "Hidden width of the feed-forward layers (gpt, transformer)."),
    "model.kv_heads": (int, "Number of key-value heads, for grouped-query attention (gpt)."),
    "model.rope_base": (float, "Base of the rotary embeddings. Defaults to 10000 (gpt, 'llama')."),
    "model.tie_embeddings": (
        bool,
        "Share the input and output embeddings. Defaults to True (gpt).",
    ),
    "model.scan_layers": (
        bool,
        "Run the blocks in a loop, so that compile time does not grow with depth (gpt).",
    ),
    "model.flash_attention": (
        bool,
        "Use cuDNN's flash attention where it is supported. Defaults to True (gpt, transformer).",
    ),
    "model.style": (str, "Architecture: 'gpt2' or 'llama' (gpt)."),
    "model.vocabulary_multiple": (
        int,
        "Pads the vocabulary to a multiple of this, so that it can be sharded. 128 pads GPT-2's "
        "50257 tokens to 50304 (gpt).",
    ),
    "model.dropout": (float, "Dropout rate (gpt, transformer)."),
    "model.remat": (bool, "Enable gradient checkpointing of each block (gpt, transformer)."),
    "model.dtype": (
        str,
        "Compute dtype: 'float32' (the default), 'bfloat16', 'float16' with a dynamic loss scale, "
        "or 'auto' for bfloat16 on the devices that are fast at it.",
    ),
    "task": (
        ConfigDict,
        "Your own model, loss and data, from a Python file whose task(config) returns a "
        "jaxdec.Task. Set automatically if the --config file defines task.",
    ),
    "task.file": (str, "Path of the file. None uses the built-in dataset and model."),
    "task.source": (str, "Source code of the file, which is saved with the run."),
    "task.unread": (tuple, "Set automatically: the fields of your own that the task must read."),
    "log_every": (10, "Steps between records of the training metrics."),
    "eval_every": (100, "Steps between evaluations."),
    "eval_batch": (
        int,
        "Test examples per node and evaluation batch. None uses the size of a training "
        f"microbatch, or up to {MAX_EVAL_BATCH} if that needs little memory. If the metrics "
        "couple examples, it depends only on the model.",
    ),
    "eval_examples": (int, "Evaluate a fixed random subset of this size. None uses all examples."),
    "eval_pooled": (
        True,
        "Whether a function of sums in your loss, such as F1, is computed from the total sums of "
        "an iterator's test batches or the nodes' own test sets. False averages their values.",
    ),
    "eval_nodes": (
        bool,
        "Whether each node's model is evaluated on the shared test sets, besides the mean model. "
        "None does so except with all-reduce, whose nodes report the mean model's metrics.",
    ),
    "learned_state": (
        str,
        "What several nodes do with state that they compute from their batches, and that the "
        "training loss reads: 'shared' averages it whenever they exchange parameters, as for a "
        "codebook, and 'local' leaves each node its own, as for a recurrent carry.",
    ),
    "recalibrate_batches": (
        0,
        "Global training batches on which the mean model recomputes its batch statistics. "
        "With 0, it uses the mean of the nodes' statistics, or 10 batches if nodes are absent "
        "or the optimizer is schedule-free.",
    ),
    "checkpoint_every": (
        500,
        "Steps between checkpoints. One is also saved at the end and on SIGTERM.",
    ),
    "checkpoint_minutes": (
        float,
        "A checkpoint is also saved this many minutes after the previous one. Several synchronous "
        "processes notice that at the next logging step. Peers use outer.checkpoint_minutes.",
    ),
    "keep_every": (
        int,
        "Steps between milestones, which are checkpoints that are never deleted. Of the other "
        "checkpoints, only the latest two are kept.",
    ),
    "skip_batches": (
        tuple,
        "Two steps, such as (4000, 4200), or several such pairs. After the first step, the run "
        "continues with the batches that would have followed the second. Use it with restore, to "
        "avoid a loss spike. The steps are then those of the restored run, whose skips are kept.",
    ),
    "check_workdir": (
        True,
        "Refuse a workdir with another model, loss, optimizer or data, processes whose loss or "
        "optimizer differs, and a new peer of a finished run. False is never saved in the workdir.",
    ),
    "restore": (
        str,
        "Workdir of another run. Training starts from its newest checkpoint and step, or from the "
        "one named by WORKDIR/checkpoints/STEP.",
    ),
    "restore_rule": (
        "mean",
        "How to restore a checkpoint with a different number of nodes: 'mean' starts all nodes "
        "from the mean state, and 'nearest' copies the nearest saved node.",
    ),
    "elastic": (
        False,
        "Take the number of nodes from the job's devices or MPI processes. A workdir with a "
        "different number resumes according to restore_rule. With fewer nodes than the config's, "
        "accumulate is raised so that microbatches do not grow, unless the loss is your own or "
        "the model has batch statistics. Asynchronous workers go on without a lost one, even if "
        "it had its own data.",
    ),
    "profile_steps": (0, "Number of steps to trace with jax.profiler after compilation."),
    "watchdog_seconds": (
        60.0,
        "A multi-process job exits if one process is unresponsive for this long.",
    ),
    "wandb": (str, "Weights & Biases project to log to. None disables it."),
}


def default_config() -> ConfigDict:
    """Creates a config with every field at its default value.

    Returns:
      A new `ConfigDict`. `jaxdec train --help=all` describes its fields.

    Examples:
      >>> import jaxdec
      >>> config = jaxdec.default_config()
      >>> config.topology.name = "ring"
      >>> config.nodes
      8
    """
    config = ConfigDict()
    for path, (default, _) in FIELDS.items():
        group, _, name = path.rpartition(".")
        parent = config[group] if group else config
        if default is ConfigDict:
            parent[name] = {}
        elif path == "local_steps":
            parent[name] = _LocalStepsField(None, int)
        elif path in ("topology.directed", "topology.redraw", "topology.weighted"):
            parent[name] = _AnyType(None, default)
        else:
            parent[name] = placeholder(default) if isinstance(default, type) else default
    return config


@functools.cache
def shared_defaults() -> ConfigDict:
    """Returns one `default_config` for all callers, who must not change it."""
    return default_config()
