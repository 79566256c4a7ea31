"""Runs the real MaxText under `jaxdec.Nodes`."""

import pathlib

CONFIG = pathlib.Path(__file__).with_name("tiny.yml")
# With these variables and that config, MaxText contacts no cloud service.
OFFLINE = {
    "DECOUPLE_GCLOUD": "TRUE",
    "HF_HUB_OFFLINE": "1",
    "JAX_PLATFORMS": "cpu",
    "NO_GCE_CHECK": "true",
    "WANDB_MODE": "disabled",
}
