"""Serves the bucket "bucket" from memory: python -m tests.programs.storage_emulator HOST PORT.

gcp-storage-emulator omits the generation header that Cloud Storage sends with a download. When
TensorStore happens to read a manifest before updating it, the write then fails with "Malformed
StorageGeneration". This adds the header.
"""

import contextlib
import http.server
import sys

from gcp_storage_emulator.exceptions import NotFound
from gcp_storage_emulator.handlers import objects
from gcp_storage_emulator.server import Server

_download = objects.download


def download(request, response, storage):
    _download(request, response, storage)
    with contextlib.suppress(NotFound):
        stored = storage.get_file_obj(request.params["bucket_name"], request.params["object_id"])
        response["x-goog-generation"] = stored["generation"]


if __name__ == "__main__":
    objects.download = download
    http.server.HTTPServer.request_queue_size = 256  # The clients open many connections at once.
    Server(sys.argv[1], int(sys.argv[2]), in_memory=True, default_bucket="bucket").run()
