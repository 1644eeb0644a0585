"""Mixed precision: autocast in bf16 or fp16, and the loss scaling that fp16 needs.

fp16 has a narrow range. Small gradients underflow, so the loss is multiplied by a scale before the backward pass
(Micikevicius et al., arXiv 1710.03740). If the gradient then overflows, ``torch.amp.GradScaler`` would skip the
step. Here the step is repeated with a lower scale instead, because merges weigh each member by the tokens that it
has trained on. If the forward pass overflows, no scale can help, and fp16 is turned off.
"""

import contextlib
from typing import Any, Literal

import structlog
import torch
from torch import Tensor, nn

from gossamer.training.models.formats.frozen_linear import FrozenLinear

type HalfDtype = Literal["bf16", "fp16"]
HALF_DTYPES: dict[HalfDtype, torch.dtype] = {"bf16": torch.bfloat16, "fp16": torch.float16}

SCALE_MIN, SCALE_INITIAL, SCALE_MAX = 1, 1 << 16, 1 << 24
"""Scales are powers of two, so that scaling does not round."""
GROWTH_STEPS = 200
"""The scale doubles this often, which costs at most one repeated step each time."""

log = structlog.get_logger()


class MixedPrecision:
    def __init__(self, model: nn.Module, device: torch.device, dtype: HalfDtype | None) -> None:
        """Prepare ``model`` to compute in ``dtype`` or, with None, in the dtypes of its weights."""
        self.dtype = dtype
        self.loss_scale = SCALE_INITIAL
        """Used only in fp16."""
        self._model = model
        self.device = device
        if dtype == "fp16":
            _convert_frozen(
                model, torch.bfloat16, torch.float16
            )  # The unquantized layers of a quantized model.
        _set_compute_dtype(model, HALF_DTYPES[dtype] if dtype else torch.float32)

    def autocast(self) -> contextlib.AbstractContextManager[Any]:
        if not self.dtype:
            return contextlib.nullcontext()
        return torch.autocast(self.device.type, HALF_DTYPES[self.dtype])

    def scaled(self, loss: Tensor) -> Tensor:
        return loss * self.loss_scale if self.dtype == "fp16" else loss

    def unscale_(self, gradient: Tensor, loss: Tensor, step: int) -> bool:
        """Undo the scaling of ``gradient``. Returns False if it overflowed and has to be computed again."""
        if self.dtype != "fp16":
            return True
        values = torch.stack([loss, torch.linalg.vector_norm(gradient)])
        is_loss_finite, is_gradient_finite = values.isfinite().tolist()
        if is_loss_finite and is_gradient_finite:
            gradient.div_(self.loss_scale)
            if (step + 1) % GROWTH_STEPS == 0:
                self.loss_scale = min(2 * self.loss_scale, SCALE_MAX)
            return True
        if is_loss_finite and self.loss_scale > SCALE_MIN:
            self.loss_scale //= 2
        else:
            self.turn_off_fp16()
        return False

    def turn_off_fp16(self) -> None:
        """Compute in fp32 from now on. Frozen fp16 weights become bf16, which has the same size and more range."""
        self.dtype = None
        has_half_weights = _convert_frozen(self._model, torch.float16, torch.bfloat16)
        _set_compute_dtype(self._model, torch.float32)
        fallback = "bf16" if has_half_weights else "fp32"
        log.warning(f"this model overflows in fp16: continuing in {fallback}, which is slower on this GPU")


def _convert_frozen(model: nn.Module, source: torch.dtype, target: torch.dtype) -> bool:
    """Convert the tensors of dtype ``source`` in place, and return whether there were any. Trained ones are fp32."""
    tensors = [tensor for tensor in (*model.parameters(), *model.buffers()) if tensor.dtype == source]
    for tensor in tensors:
        is_placeholder = tensor.numel() > 1 and not any(
            tensor.stride()
        )  # Of a streamed layer: it must stay small.
        values = tensor.data.as_strided((), ()) if is_placeholder else tensor.data
        tensor.data = values.to(target).expand(tensor.shape)
    return bool(tensors)


def _set_compute_dtype(model: Any, dtype: torch.dtype) -> None:
    """Set the dtype in which quantized layers multiply without autocast."""
    for module in model.modules():
        if isinstance(module, FrozenLinear):
            module.compute_dtype = dtype
