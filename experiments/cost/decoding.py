"""Measures how fast worker processes decode ImageNet, and how much memory prefetching holds.

Run: python -m experiments.cost.decoding   (about two minutes on two idle cores)
"""

import io
import pathlib
import tempfile
import time
from collections.abc import Callable, Iterator

import numpy as np
from PIL import Image

from configs import imagenet_decentlam
from experiments import study
from experiments.cost import timing
from jaxdec import data
from jaxdec.data import prefetch
from jaxdec.data.dataset import StepsPlan
from jaxdec.data.vision import imagenet
from jaxdec.data.vision.stored_images import SIZE, Crop, StoredImages
from jaxdec.run.build import build

IMAGES = 512  # They are also the batch.
WARM_BATCHES = 3  # Later ones reuse their memory.
TIMED_BATCHES = 5
WORKERS = (0, 1, 2)
LARGE_HOST = 64  # Workers.


def photographs(count: int) -> Iterator[bytes]:
    """Yields JPEGs of noise at several scales, with about the pixels and bytes of ImageNet's."""
    rng = np.random.default_rng(0)
    for index in range(count):
        size = (500, 375) if index % 3 else (375, 500)
        coarse, fine = (
            Image.fromarray(rng.integers(256, size=(side, side, 3), dtype=np.uint8)).resize(size)
            for side in (8, 300)
        )
        Image.blend(coarse, fine, 0.4).save(file := io.BytesIO(), "JPEG", quality=91)
        yield file.getvalue()


def write(
    folder: pathlib.Path,
    count: int = IMAGES,
    generate: Callable[[int], Iterator[bytes]] = photographs,
) -> float:
    """Prepares generated images as the dataset imagenet2012, and returns their mean kilobytes."""
    images = list(generate(count))
    for split, chosen in (("train", images), ("val", images[:64])):
        for index, image in enumerate(chosen):
            path = folder / "source" / split / f"n{index % 1000:08}" / f"{index}.JPEG"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(image)
    imagenet.prepare(folder, folder / "source")
    return float(np.mean([len(each) for each in images])) / 1e3


def measure(workers: str, folder: str) -> dict[str, float]:
    """Reads the recipe's batches as the training loop does."""
    config = imagenet_decentlam.get_config()
    config.batch_size = IMAGES
    config.data.update(data_dir=folder, workers=int(workers))
    config.model.update(depth=18, width=4)
    batches = build(config, lazy=True).data.batches()
    for _ in range(WARM_BATCHES):
        next(batches)
    began, cpu = time.perf_counter(), time.process_time()
    for _ in range(TIMED_BATCHES):
        next(batches)
    images = TIMED_BATCHES * IMAGES
    return {
        "images_per_second": images / (time.perf_counter() - began),
        "cpu_ms": (time.process_time() - cpu) / images * 1e3,
    }


def held(batch_size: int) -> dict[str, float]:
    """Returns the bytes of a batch of the recipe, and the most that prefetching holds."""
    labels = np.zeros(8, np.int32)
    examples = StoredImages(None, Crop(), True, labels=labels).pixels  # type: ignore[arg-type]
    batches = data.NodeBatches(examples, np.arange(8)[:, None], batch_size // 8, 0, steps=1000)
    image_bytes = SIZE**2 * 3 + labels.itemsize
    plan = StepsPlan([batches], 0)
    layout = prefetch.choose_layout(plan, image_bytes, prefetch.Budget(LARGE_HOST))
    return {"batch": batch_size * image_bytes, "held": layout.bytes}


def tables() -> dict[str, str]:
    [line] = timing.read("decoding")
    one = line["speed"]["1"]["images_per_second"]
    speed = [
        [
            "0 (threads)" if workers == "0" else workers,
            f"{x['images_per_second']:,.0f}",
            f"{x['images_per_second'] / one:.2f}×",
            f"{x['cpu_ms']:.2f}",
        ]
        for workers, x in line["speed"].items()
    ]
    memory = [
        [name, f"{x['batch'] / 1e9:.2f}", f"{x['held'] / 1e9:.2f}"]
        for name, x in line["memory"].items()
    ]
    header = ["`data.workers`", "images/s", "relative to one", "training process, CPU ms per image"]
    return {
        "decoding": study.markdown(header, speed),
        "prefetching": study.markdown(["batch size", "one batch, GB", "held at most, GB"], memory),
    }


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        kilobytes = write(pathlib.Path(folder))
        speed = {x: timing.measured("decoding", x, folder) for x in WORKERS}
    memory = {name: held(size) for name, size in imagenet_decentlam.BATCHES.items()}
    timing.write("decoding", [{"kilobytes": kilobytes, "speed": speed, "memory": memory}])
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    study.measure_or_run(measure, main)
