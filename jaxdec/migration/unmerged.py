"""Opens the checkpoints that versions up to 0.10.0 wrote under a path with square brackets.

Each process writes its arrays to a store of its own, and Orbax then merges their indexes. Under
such a path it found no stores, so the arrays are complete, but the common index is missing.
"""

import pathlib
import shutil
import tempfile
import weakref

from jaxdec import storage
from jaxdec._lazy import lazy_imports

with lazy_imports():
    import tensorstore as ts


def readable(folder: storage.Path) -> storage.Path:
    """Returns an Orbax folder, or if it lacks the index, a temporary one that has it.

    The temporary folder links to the original's files, and lasts as long as the returned object.
    """
    original = storage.strict(folder)
    if storage.is_remote(folder) or (original / "manifest.ocdbt").exists():
        return folder
    if not (stores := list(original.glob("ocdbt.process_*/manifest.ocdbt"))):
        return folder
    view = storage.strict(pathlib.Path(tempfile.mkdtemp(prefix="jaxdec-")))
    weakref.finalize(view, shutil.rmtree, str(view), ignore_errors=True)
    for child in original.iterdir():
        if child.name != "d":  # The index is written there.
            pathlib.Path(view, child.name).symlink_to(child)
    context, transaction = ts.Context(), ts.Transaction(atomic=True)

    def opened(path: storage.Path) -> ts.KvStore:
        spec = {"driver": "ocdbt", "base": storage.tensorstore_spec(path)}
        return ts.KvStore.open(spec, context=context).result()

    merged = opened(view).with_transaction(transaction)
    for store in stores:
        opened(view / store.parent.name).experimental_copy_range_to(merged).result()
    transaction.commit_sync()
    return view
