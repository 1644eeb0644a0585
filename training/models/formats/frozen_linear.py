"""A frozen linear layer in any quantized format. Its parts are ordinary parameters, so it can be streamed.

Shape suffixes: N tokens, I inputs, O outputs, R rank.
"""

import itertools
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.models.formats.weight_format import Parts, Rounded, WeightFormat

SAME_INPUTS = (("q_proj", "k_proj", "v_proj"), ("gate_proj", "up_proj"))
"""The layers of a module that usually read the same tensor, in their order."""


class _SharedInputs:
    """What the first of such layers has rounded, until the last has used it."""

    def __init__(self) -> None:
        self.source: Tensor | None = None
        self.rounded: Rounded | None = None


class FrozenLinear(nn.Linear):
    """Replaces a Linear or a Conv1D. The caller fills its parts, which are created on ``meta``."""

    def __init__(self, layer: Any, weight_format: WeightFormat) -> None:
        super().__init__(*weight_format.shape[::-1], bias=False, device="meta")
        weight_format.require()
        self.format = weight_format
        self.source_cls = type(layer)
        self.compute_dtype: torch.dtype | None = None
        """The dtype of the product without autocast. None means that of the input."""
        self.bias = layer.bias
        self.shared: _SharedInputs | None = None
        self.reads_first = self.reads_last = True
        self._is_transposed = not isinstance(layer, nn.Linear)
        parts = weight_format.parts()
        self.part_names = tuple(parts)
        for name, part in parts.items():
            setattr(self, name, nn.Parameter(part, requires_grad=False))

    @classmethod
    def replacing(cls, layer: Any, kind: type[WeightFormat]) -> Self:
        outputs, inputs = (layer.weight if isinstance(layer, nn.Linear) else layer.weight.T).shape
        return cls(layer, kind((outputs, inputs)))

    @property
    def parts(self) -> Parts:
        return {name: getattr(self, name) for name in self.part_names}

    def encode(self, weight: Tensor) -> Parts:
        """Return the values of the parts for the original layer's ``weight``."""
        return self.format.encode(self._oriented(weight))

    def rounded(self, weight: Tensor) -> Tensor:
        """Return the fp32 values that this layer has instead of the original layer's ``weight``."""
        return self._oriented(self.format.decode(self.encode(weight), torch.float32))

    def forward_with(self, weight: Tensor | None, input: Tensor) -> Tensor:
        """Compute what the original layer does with ``weight``, or with None with this layer's decoded one."""
        dtype = self.compute_dtype or input.dtype
        matrix = self.format.decode(self.parts, dtype) if weight is None else self._oriented(weight)
        return self._biased(F.linear(input.to(dtype), matrix.to(input.device, dtype)), input)

    def forward(self, input: Tensor) -> Tensor:
        inputs_NI = input.reshape(-1, self.in_features).to(self._dtype_for(input))
        if torch.is_grad_enabled():
            outputs_NO = _Product.apply(inputs_NI, None, None, None, None, None, self, *self.parts.values())
        else:
            outputs_NO = self.format.infer(inputs_NI, self.parts)
        return self._biased(outputs_NO.view(*input.shape[:-1], self.out_features), input)

    def adapted(
        self, inputs_NI: Tensor, reduced_NR: Tensor, a_RI: Tensor, b_OR: Tensor, source: Tensor | None = None
    ) -> Tensor:
        """Return the layer's output plus ``reduced_NR @ b_OR.T``.

        ``reduced_NR`` must be ``inputs_NI.detach() @ a_RI.T``, because the gradient of the inputs is computed here.
        ``inputs_NI`` may be a view of a ``source`` that other layers read too.
        """
        dtype = self._dtype_for(inputs_NI)
        operands = [each.to(dtype) for each in (inputs_NI, reduced_NR, a_RI.detach(), b_OR)]
        rounded = self._shared_rounding(operands[0].detach(), source) or (None, None)
        return self._biased(_Product.apply(*operands, *rounded, self, *self.parts.values()), inputs_NI)

    def _shared_rounding(self, inputs_NI: Tensor, source: Tensor | None) -> Rounded | None:
        if (shared := self.shared) is None or source is None:
            return None
        if self.reads_first:
            shared.source, shared.rounded = source, self.format.rounded(inputs_NI)
        rounded = shared.rounded if shared.source is source else None
        if self.reads_last:
            shared.source = shared.rounded = None
        return rounded

    def _dtype_for(self, input: Tensor) -> torch.dtype:
        device = input.device.type
        is_autocast = torch.is_autocast_enabled(device)
        return torch.get_autocast_dtype(device) if is_autocast else self.compute_dtype or input.dtype

    def _biased(self, output: Tensor, input: Tensor) -> Tensor:
        return (output if self.bias is None else output + self.bias).to(input.dtype)

    def _oriented(self, weight: Tensor) -> Tensor:
        return weight.T if self._is_transposed else weight


def rounds_inputs(model: nn.Module) -> bool:
    return any(isinstance(each, FrozenLinear) and each.format.rounds_inputs for each in model.modules())


def share_roundings(model: nn.Module) -> None:
    """Let adapted layers that read the same tensor round it only once."""
    for module, names in itertools.product(model.modules(), SAME_INPUTS):
        layers: list[Any] = [getattr(getattr(module, name, None), "base_layer", None) for name in names]
        if all(isinstance(each, FrozenLinear) and each.format.rounds_inputs for each in layers):
            shared = _SharedInputs()
            for layer in layers:
                layer.shared, layer.reads_first, layer.reads_last = (
                    shared,
                    layer is layers[0],
                    layer is layers[-1],
                )


class _Product(torch.autograd.Function):
    """Saves neither a decoded weight nor the inputs. Each pass adds the adapter's update within its product."""

    @staticmethod
    def forward(
        ctx: Any,
        inputs_NI: Tensor,
        reduced_NR: Any,
        a_RI: Any,
        b_OR: Any,
        codes_NP: Any,
        scales_N: Any,
        layer: FrozenLinear,
        *parts: Tensor,
    ) -> Tensor:
        ctx.format, ctx.names = layer.format, layer.part_names
        ctx.save_for_backward(reduced_NR, a_RI, b_OR, *parts)
        update = None if reduced_NR is None else (reduced_NR, b_OR.T)
        named = dict(zip(layer.part_names, parts, strict=True))
        if codes_NP is not None:
            return layer.format.multiply_rounded((codes_NP, scales_N), named, update, inputs_NI.dtype)
        return layer.format.multiply(inputs_NI, named, update, transposed=False)

    @staticmethod
    def backward(ctx: Any, gradient_NO: Tensor) -> tuple[Tensor | None, ...]:
        reduced_NR, a_RI, b_OR, *parts = ctx.saved_tensors
        of_inputs = of_reduced = of_b = None
        if reduced_NR is not None:
            of_reduced, of_b = gradient_NO.mm(b_OR), gradient_NO.T.mm(reduced_NR)
        if ctx.needs_input_grad[0]:
            update = None if of_reduced is None else (of_reduced, a_RI)
            named = dict(zip(ctx.names, parts, strict=True))
            of_inputs = ctx.format.multiply(gradient_NO, named, update, transposed=True)
        return of_inputs, of_reduced, None, of_b, None, None, None, *(None for _ in parts)
