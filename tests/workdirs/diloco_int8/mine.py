"""Two nodes learn digits with DiLoCo in int8."""

from configs import default


def get_config():
    config = default.get_config()
    config.nodes, config.batch_size, config.steps = 2, 16, 20
    config.model.hidden = (4,)
    config.algorithm.name, config.algorithm.learning_rate = "dsgd", 0.1
    config.topology.name, config.wire_dtype = "complete", "int8"
    config.local_steps, config.outer.name, config.outer.delay = 4, "diloco", 2
    config.eval_every, config.eval_examples, config.checkpoint_every = 20, 40, 13
    return config
