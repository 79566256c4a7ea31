"""The default config: every field of a run, with its meaning.

`jaxdec train --help` prints these comments. A field's meaning stands on its line, or right above.
"""

from ml_collections import ConfigDict
from ml_collections.config_dict import placeholder

# The Adams that sweeps and studies compare.
ACCUMULATED_ADAM = {"algorithm.name": "accumulated_adamw"}
DECENTRALIZED_ADAM = {"algorithm.name": "decentralized_adamw"}
ALLREDUCE_ADAM = {"algorithm.name": "allreduce", "algorithm.optimizer": "adamw"}
ADAMS = (ACCUMULATED_ADAM, DECENTRALIZED_ADAM, ALLREDUCE_ADAM)


def default_config() -> ConfigDict:
    """A config with every field at its default, to override.

    >>> config = default_config()
    >>> config.topology.name = "ring"
    >>> config.nodes
    8
    """
    config = ConfigDict()
    config.mode = "train"  # or "evaluate": the newest checkpoint in the workdir
    config.seed = 0  # of initialization, partition and batches
    config.nodes = 8  # replicas of the model
    config.steps = 1000  # training steps
    # Examples a step over all nodes, a multiple of nodes × accumulate; of translations, tokens.
    config.batch_size = 128
    config.accumulate = 1  # microbatches: parts in which a node takes its batch, one by one
    # "spmd": all nodes in lock step, one program; "async": workers that average in pairs whenever
    # they are ready (AD-PSGD), on a connected bipartite topology; "host": a node a process of
    # mpirun, in lock step, whose models travel over MPI while gradients are taken.
    config.engine = "spmd"
    config.lift = "auto"  # "simulate" (one device), "mesh" (one node a device), or "auto"
    # Simulated nodes: one program for all (True), or one each, on every core (False); None: the
    # quicker, by the work of a node.
    config.vmapped = placeholder(bool)
    # What gossip sends: "bfloat16", "float16", or "int8" (rounded at random); None: as is.
    config.wire_dtype = placeholder(str)
    # Engine "host": send models in 15 % fewer bytes (bfloat16: 31 %), without loss, for slow links.
    config.wire_compression = False
    config.allow_unstable = False  # run pairs that analysis.check refuses
    config.max_executables = 16  # most compiled steps, one for each distinct round

    # Devices along the axes of a mesh: the product of all four, with node × local = nodes. Engine
    # "async" takes data alone: the devices of a worker.
    config.mesh = ConfigDict()
    config.mesh.node = placeholder(int)  # hosts, or groups that gossip as one; None: nodes / local
    config.mesh.local = 1  # replicas that share a host: it gossips as one, in a hierarchical graph
    config.mesh.data = 1  # devices that share a replica, each with a part of its batch
    config.mesh.model = 1  # devices that share a replica, each with a part of its parameters
    # How mesh.model shares a replica: "fsdp", parameters gathered where used and the batch shared
    # too; or "tensor", each device computing with its part (gpt).
    config.model_parallel = "fsdp"
    # XLA's options on a mesh, "name=value,name=value", beside jaxdec's own for the back end.
    config.compiler_options = placeholder(str)

    # Engine "async".
    config.asynchronous = ConfigDict()
    # "delta": gradients are applied while an average is under way; "strict": they wait for it.
    config.asynchronous.mode = "delta"
    # Whose steps the learning rate goes by: "global", all gradients / nodes; or "local".
    config.asynchronous.schedule = "global"
    config.asynchronous.slow_factor = 1.0  # worker 0 sleeps: its gradients take this times longer

    # The virtual clock of `jaxdec simulate`, which alone reads these.
    config.clock = ConfigDict()
    # "ad_psgd"; "parameter_server", A-PSGD; "allreduce", synchronous, of algorithm "allreduce"; or
    # "dpsgd", synchronous gossip, of the other algorithms.
    config.clock.method = "ad_psgd"
    # A named cluster, whose values replace those of the fields below; a wrong name lists them.
    config.clock.preset = placeholder(str)
    config.clock.timing_only = False  # no model is trained, and no data read
    # Mean seconds of a gradient; worker 0's are asynchronous.slow_factor times as long.
    config.clock.seconds = 0.1
    # Standard deviation of a gradient's seconds, divided by their mean (lognormal); 0: constant.
    config.clock.spread = 0.0
    # A .npy or text file of measured seconds, in place of drawn ones; workers start at different
    # lines, and go round.
    config.clock.measured = placeholder(str)
    config.clock.pause_probability = 0.0  # of a pause in a gradient
    config.clock.pause_seconds = 0.0  # length of such a pause
    config.clock.latency = 1e-4  # seconds of a transfer, whatever its size
    config.clock.bandwidth = 1.25e9  # bytes a second in each direction of a host's NIC
    config.clock.workers_per_host = 1  # workers that share a NIC
    config.clock.slow_link = 1.0  # the bandwidth of worker 0's host is divided by this
    config.clock.traffic_share = 0.0  # share of a NIC's bandwidth that others take, on and off
    config.clock.traffic_seconds = 1.0  # mean length of such traffic, and of the time between
    config.clock.model_bytes = placeholder(float)  # of a model on the wire; None: the model's own
    # "allreduce": gradients are sent in buckets of so many bytes, each once going back has made it,
    # as by torch's DDP; inf: all at once, after the gradient.
    config.clock.bucket_bytes = 25e6

    # Who averages with whom. Fields below mean_every are passed to the topologies that take them;
    # None: their own default.
    config.topology = ConfigDict()
    config.topology.name = "one_peer_exponential"  # "ring", say; a wrong name lists all
    config.topology.lazy = False  # mix by (I + W)/2 instead of W
    # Exact mean every so many steps; None: never, and every 12 for slowmo, which needs one.
    config.topology.mean_every = placeholder(int)
    config.topology.symmetric = placeholder(bool)  # one_peer_exponential: XOR pairs
    # alternating_exponential_ring, hierarchical: nodes a host.
    config.topology.local = placeholder(int)
    config.topology.outer = placeholder(str)  # hierarchical: name of the graph between hosts
    config.topology.rows = placeholder(int)  # grid, torus: of the grid
    config.topology.k = placeholder(int)  # base_k: most neighbours a round
    config.topology.period = placeholder(int)  # random_matching: matchings before they repeat
    config.topology.bipartite = placeholder(bool)  # random_matching: even nodes with odd ones
    config.topology.probability = placeholder(float)  # erdos_renyi: of an edge
    config.topology.seed = placeholder(int)  # random_matching, erdos_renyi: of what is drawn
    config.topology.matrices = placeholder(str)  # from_matrices: a .npy, [n, n] or [period, n, n]

    # The optimizer, and how it gossips. Fields below learning_rate are passed to the algorithms
    # that take them; None: their own default.
    config.algorithm = ConfigDict()
    config.algorithm.name = "accumulated_adamw"  # "dsgd", say; a wrong name lists all
    config.algorithm.learning_rate = 1e-3  # γ, the highest of the schedule
    config.algorithm.weight_decay = placeholder(float)  # λ: a step also takes γ λ X off X
    # The Adams and allreduce: λ of a penalty λ/2 ‖X‖², whose gradient passes through the moments.
    config.algorithm.l2 = placeholder(float)
    # The Adams and allreduce: which parameters decay: "all", or "matrices" (two axes or more).
    config.algorithm.decay = placeholder(str)
    config.algorithm.clip_norm = placeholder(float)  # highest global norm of a node's gradient
    # dsgd, decentlam, the Adams, choco: "awc" averages models beside the gradient, "atc" after it.
    config.algorithm.order = placeholder(str)
    config.algorithm.momentum = placeholder(float)  # β, of the SGD family
    config.algorithm.mu = placeholder(float)  # qg_dmsgd: μ, of the momentum estimate
    config.algorithm.nesterov = placeholder(bool)  # decentlam: Nesterov's momentum
    config.algorithm.lars = placeholder(bool)  # decentlam: a learning rate for each layer (LARS)
    config.algorithm.slow_momentum = placeholder(float)  # slowmo: β of the slow steps
    config.algorithm.slow_learning_rate = placeholder(float)  # slowmo: α of the slow steps
    config.algorithm.window = placeholder(int)  # accumulated_adamw: steps a moment accumulates over
    config.algorithm.b1 = placeholder(float)  # the Adams: β₁
    config.algorithm.b2 = placeholder(float)  # the Adams: β₂
    config.algorithm.eps = placeholder(float)  # the Adams: ε
    # choco, deep_squeeze: α in (0, 1], which they need; choco: 0.3 with top_k of a tenth.
    config.algorithm.consensus_rate = placeholder(float)
    # choco, deep_squeeze: "top_k", "random_k" or "int8"; None: every entry as it is.
    config.algorithm.compressor = placeholder(str)
    config.algorithm.keep = placeholder(float)  # top_k, random_k: share of the entries sent
    # allreduce: "momentum", "lars", "lamb" or "adamw".
    config.algorithm.optimizer = placeholder(str)

    # The learning rate by step.
    config.schedule = ConfigDict()
    # After the warm-up: "constant"; "cosine"; "inverse_sqrt"; "steps", ÷10 at each boundary.
    config.schedule.name = "constant"
    config.schedule.warmup_steps = 0  # linear, from exactly zero
    config.schedule.end = 0.0  # "cosine": where it ends, as a share of the highest
    config.schedule.boundaries = ()  # "steps": the steps at which it falls

    # The data set, and which node has what of it. Fields below validation_split are passed to the
    # sets that take them; None: their own default.
    config.data = ConfigDict()
    config.data.name = "digits"  # "stdlib", say; a wrong name lists all
    # Folder where it was prepared; None: $TFDS_DATA_DIR, or ~/tensorflow_datasets.
    config.data.data_dir = placeholder(str)
    config.data.partition = "iid"  # "iid", "dirichlet", "by_class" or "by_file"
    config.data.alpha = placeholder(float)  # dirichlet: concentration; small is heterogeneous
    # The last so many of the training examples (0.1: a tenth) are evaluated in place of the test
    # split: to tune by.
    config.data.validation_split = placeholder(float)
    config.data.context = placeholder(int)  # texts: tokens an example
    config.data.folder = placeholder(str)  # tokens: of train.bin and test.bin, below data_dir
    config.data.vocabulary = placeholder(int)  # tokens: number of token ids
    config.data.augment = placeholder(bool)  # images: crops and flips in training
    config.data.crop = placeholder(int)  # imagenet2012: pixels of a side in training, else 224

    config.label_smoothing = 0.0  # label smoothing of the training loss, in [0, 1)

    # What is trained. Fields below name are passed to the models that take them; None: their own
    # default.
    config.model = ConfigDict()
    config.model.name = "mlp"  # "cnn", say; a wrong name lists all
    config.model.hidden = placeholder(tuple)  # mlp: widths of the hidden layers
    config.model.channels = placeholder(tuple)  # cnn: output channels of each convolution
    config.model.dense = placeholder(int)  # cnn: units of the layer before the head
    config.model.kernel = placeholder(int)  # cnn: side of the filters
    # Resnets: channels of the first stage; gpt, transformer: width of the residual stream.
    config.model.width = placeholder(int)
    config.model.depth = placeholder(int)  # resnet: 18, 34 or 50
    # vgg16, mobilenet_v2, efficientnet_b0: multiplies the channels.
    config.model.width_factor = placeholder(float)
    config.model.depth_factor = placeholder(float)  # efficientnet_b0: multiplies the blocks
    config.model.count = placeholder(int)  # resnet20: blocks a stage
    # resnet, mobilenet_v2, efficientnet_b0: a first layer for images as small as CIFAR's.
    config.model.small_input = placeholder(bool)
    config.model.zero_scale = placeholder(bool)  # resnet: residuals start at zero
    config.model.layers = placeholder(int)  # gpt: blocks; transformer: blocks on either side
    config.model.heads = placeholder(int)  # gpt, transformer: attention heads
    config.model.mlp = placeholder(int)  # transformer: width inside the feed-forward layers
    config.model.style = placeholder(str)  # gpt: "gpt2" or "llama"
    # gpt: rounds its rows up, for mesh.model to divide; GPT-2's 50257 with 128 are 50304.
    config.model.vocabulary_multiple = placeholder(int)
    config.model.dropout = placeholder(float)  # gpt, transformer: dropout rate
    config.model.remat = placeholder(bool)  # gpt, transformer: recompute blocks going backward
    config.model.dtype = placeholder(str)  # of the computation: "bfloat16"; None: "float32"

    # A model, loss and data of your own: a Python file with task(config) → jaxdec.Task. The file
    # that --config names is meant where it defines one.
    config.task = ConfigDict()
    config.task.file = placeholder(str)  # its path; None: the data and model above
    config.task.source = placeholder(str)  # its text, which a run keeps

    config.log_every = 10  # steps between records of training metrics
    config.eval_every = 100  # steps between evaluations of the mean model
    config.eval_batch = 1000  # test examples at a time
    config.eval_examples = placeholder(int)  # of the test split, evenly spaced; None: all
    # Batch statistics of the mean model. 0: the mean of all nodes'; otherwise its own, gathered on
    # so many training batches, pooled over nodes.
    config.recalibrate_batches = 0
    config.checkpoint_every = 500  # steps between checkpoints; also at the end and on SIGTERM
    # Refuse a workdir that was trained with another model, loss, optimizer or data.
    config.check_workdir = True
    # Workdir of a run to start from: its newest checkpoint, step included.
    config.restore = placeholder(str)
    # Where it had another number of nodes: "mean", all start from its mean model and buffers; or
    # "nearest", each from the nearest node's.
    config.restore_rule = "mean"
    # Take the number of nodes from the job's devices or MPI processes, and resume a workdir that
    # was trained with another number, by restore_rule.
    config.elastic = False
    config.profile_steps = 0  # steps to trace with jax.profiler, once all rounds are compiled
    # Several processes: when one has been silent for so long, the others end.
    config.watchdog_seconds = 60.0
    config.wandb = placeholder(str)  # project at Weights & Biases; None: not sent there
    return config
