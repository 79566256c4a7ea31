"""Times the baselines, torch DDP and decent-dp, on the same model. See run.py.

Install: pip install torch==2.13.0 && pip install --no-deps decent-dp==0.2.3 loguru
Run under mpirun: PYTHON peers.py ddp|complete|ring|one-peer-exp
"""

import argparse
import json
import os
import time
import timeit

import torch
import torch.distributed as dist
from torch import nn

WIDTH, LAYERS, WARM = 800, 11, 4


class Accelerator(torch.autograd.Function):
    """Emulates a layer's compute time by sleeping: one third forward, two thirds backward."""

    @staticmethod
    def forward(ctx, x, seconds):
        ctx.seconds = seconds
        time.sleep(seconds / 3)
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        time.sleep(2 * ctx.seconds / 3)
        return gradient, None


class Layer(nn.Module):
    """A dense layer with an emulated compute time."""

    def __init__(self, inputs):
        super().__init__()
        self.dense, self.seconds = nn.Linear(inputs, WIDTH), 0.0

    def forward(self, x):
        return Accelerator.apply(torch.relu(self.dense(x)), self.seconds)


def gradient(net, x, y):
    nn.functional.cross_entropy(net(x), y).backward()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("method")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--sleep", type=float, default=0.74, help="compute seconds per step")
    args = parser.parse_args()
    os.environ |= {
        "RANK": os.environ["OMPI_COMM_WORLD_RANK"],
        "WORLD_SIZE": os.environ["OMPI_COMM_WORLD_SIZE"],
        "LOCAL_WORLD_SIZE": "1",
        "MASTER_ADDR": "10.77.0.1",
        "MASTER_PORT": "29500",
        "GLOO_SOCKET_IFNAME": "eth0",
    }
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    widths = [64] + [WIDTH] * (LAYERS - 1)
    layers = [Layer(width) for width in widths]
    model = nn.Sequential(*layers, nn.Linear(WIDTH, 10))
    x, y = torch.randn(8, 64), torch.randint(0, 10, (8,))
    computing = min(timeit.repeat(lambda: gradient(model, x, y), number=1, repeat=5))
    model.zero_grad()
    for layer in layers:
        layer.seconds = (args.sleep - computing) / LAYERS
    if args.method == "ddp":
        net = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        optimizer = torch.optim.AdamW(net.parameters(), 1e-3)
    else:
        from decent_dp.ddp import DecentralizedDataParallel
        from decent_dp.optim import optim_fn_adamw

        net = DecentralizedDataParallel(
            model,
            optim_fn=optim_fn_adamw,
            topology=args.method,
            bucket_size_in_mb=5,
            _local_world_size=1,
        )
        optimizer = None
    seconds = []
    for step in range(WARM + args.steps):
        if step == WARM:
            dist.barrier()
        began = time.perf_counter()
        if optimizer is not None:
            optimizer.zero_grad()
        gradient(net, x, y)
        if optimizer is not None:
            optimizer.step()
        seconds.append(time.perf_counter() - began)
    if dist.get_rank() == 0:
        print(json.dumps({"seconds": seconds[WARM:]}), flush=True)
    dist.barrier()
    os._exit(0)


if __name__ == "__main__":
    main()
