"""Downloads, verifies and reads the four IDX files of Fashion-MNIST."""

import gzip
import hashlib
import pathlib
import urllib.request
import zlib

import numpy as np
from rich.progress import track

from jaxdec.errors import DataError

NEEDS = "apt-get install dataset-fashion-mnist, or --source=FOLDER with its files, or a network"
URL = "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com"

# Hashes of the decompressed files, since distributions recompress them. They also catch MNIST's
# files, which have the same names.
SHA256 = {
    "train-images-idx3-ubyte": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
    "train-labels-idx1-ubyte": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
    "t10k-images-idx3-ubyte": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "t10k-labels-idx1-ubyte": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
}


def read_idx(path: pathlib.Path) -> np.ndarray:
    """Reads a uint8 array from the gzipped IDX file `path`.

    If that file is missing, the same path without the suffix .gz is tried.

    Raises:
      DataError: the file is missing, truncated, corrupt, or not from Fashion-MNIST.
    """
    path = path.expanduser()
    unpacked = path.with_suffix("")
    try:
        content = (unpacked if unpacked.is_file() and not path.is_file() else path).read_bytes()
        if content.startswith(b"\x1f\x8b"):
            content = gzip.decompress(content)
    except FileNotFoundError as error:
        raise DataError(f"{path} does not exist; the dataset needs {NEEDS}") from error
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise DataError(f"{path} is truncated or corrupt ({error}); fetch it again") from error
    except OSError as error:
        raise DataError(f"{path} cannot be read ({error.strerror}); check --source") from error
    if hashlib.sha256(content).hexdigest() != SHA256[path.stem]:
        raise DataError(
            f"{path} does not match Fashion-MNIST's checksum; fetch it again from {URL}"
        )
    axes = content[3]
    shape = np.frombuffer(content, ">u4", count=axes, offset=4).tolist()
    return np.frombuffer(content, np.uint8, offset=4 + 4 * axes).reshape(shape)


def download(folder: pathlib.Path) -> None:
    """Downloads the four IDX files and verifies their checksums.

    Raises:
      DataError: a download fails or has the wrong checksum.
    """
    for name in track(SHA256, "download"):
        try:
            with urllib.request.urlopen(f"{URL}/{name}.gz", timeout=30) as response:
                (folder / f"{name}.gz").write_bytes(response.read())
        except OSError as error:
            raise DataError(
                f"fashion_mnist: {URL}/{name}.gz did not download ({error}); the dataset needs "
                f"{NEEDS}"
            ) from error
        read_idx(folder / f"{name}.gz")
