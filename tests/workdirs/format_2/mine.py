"""Two nodes learn digits with four hidden units, by the defaults and one field of its own."""

from configs import default


def get_config():
    config = default.get_config()
    config.epochs = 2  # not a field of jaxdec
    config.steps = 10 * config.get_ref("epochs")
    config.nodes = 2
    config.batch_size = 16
    config.model.hidden = (4,)
    config.algorithm.name = "accumulated_adamw"  # The default when these runs began.
    config.algorithm.learning_rate = 0.01
    config.log_every = 4
    config.eval_every = 10
    config.eval_examples = 40
    config.checkpoint_every = 10
    return config


def sweep(add):
    for seed in (0, 1):
        add(seed=seed)
