"""Trains a share of the sweep's runs in PyTorch, each as a CUDA graph, and saves their models.

Arguments: SIZE FOLDER PROCESS PROCESSES.
"""

import pathlib
import sys
from collections.abc import Sequence

import torch

from experiments.gpu import with_torch, workloads


class SweepRun(with_torch.Nodes):
    """LeNets that start equal. Each draws its batches from its own examples, on the device."""

    def __init__(self, workload: workloads.Workload, device: str, graph: str, rate: float):
        super().__init__("lenet", workload, device, graph, rate)
        for model in self.models[1:]:
            model.load_state_dict(self.models[0].state_dict())
        examples = workloads.examples("lenet", workload, workloads.STEPS_OF_DATA)
        columns = examples["inputs"], examples["labels"].astype("int64")
        self.columns = [
            torch.as_tensor(x, device=device).unflatten(0, (workload.nodes, -1)) for x in columns
        ]
        self.rows = workload.rows

    def step(self, streams: Sequence[torch.cuda.Stream] = ()) -> None:
        chosen = torch.randint(self.columns[0].shape[1], (self.rows,), device=self.device)
        inputs, labels = (x.index_select(1, chosen) for x in self.columns)
        self.batches = [{"inputs": x, "labels": y} for x, y in zip(inputs, labels, strict=True)]
        super().step(streams)

    def train(self, steps: int) -> None:
        self.step()
        step, done = (self.as_graph(), 2) if self.device == "cuda" else (self.step, 1)
        for _ in range(done, steps):
            step()
        self.wait()


def main(size: str, folder: str, process: str, processes: str) -> None:
    device, workload = with_torch.set_up(size), workloads.get("lenet", size == "small")
    for i in range(int(process), len(workloads.SWEEP), int(processes)):
        run = SweepRun(workload, device, *workloads.SWEEP[i])
        run.train(workloads.SWEEP_STEPS[size])
        state = [x.state_dict() for x in (*run.models, run.optimizer)]
        torch.save(state, pathlib.Path(folder, f"{i}.pt"))


if __name__ == "__main__":
    main(*sys.argv[1:])
