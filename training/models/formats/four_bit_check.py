"""Tests the 4-bit kernels of bitsandbytes on the device in the first argument, and prints ``true`` if they work.

It is a process of its own, because the library may exit on a GPU that it was not built for.
"""

import json
import sys

import torch
from torch import nn

from gossamer.training.devices.agreement import sample
from gossamer.training.models.formats.four_bit import Linear4bit

SIZE = 256
ERROR_MAX = 0.12
"""NF4 changes normally distributed weights by 9%."""


def quantizes_on(device: torch.device) -> bool:
    weight, layer = sample(SIZE, SIZE, seed=0), Linear4bit(nn.Linear(SIZE, SIZE, device="meta"), None)
    parts = layer.quantize(weight.to(device, torch.bfloat16))
    restored = (
        layer.format.dequantize(parts, dtype) for dtype in (torch.bfloat16, torch.float16, torch.float32)
    )
    return all((each.cpu() - weight).norm() <= ERROR_MAX * weight.norm() for each in restored)


if __name__ == "__main__":
    sys.stdout.write(json.dumps(quantizes_on(torch.device(sys.argv[1]))) + "\n")
