"""Writes class folders of images that differ in size, colour mode and format."""

from PIL import Image

CLASSES = "bus", "car", "train"
KINDS = ("RGB", "jpg"), ("L", "PNG"), ("CMYK", "jpeg"), ("RGBA", "webp"), ("P", "gif")


def write(folder, count=2, classes=CLASSES, size=None):
    """An image's grey level is 100 times its label."""
    for label, name in enumerate(classes):
        (folder / name).mkdir(parents=True)
        for i in range(count):
            mode, suffix = KINDS[i % len(KINDS)]
            image = Image.new("RGB", size or (20 + i, 30 - i), (100 * label,) * 3)
            image.convert(mode, palette=Image.Palette.ADAPTIVE).save(
                folder / name / f"{i}.{suffix}"
            )
    return folder
