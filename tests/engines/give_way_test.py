"""An evaluation's messages wait for a model exchange, but not for one that is stuck."""

import concurrent.futures
import time
from unittest import mock

import numpy as np

from jaxdec.contrib.host_engine.exchange import BackgroundExchange


def test_the_wait_is_for_the_newest_exchange_and_ends_when_that_is_overdue():
    exchange = BackgroundExchange(mock.Mock(rank=0), None, (), 0)
    with (
        mock.patch.object(time, "monotonic", return_value=100.0) as clock,
        mock.patch.object(concurrent.futures, "wait") as wait,
    ):
        exchange.permute(np.ones(1), [(1, 0)], lane=1)
        clock.return_value += 3
        while exchange._advance():
            pass
        exchange.permute(np.ones(1), [(1, 0)], lane=1)
        for elapsed, remaining in ((1, 5), (10, 0)):
            clock.return_value += elapsed
            exchange.give_way()
            [pending], timeout = wait.call_args.args
            assert (pending.done(), timeout) == (False, remaining)
