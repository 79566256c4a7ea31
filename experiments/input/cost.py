"""Measures the CPU time of ImageNet's images: for each of 128 workers, and beside tf.data.

Run: python -m experiments.input.cost   (needs jaxdec[tf])
"""

import collections
import functools
import pathlib
import tempfile
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np

from configs import imagenet_decentlam
from experiments import study
from experiments.input.run import FOLDER, write
from jaxdec import data
from jaxdec.data.dataset import StepsPlan
from jaxdec.data.vision import imagenet, record_writer

RESULTS = "cost.jsonl"
IMAGES = 1024  # Each is a shard.
NODES = 8
BATCH = imagenet_decentlam.BATCHES["16k"]
WORKERS = 128
PIECE = 32
SEEDS = range(3)
A100 = 2470  # Images per second.


def cpu_seconds(f: Callable[..., object], *arguments: Any) -> float:
    began = time.process_time()
    f(*arguments)
    return time.process_time() - began


def shares(examples: imagenet.Photographs, seed: int) -> list[float]:
    """Returns the CPU seconds of each worker's rows of a batch. The workers take turns."""
    parts = data.split("iid", examples.groups, NODES, seed)
    plan = StepsPlan([data.NodeBatches(examples, parts, BATCH // NODES, seed, steps=1)], 0)
    rows = BATCH // WORKERS
    memos: list[dict[Any, Any]] = [{} for _ in range(WORKERS)]
    seconds = [0.0] * WORKERS
    for done in range(0, rows, PIECE):
        for worker, memo in enumerate(memos):
            first = worker * rows + done
            seconds[worker] += cpu_seconds(plan.read, 0, first, first + PIECE, memo)
    return seconds


def read_with_jaxdec(examples: imagenet.Photographs, seed: int) -> None:
    rng = np.random.default_rng(seed)
    for indices in rng.permutation(IMAGES).reshape(-1, PIECE):
        examples.read(indices, rng)


def tf_reader(folder: pathlib.Path, antialias: bool) -> Callable[[int], object]:
    """Returns a function that reads all images with tf.data, which decodes only their crops."""
    import tensorflow as tf

    def cropped(path: Any) -> Any:
        encoded = tf.io.read_file(path)
        corner, size, _ = tf.image.sample_distorted_bounding_box(
            tf.io.extract_jpeg_shape(encoded),
            tf.zeros([0, 0, 4]),
            min_object_covered=0,
            area_range=(0.08, 1),
            max_attempts=10,
            use_image_if_no_bounding_boxes=True,
        )
        image = tf.io.decode_and_crop_jpeg(encoded, tf.concat([corner[:2], size[:2]], 0), 3)
        image = tf.image.resize(image, [imagenet.SIZE] * 2, antialias=antialias)
        return tf.image.random_flip_left_right(tf.cast(image, tf.uint8))

    paths = [str(path) for path in folder.glob("source/train/*/*")]
    batches = tf.data.Dataset.from_tensor_slices(paths).map(cropped).batch(PIECE)
    return lambda _: collections.deque(batches, maxlen=0)


def tables() -> dict[str, str]:
    lines = study.read_lines(FOLDER, RESULTS)
    seconds = {f"seed {line['seed']}": np.array(line["shares"]) for line in lines}
    seconds["each worker's median"] = np.median(list(seconds.values()), axis=0)
    balance = [
        [k, f"{x[0]:.2f}", f"{x.max():.2f}", f"{x.max() / x[0]:.2f}"] for k, x in seconds.items()
    ]
    rates = {name: [line["rates"][name] for line in lines] for name in lines[0]["rates"]}
    cost = [[k, study.mean_and_error(x, 0), f"{A100 / np.mean(x):.1f}"] for k, x in rates.items()]
    return {
        "shares": study.markdown(["batch", "first share, CPU s", "slowest", "ratio"], balance),
        "cost": study.markdown(["reader", "images per CPU second", "cores for an A100"], cost),
    }


def main() -> None:
    lines = []
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        with mock.patch.object(record_writer, "SHARD_EXAMPLES", 1):
            write(folder, IMAGES)
        examples = imagenet.load(folder).train.pixels  # type: ignore[attr-defined]
        readers: dict[str, Callable[[int], object]] = {
            "jaxdec": functools.partial(read_with_jaxdec, examples),
            "tf.data": tf_reader(folder, antialias=False),
            "tf.data with antialiasing": tf_reader(folder, antialias=True),
        }
        for read in readers.values():
            read(0)
        for seed in SEEDS:
            rates = {k: IMAGES / cpu_seconds(read, seed) for k, read in readers.items()}
            seconds = np.round(shares(examples, seed), 4).tolist()
            lines.append({"seed": seed, "rates": rates, "shares": seconds})
    study.write_lines(FOLDER, lines, RESULTS)
    study.report(FOLDER, tables())


if __name__ == "__main__":
    main()
