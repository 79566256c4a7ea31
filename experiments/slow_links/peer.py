"""Times torchft's DiLoCo on a GPT of the same size, with random bytes. run.py starts this program.

Install: pip install torch==2.13.0 torchft==0.2.0 opentelemetry-sdk==1.39.1
         opentelemetry-exporter-otlp-proto-http==1.39.1
"""

import datetime
import itertools
import os
import time

import torch
import torchft
from torch import nn
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from experiments.slow_links import pacing

WIDTH, MLP, CONTEXT, HOSTS = 88, 384, 32, 4
# The link's Mbit/s, the local steps, the fragments and the delay. At home, torchft gets nearly the
# schedule of the other DiLoCo, and the longest delay that it allows.
SCHEDULES = {"data centre": (1000, 16, 1, 0), "home": (1, 66, 3, 21)}


def measure(link: str, manager: torchft.Manager) -> None:
    torch.manual_seed(0)
    embed, norm = nn.Embedding(256, WIDTH), nn.LayerNorm(WIDTH)
    options = {"batch_first": True, "norm_first": True, "bias": False}
    blocks = [nn.TransformerEncoderLayer(WIDTH, 2, MLP, 0.0, "gelu", **options) for _ in range(2)]
    mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
    model = nn.ModuleList([embed, norm, *blocks])
    nn.init.normal_(embed.weight, std=0.02)
    mbit, every, count, delay = SCHEDULES[link]
    fragments = [nn.ParameterList() for _ in range(count)]
    for array in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda each: sum(map(torch.numel, each))).append(array)
    inner = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
    outer = [torch.optim.SGD(each.parameters(), 0.7, 0.75, nesterov=True) for each in fragments]

    def train(pacer: pacing.Pacer) -> pacing.Pacer:
        for _ in itertools.islice(pacer, pacer.steps):
            tokens = torch.randint(256, (4, CONTEXT + 1))
            x = embed(tokens[:, :-1])
            for block in blocks:
                x = block(x, mask, is_causal=True)
            logits = (norm(x) @ embed.weight.T).flatten(0, 1)
            inner.zero_grad()
            nn.functional.cross_entropy(logits, tokens[:, 1:].flatten()).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            inner.step()
        return pacer

    if mbit == pacing.UNLIMITED:
        train(pacing.Pacer(mbit, 1)).record(method="torchft", link=None)
    with DiLoCo(
        manager,
        fragments,
        inner,
        outer,
        every,
        pin_memory=False,
        use_bucketization=True,
        fragment_sync_delay=delay,
    ):
        pacer = train(pacing.Pacer(mbit, every))
    assert manager.current_step() == pacer.steps // every * count, "an exchange failed"
    pacer.record(method="torchft", link=link)


def main() -> None:
    rank, servers = pacing.rank(), []
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    torch.set_num_threads(1)
    for port, link in enumerate(SCHEDULES, 29510):
        if rank == 0:
            servers.append(
                LighthouseServer(f"10.77.0.1:{port}", HOSTS, heartbeat_timeout_ms=30_000)
            )
        store = torch.distributed.TCPStore(f"node{rank}", 0, is_master=True, wait_for_workers=False)
        manager = torchft.Manager(
            torchft.ProcessGroupGloo(),
            None,
            None,
            HOSTS,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=f"node{rank}",
            store_port=store.port,
            lighthouse_addr=f"http://node0:{port}",
            replica_id=str(rank),
            heartbeat_interval=datetime.timedelta(seconds=2),
            init_sync=False,
        )
        servers.append(store)
        measure(link, manager)
        time.sleep(0.5)  # the other hosts may still be receiving
        manager.shutdown(wait=False)
    os._exit(0)


if __name__ == "__main__":
    main()
