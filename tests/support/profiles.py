"""A machine's profile for the runtime model, and plans that are made from it."""

import json

from configs import quickstart
from jaxdec.planning.runtime import options
from jaxdec.planning.runtime.profile import load

PROFILE = {
    "version": 1,
    "machine": "by hand",
    "engine": "host",
    "model": {"name": "mlp", "bytes": 340008, "buckets": 1},
    "compute": {"mean": 0.02, "std": 0.1},
    "between": {"bandwidth": "100Mbit/s", "latency": 1e-4},
}


def written(folder, **changes):
    path = folder / "profile.json"
    path.write_text(json.dumps(PROFILE | changes))
    return path


def planned(tmp_path, nodes, fields=(), **changes):
    profile, config = load(written(tmp_path, **changes)), quickstart.get_config()
    config.update_from_flattened_dict(dict(fields))
    return profile, options.options(profile, config, options.traffic_of(config, profile), nodes)
