"""Counts how often a run uses each row of any data source."""

import contextlib
from unittest import mock

import numpy as np

import jaxdec
from jaxdec.loop.reporter import Reporter

ROWS = 420


class KilledError(BaseException):
    """Like a kill, it leaves no time to save."""


def count_uses(workdir, kill_at=None, **fields):
    """Trains a model whose weight i counts the uses of row i, and returns its last checkpoint."""
    record = Reporter.record

    def record_or_die(reporter, *args):
        if kill_at is not None and reporter.step >= kill_at:
            raise KilledError
        record(reporter, *args)

    usual = dict(train=np.arange(ROWS), nodes=2, topology="complete", lift="simulate", log_every=1)
    usual |= dict(optimizer="dsgd", algorithm={"learning_rate": float(fields["batch_size"])})
    usual |= dict(workdir=workdir, keep_every=2, elastic=True, check_workdir=False, verbose=False)
    with mock.patch.object(Reporter, "record", record_or_die), contextlib.suppress(KilledError):
        jaxdec.fit({"uses": np.zeros(ROWS, "f")}, _loss, **usual | fields)
    return jaxdec.load_arrays(workdir).params["uses"].round()


def _loss(model, batch):
    return -model["uses"][batch["id"] if isinstance(batch, dict) else batch].mean()
