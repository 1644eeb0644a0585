"""Checks a device by comparing a small matrix product and its gradients with an fp64 result from the CPU.

The inputs are the same on every machine. ``python -m gossamer.training.inner.checks.self_test DEVICE`` prints the
result as JSON, and for several devices the worst one. It runs as a separate process because initializing a
broken driver can cause a crash.
"""

import sys
import time

import msgspec
import torch

from gossamer.common.errors import GossamerError
from gossamer.training.devices.compiler import compiler_obstacle
from gossamer.training.devices.selection import resolve_device
from gossamer.training.devices.several import candidate_devices
from gossamer.training.inner.checks.head_check import check_product
from gossamer.training.inner.trainer import unused_gpu

ROWS, INNER, COLUMNS = 64, 256, 96
VOCABULARY = 50_257
"""That of GPT-2. Some GPUs fail only in sums of such a length."""


class SelfTest(msgspec.Struct, frozen=True, kw_only=True):
    device: str
    name: str
    error: float
    """The largest absolute error relative to the largest value, or infinity if any result is not finite."""
    seconds: float


def self_test(device: torch.device) -> SelfTest:
    generator = torch.Generator().manual_seed(0)
    left = torch.randn(ROWS, INNER, generator=generator)
    right = torch.randn(INNER, COLUMNS, generator=generator)
    start_s = time.perf_counter()
    actual = [tensor.cpu().double() for tensor in _product_and_gradients(left.to(device), right.to(device))]
    seconds = time.perf_counter() - start_s
    exact = _product_and_gradients(left.double(), right.double())
    errors = [
        float((a - b).abs().max() / b.abs().max()) if bool(a.isfinite().all()) else float("inf")
        for a, b in zip(actual, exact, strict=True)
    ]
    if device.type != "cpu":
        check_product(torch.randn(VOCABULARY, INNER, generator=generator).to(device))
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    return SelfTest(device=str(device), name=name, error=max(errors), seconds=seconds)


def _product_and_gradients(left: torch.Tensor, right: torch.Tensor) -> list[torch.Tensor]:
    left, right = left.detach().requires_grad_(), right.detach().requires_grad_()
    product = left @ right
    return [product.detach(), *torch.autograd.grad(product.square().mean(), (left, right))]


def main() -> None:
    try:
        device = resolve_device(sys.argv[1])
        results = [self_test(resolve_device(name)) for name in candidate_devices(sys.argv[1])[0]]
        result = max(results, key=lambda each: each.error)
        outcome: object = {
            "result": result,
            "unused": unused_gpu(sys.argv[1]),
            "compiler": compiler_obstacle(device),
        }
    except GossamerError as error:
        outcome = {"error": {"what": error.what, "why": error.why, "fix": error.fix}}
    except RuntimeError as error:
        outcome = {"error": {"what": f"{sys.argv[1]}: {error}", "why": "", "fix": ""}}
    sys.stdout.write(msgspec.json.encode(outcome).decode() + "\n")


if __name__ == "__main__":
    main()
