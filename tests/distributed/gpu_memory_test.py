"""What JAX may use of a card of 1,000 bytes, and the advice for getting more."""

import types

import jax
import pytest

from jaxdec.distributed import gpu_memory
from jaxdec.errors import DeviceMemoryError
from jaxdec.run import device_memory
from jaxdec.xla import internals

POLICY = "--xla_gpu_memory_fraction_policy"
FIXED, ON_DEMAND = {gpu_memory.FRACTION: "0.75"}, {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}


@pytest.fixture
def card(monkeypatch):
    """Returns a function that makes the default device a GPU with these figures."""

    def install(environment, limit, pool, unused):
        stats = {"bytes_limit": limit, "pool_bytes": pool}
        device = types.SimpleNamespace(memory_stats=lambda: stats, platform="gpu")
        monkeypatch.setattr("os.environ", dict(environment))
        monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
        monkeypatch.setattr(internals, "gpu_pool_grows", lambda: not environment)
        monkeypatch.setattr(gpu_memory, "_unused", lambda _: unused)
        monkeypatch.setattr(device_memory, "default_device", lambda: device)
        return device

    return install


@pytest.mark.parametrize(
    ("figures", "usable", "is_crowded", "advice"),
    [
        pytest.param((FIXED, 750, 750, 240), 750, False, "FRACTION=0.9 ", id="fixed"),
        pytest.param(({}, 1000, 750, 240), 750, False, f"{POLICY}=0.9+ ", id="growing"),
        pytest.param(({"XLA_FLAGS": f"{POLICY}=0.9+"}, 1000, 900, 90), 900, False, "", id="policy"),
        pytest.param(({"XLA_FLAGS": f"{POLICY}=0.4-0.8"}, 800, 400, 590), 400, False, "y=0.9+"),
        pytest.param(({}, 1000, 750, 50), 750, True, "", id="others use the rest"),
        pytest.param(({}, 1000, 0, 400), 360, True, "", id="no pool yet"),
        pytest.param((FIXED, 750, 400, 590), 400, True, "", id="others have ended"),
        pytest.param((ON_DEMAND, 750, 100, 300), 360, True, "", id="on demand"),
        pytest.param(({gpu_memory.FRACTION: "0.1"}, 100, 100, 405), 100, True, "FRACTION=0.45 "),
        pytest.param(({gpu_memory.FRACTION: "2"} | ON_DEMAND, 2000, 0, 990), 2000, False, ""),
    ],
)
def test_a_larger_share_is_advised_only_if_it_is_free(figures, usable, is_crowded, advice, card):
    room = gpu_memory.room(card(*figures))
    assert (device_memory.limit(), room.is_crowded) == (usable, is_crowded)
    assert advice in room.setting if advice else room.gain == 1


@pytest.mark.parametrize(
    ("given", "advice"),
    [({}, "FRACTION=0.9 "), ({"XLA_FLAGS": f"{POLICY}=0.75+"}, f"{POLICY}=0.9 ")],
)
def test_the_jobs_of_a_sweep_do_not_crowd_each_other(given, advice, card):
    device = card(FIXED | given, 375, 375, 240)
    gpu_memory.divide(2)
    room = gpu_memory.room(device)
    assert (gpu_memory.fraction(), room.usable, room.is_crowded) == (0.375, 375, False)
    assert advice in room.setting


def test_the_processes_of_a_program_decide_alike_but_each_checks_its_own_card(card, monkeypatch):
    card(FIXED, 750, 400, 10)
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    monkeypatch.setattr(device_memory, "_for_step", lambda _: "try less")
    program = types.SimpleNamespace(placement=types.SimpleNamespace(mesh=None), origin=None)
    assert device_memory.limit() == 750
    with pytest.raises(DeviceMemoryError, match=r"other processes use .*_DEVICES; try less$"):
        device_memory.check(program, size=500)
