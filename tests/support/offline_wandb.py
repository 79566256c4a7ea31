"""Keeps the client of Weights & Biases away from the network and from the user's folders."""

OFFLINE = {
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_SILENT": "true",
    # These keep the client from probing the machine, and a cloud's metadata server.
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
}


def variables(folder):
    return OFFLINE | {f"WANDB_{x}DIR": str(folder) for x in ("", "CACHE_", "CONFIG_", "DATA_")}
