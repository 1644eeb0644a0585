"""Several processes, one for each GPU, as one member of a swarm. Without a GPU, they run on the CPU.

    GOSSAMER_WAIT_FOR=2 torchrun --standalone --nproc-per-node 2 examples/with_torchrun.py
    GOSSAMER_HOME=second torchrun --standalone --nproc-per-node 2 examples/with_torchrun.py 'gossamer:join/1/...'

The first command starts a run and prints its invite. The second joins it, here or on another machine.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossamer

STEPS = 150

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")

torch.manual_seed(0)  # All members have the same points, labelled with their largest coordinate.
points, held_out = torch.randn(8000, 8), torch.randn(2000, 8, device=device)
dataset = TensorDataset(points, points.argmax(dim=1))
network = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 8)).to(device)
model = nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

where = sys.argv[1] if len(sys.argv) > 1 else "points-ddp"
with gossamer.Swarm(where, model, optimizer) as swarm:  # on every rank
    loader = DataLoader(dataset, batch_size=32, sampler=swarm.sampler(dataset))  # this rank's part
    while swarm.step < STEPS:
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            swarm.log(loss=loss)
            if swarm.step >= STEPS:
                break

if dist.get_rank() == 0:
    accuracy = (network(held_out).argmax(dim=1) == held_out.argmax(dim=1)).float().mean()
    print(f"held-out accuracy: {accuracy:.3f}")
dist.destroy_process_group()
