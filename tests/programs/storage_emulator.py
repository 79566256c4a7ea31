"""Serves the bucket "bucket" from memory: python -m tests.programs.storage_emulator HOST PORT.

gcp-storage-emulator omits the generation header that Cloud Storage sends with a download. When
TensorStore happens to read a manifest before updating it, the write then fails with "Malformed
StorageGeneration". This adds the header.

It also ignores `ifGenerationMatch`. This adds that condition to uploads and deletions, following
https://cloud.google.com/storage/docs/request-preconditions. While the bucket has an object called
"forbidden", requests that mention its content get the status 403.
"""

import contextlib
import http.server
import sys
from urllib.parse import unquote

from gcp_storage_emulator import server
from gcp_storage_emulator.exceptions import NotFound
from gcp_storage_emulator.handlers import objects

_download = objects.download
WRITES = objects.insert, objects.delete


def download(request, response, storage):
    _download(request, response, storage)
    with contextlib.suppress(NotFound):
        stored = storage.get_file_obj(request.params["bucket_name"], request.params["object_id"])
        response["x-goog-generation"] = stored["generation"]


def with_conditions(handler):
    def handle(request, response, storage):
        with contextlib.suppress(NotFound):
            if storage.get_file("bucket", "forbidden").decode() in unquote(request.full_url):
                response.status = http.HTTPStatus.FORBIDDEN
                return
        if handler in WRITES and (expected := request.query.get("ifGenerationMatch")):
            name = request.params.get("object_id") or request.query["name"][0]
            generation = "0"  # It stands for a missing object.
            with contextlib.suppress(NotFound):
                generation = storage.get_file_obj(request.params["bucket_name"], name)["generation"]
            if [generation] != expected:
                response.status = http.HTTPStatus.PRECONDITION_FAILED
                return
        handler(request, response, storage)

    return handle


if __name__ == "__main__":
    objects.download = download
    http.server.HTTPServer.request_queue_size = 256  # The clients open many connections at once.
    for _, handlers in server.HANDLERS:
        handlers.update({method: with_conditions(each) for method, each in handlers.items()})
    server.Server(sys.argv[1], int(sys.argv[2]), in_memory=True, default_bucket="bucket").run()
