"""The sweeps of docs/papers.md."""

METHODS = {
    "transformer_wmt14:base": 6,
    "imagenet_accumulated_adam": 5,
    "gpt2_small": 3,
    "imagenet_decentlam:16k": 10,
    "adpsgd_cifar10": 3,
    "adpsgd_imagenet": 3,
}


def tiny(recipe):
    return f"{recipe.partition(':')[0]}:tiny"
