"""Replays asynchronous runs whose model and loss `jaxdec replay` cannot rebuild."""

from jaxdec.tools import replay


def differences(run, traces):
    """Returns a message for each model that differs at the first step with a wrong checksum."""
    return next(filter(None, (replay.mismatches(*x) for x in replay.replay_run(run, traces))), [])
