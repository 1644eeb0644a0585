"""Measures the CPU time that ``gossamer.Swarm`` adds to a step of a program with 10M parameters.

    python -m benchmarks.throughput.step_hooks [--steps 300] [--width 1000]

The program trains a multilayer perceptron with AdamW on batches of 32, alone and on one thread. The time in the
optimizer's hooks is divided into copying the weights for merges and checkpoints, and everything else.
"""

import argparse
import tempfile
import time
from typing import Any
from unittest import mock

import torch
from torch import nn

import gossamer
from gossamer.loop.weights import ModelWeights

PARAMETERS = 10_000_000


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--width", type=int, default=1000)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    width = arguments.width
    layers = [
        nn.Sequential(nn.Linear(width, width), nn.LayerNorm(width)) for _ in range(PARAMETERS // width**2)
    ]
    model = nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, arguments.steps)
    marks: list[float] = []
    hooks_s = copying_s = 0.0
    execute = ModelWeights.execute

    def timed_execute(*arguments: Any) -> None:
        nonlocal copying_s
        began_s = time.thread_time()
        execute(*arguments)
        copying_s += time.thread_time() - began_s

    def mark(*_: object) -> None:
        marks.append(time.thread_time())

    def surround() -> None:
        optimizer.register_step_pre_hook(mark)
        optimizer.register_step_post_hook(mark)

    with tempfile.TemporaryDirectory() as home:
        surround()
        options = {"home": home, "listen": "/ip4/127.0.0.1/tcp/0", "lan": False, "upnp": False}
        with (
            gossamer.Swarm("hooks", model, optimizer, scheduler=scheduler, **options),
            mock.patch.object(ModelWeights, "execute", timed_execute),
        ):
            surround()
            began_s = time.thread_time()
            for _ in range(arguments.steps):
                inputs = torch.randn(32, width)
                nn.functional.mse_loss(model(inputs), inputs).backward()
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                hooks_s += marks[1] - marks[0] + marks[3] - marks[2]
                marks.clear()
            step_s = time.thread_time() - began_s - hooks_s
    print(f"{len(list(model.parameters()))} tensors, {1e3 * step_s / arguments.steps:.1f} ms per step")
    for name, seconds in [("copying", copying_s), ("checks and bookkeeping", hooks_s - copying_s)]:
        print(f"{name}: {1e3 * seconds / arguments.steps:.2f} ms ({seconds / step_s:.2%})")


if __name__ == "__main__":
    main()
