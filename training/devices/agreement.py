"""Compares a fast computation with the plain one, on the device that will run it."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.training.devices.selection import DeviceError

TOLERANCES = {torch.float32: 1e-3, torch.float16: 1e-2, torch.bfloat16: 4e-2}
"""Relative errors, by the dtype of the computation. Rounding gives a fifth of these at most, and a fault far more."""
DEPTH_SLACK = 3.0
"""Rounding errors add up over several products, which get this multiple of the tolerance for one."""
ROUNDED_LAYER_SLACK, ROUNDED_MODEL_SLACK = 5.0, 10.0
"""The same for bf16, if the smallest change can move an input by a step of INT8, or send a token to another expert."""

type Computation = Callable[[], Sequence[Tensor]]


def disagreement(
    fast: Computation, plain: Computation, dtype: torch.dtype, *, slack: float = 1.0
) -> str | None:
    """Return why ``fast`` cannot replace ``plain``, or None if it can. Running out of memory is raised."""
    try:
        pairs = [
            (ours.cpu().float(), theirs.cpu().float()) for ours, theirs in zip(fast(), plain(), strict=True)
        ]
        errors = [float((ours - theirs).norm() / theirs.norm().clamp(min=1e-30)) for ours, theirs in pairs]
    except Exception as error:  # A missing or faulty kernel can raise anything.
        return reason_of(error)
    wrong = [error for error in errors if not error <= slack * TOLERANCES[dtype]]
    return f"its results differ by {wrong[0]:.1%}" if wrong else None


def for_layer(dtype: torch.dtype, is_rounded: bool) -> tuple[torch.dtype, float]:
    """Return the dtype and the slack for results that have passed through one decoder layer."""
    return (torch.bfloat16, ROUNDED_LAYER_SLACK) if is_rounded else (dtype, DEPTH_SLACK)


def for_model(dtype: torch.dtype, is_rounded: bool) -> tuple[torch.dtype, float]:
    """Return the dtype and the slack for results that have passed through all layers."""
    return (torch.bfloat16, ROUNDED_MODEL_SLACK) if is_rounded else (dtype, DEPTH_SLACK)


def reason_of(error: Exception) -> str:
    """Describe the failure of a fast path in one line. Raises an error if the plain path would fail too."""
    if is_out_of_memory(error) or isinstance(error, GossamerError):
        raise error
    reason = f"{type(error).__name__}: {str(error).strip()}".splitlines()[0][:200]
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        try:
            torch.cuda.synchronize()  # After an illegal memory access, every call fails.
        except RuntimeError:
            raise GossamerError(
                "the self-test of a fast path has crashed the GPU",
                why=reason,
                fix="set fast_paths = false in config.toml, and start the node again",
            ) from error
    return reason


def wrong_results(device: torch.device, what: str, how: str) -> DeviceError:
    return DeviceError(
        f"{device} computes wrong {what}",
        why=f"{how}, and merges would spread the damage",
        fix=["update the GPU's driver and PyTorch, and undo any overclocking", "or pass --device cpu"],
    )


def sample(*shape: int, seed: int) -> Tensor:
    """Return normally distributed values on the CPU, without touching the global generator."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), device="cpu")


def with_gradients(outputs: Tensor, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Return ``outputs``, and the gradients of ``inputs`` for a fixed random gradient of them."""
    gradient = sample(*outputs.shape, seed=0).to(outputs.device, outputs.dtype)
    return [outputs.detach(), *torch.autograd.grad(outputs, inputs, gradient)]
