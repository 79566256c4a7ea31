"""Reads the fingerprints of earlier versions.

Those of 0.12 describe the code only on a placeholder for the graph. Earlier ones describe no code,
and have a digest of a smaller sample of the weights.
"""

from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jaxdec import storage
from jaxdec._arrays import is_key
from jaxdec.data import digests
from jaxdec.identity import own_modules
from jaxdec.migration.configs import Fields
from jaxdec.migration.runs import has_other_digests
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.workdir import workdir


def upgraded(saved: Fields, now: Fields, run: Run, folder: storage.Path) -> Fields:
    """Returns what the fingerprint in `folder` tells, in the form of `now`, which is `run`'s."""
    if saved.get("code") is not None:
        return as_complete_as(saved, saved)
    found: Fields = {name: saved[name] for name in ("nodes", "own_tests") if name in saved}
    found["data"] = {  # A loader's batches count as the same.
        name: x | {"batches": now["data"].get(name, {}).get("batches")}
        for name, x in saved.get("data", {}).items()
    }
    found["graphs"] = [saved["graphs"]] if "graphs" in saved else None
    # Up to 0.2, arrays that the loss assigns to, such as an EMA, were trained and not state.
    if "keeps_assignments" in saved:
        found["parameters"] = saved["parameters"]
        is_sharded = run.program.model_shards > 1 or str(saved["hardware"][-1]).endswith(" shards")
        if not (is_sharded or digests.same_digest(saved["weights"], _sampled_weights(run.program))):
            found["initial"] = dict.fromkeys(now["initial"], "others")
    if has_other_digests(folder) and not _has_modules(run, folder):
        found["source"] = now["source"]  # The config file is compared with that in config.json.
    return found | {"environment": now["environment"]}


def as_complete_as(fingerprint: Fields, trained: Fields) -> Fields:
    """Leaves out of a fingerprint what 0.13 added, if the one from a run's training lacks it."""
    return fingerprint if trained.get("own") else fingerprint | {"own": None, "reader": None}


def have_other_code(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Compares the outputs of the loss and the optimizer, which fingerprints before 0.12 hold."""
    return first.get("probes") != second.get("probes")


def _has_modules(run: Run, folder: storage.Path) -> bool:
    recorded = workdir.read_or_empty(folder / own_modules.FILE).keys() - {own_modules.USED}
    return bool(recorded or own_modules.Code().modules(run.config))


def _sampled_weights(program: Program) -> digests.Digest:
    arrays = jax.tree.leaves((program.model.params, program.model.frozen))
    samples = [np.asarray(x).flat[:: 1 + x.size // 256] for x in arrays if not is_key(x)]
    return digests.digest(np.concatenate([x.real.astype(float) for x in samples]))
