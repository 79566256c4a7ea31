"""Runs a command of jaxdec on stand-ins for GPUs, and prints the programs that span processes."""

import atexit
import sys

import pytest

from jaxdec import cli
from tests.card import Card

if __name__ == "__main__":
    card = Card(pytest.MonkeyPatch())
    card.memory = int(sys.argv.pop(1))
    atexit.register(lambda: print(*card.spanning))
    sys.exit(cli.main())
