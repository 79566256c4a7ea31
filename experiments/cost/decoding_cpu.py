"""Measures the CPU time of ImageNet's images: beside plain Pillow, and for each of 128 workers.

Run: python -m experiments.cost.decoding_cpu   (about five minutes on one idle core)
"""

import io
import itertools
import pathlib
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import numpy as np
from PIL import Image

from configs import imagenet_decentlam
from experiments import study
from experiments.cost import timing
from experiments.cost.decoding import photographs, write
from jaxdec import data
from jaxdec.data.dataset import StepsPlan
from jaxdec.data.vision import imagenet, images, record_writer, records
from jaxdec.data.vision.stored_images import SIZE, StoredImages

IMAGES = 1024
NODES = 8
BATCH = imagenet_decentlam.BATCHES["16k"]
WORKERS = 128
PIECE = 32
SEEDS = range(3)
A100 = 2470  # Images per second.
CROPS = 224, 176
MAX_SIDE = 500
SHARES_OF_SIZES = {(500, 375): 0.475, (375, 500): 0.3, (300, 225): 0.125, (800, 600): 0.075}
SHARES_OF_SIZES[1920, 1440] = 1 - sum(SHARES_OF_SIZES.values())
PILLOW, EXACT, FAST = "plain Pillow", "jaxdec", f"jaxdec with `--max_side={MAX_SIDE}`"


def mixed_photographs(count: int) -> Iterator[bytes]:
    """Yields JPEGs of several sizes. Half of the smaller ones have a high quality."""
    rng = np.random.default_rng(0)
    for size in rng.choice(list(SHARES_OF_SIZES), count, p=list(SHARES_OF_SIZES.values())).tolist():
        colours = rng.integers(256, size=(12, 12, 3), dtype=np.uint8)
        grain = rng.integers(256, size=(size[1] * 2 // 3, size[0] * 2 // 3), dtype=np.uint8)
        layers = (Image.fromarray(x).convert("RGB").resize(size) for x in (colours, grain))
        is_fine = max(size) <= MAX_SIDE and rng.random() < 0.5
        options = {"quality": 96, "subsampling": "4:4:4"} if is_fine else {"quality": 91}
        Image.blend(*layers, 0.12).save(file := io.BytesIO(), "JPEG", **options)
        yield file.getvalue()


SETS = {"mixed": mixed_photographs, "uniform": photographs}


def cpu_seconds(f: Callable[..., object], *arguments: Any) -> float:
    began = time.process_time()
    f(*arguments)
    return time.process_time() - began


def shares(examples: StoredImages, seed: int) -> list[float]:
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


def read_with_pillow(files: list[bytes], crop: int, rng: np.random.Generator) -> np.ndarray:
    """Takes the steps of torchvision's RandomResizedCrop and RandomHorizontalFlip."""
    crops = []
    for encoded in files:
        image = Image.open(io.BytesIO(encoded)).convert("RGB")
        image = image.crop(images.inception_box(image.height, image.width, rng))
        image = image.resize((crop, crop), Image.Resampling.BILINEAR)
        crops.append(image.transpose(Image.Transpose.FLIP_LEFT_RIGHT) if rng.integers(2) else image)
    return np.stack(crops)


def rates(folder: pathlib.Path, crop: int, seed: int) -> dict[str, float]:
    """Returns each reader's images per CPU second. They take turns, so that noise affects all."""
    files = [path.read_bytes() for path in sorted(folder.glob("source/train/*/*"))]
    exact, fast = (training_images(x, crop) for x in (folder, folder / "shrunk"))
    rng, seconds = np.random.default_rng(seed), dict.fromkeys((PILLOW, EXACT, FAST), 0.0)
    for indices in rng.permutation(IMAGES).reshape(-1, PIECE):
        seconds[PILLOW] += cpu_seconds(read_with_pillow, [files[i] for i in indices], crop, rng)
        seconds[EXACT] += cpu_seconds(exact.read, indices, rng)
        seconds[FAST] += cpu_seconds(fast.read, indices, rng)
    return {reader: IMAGES / x for reader, x in seconds.items()}


def training_images(folder: pathlib.Path, crop: int = SIZE) -> StoredImages:
    return imagenet.load(folder, crop=crop).train.pixels  # type: ignore[attr-defined]


def decibels(folder: pathlib.Path, crop: int, seed: int) -> float:
    """Returns the median PSNR of fast crops against exact ones of the same stored images."""
    errors = []
    stored = records.Records(imagenet.NAME, imagenet.NAME, folder / "shrunk", "train")
    for i, record in enumerate(stored.take(range(128))):
        exact, fast = (
            images.random_crop(record["image"], crop, np.random.default_rng([seed, i]), is_fast)
            for is_fast in (False, True)
        )
        errors.append(np.mean((exact.astype(float) - fast) ** 2))
    return float(10 * np.log10(255**2 / np.median(errors)))


def tables() -> dict[str, str]:
    lines = timing.read("decoding_cpu")
    seconds = {f"seed {line['seed']}": np.array(line["shares"]) for line in lines}
    seconds["each worker's median"] = np.median(list(seconds.values()), axis=0)
    balance = [
        [k, f"{x[0]:.2f}", f"{x.max():.2f}", f"{x.max() / x[0]:.2f}"] for k, x in seconds.items()
    ]
    cost = []
    for name, crop in itertools.product(SETS, CROPS):
        found = [line["rates"][name][str(crop)] for line in lines]
        for reader in PILLOW, EXACT, FAST:
            rate = [x[reader] for x in found]
            ratio = study.mean_and_error([x[reader] / x[PILLOW] for x in found])
            figures = study.mean_and_error(rate, 0), ratio, f"{A100 / np.mean(rate):.1f}"
            cost.append([name, str(crop), reader, *figures])
    psnr = [
        [name, *(study.mean_and_error([x["psnr"][name][str(c)] for x in lines], 1) for c in CROPS)]
        for name in SETS
    ]
    header = ["images", "crop", "reader", "images per CPU second", "ratio", "cores for an A100"]
    return {
        "decoding_cpu": study.markdown(header, cost),
        "psnr": study.markdown(["images", *(f"dB at {crop} pixels" for crop in CROPS)], psnr),
        "shares": study.markdown(["batch", "first share, CPU s", "slowest", "ratio"], balance),
    }


def main() -> None:
    lines = []
    with tempfile.TemporaryDirectory() as temporary:
        folders = {name: pathlib.Path(temporary, name) for name in SETS}
        for name, folder in folders.items():
            print(f"{name}: {write(folder, IMAGES, SETS[name]):.0f} kB per image")
            imagenet.prepare(folder / "shrunk", folder / "source", MAX_SIDE)
        with mock.patch.object(record_writer, "SHARD_EXAMPLES", 1):
            imagenet.prepare(sharded := pathlib.Path(temporary), folders["uniform"] / "source")
        for seed in SEEDS:
            line: dict[str, Any] = {"seed": seed}
            for key, measure in ("rates", rates), ("psnr", decibels):
                line[key] = {
                    name: {crop: measure(folder, crop, seed) for crop in CROPS}
                    for name, folder in folders.items()
                }
            seconds = shares(training_images(sharded), seed)
            lines.append(line | {"shares": np.round(seconds, 4).tolist()})
    timing.write("decoding_cpu", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main()
