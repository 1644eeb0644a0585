"""Times traced operators as a card would run them, to check the planner's estimate against.

Each operator takes the longer of two times: that of its arithmetic and that of its memory traffic (a roofline model).
The rates are assumptions, and caches and the cost of launching kernels are ignored, so this is no measurement.
"""

from collections import Counter
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gossamer.node.estimates.cards import BANDWIDTH_SHARE, CARDS, PRODUCT_SHARE, Card

ATTENTION_SHARE = 0.4
"""The assumed share of a card's peak rate. Attention gets no credit for skipping the scores of later tokens."""

WITHOUT_TRAFFIC = ("prim.", "empty", "_unsafe_view", "_local_scalar")


RTX_4090, RTX_3060 = CARDS["4090"], CARDS["3060"]


class Roofline(TorchDispatchMode):
    def __init__(self, card: Card) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.seconds: dict[str, float] = Counter()  # type: ignore[assignment]
        """By the kind of operator."""
        self._card = card

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = operator(*args, **(kwargs or {})), str(operator)
        if not operator.is_view and not any(word in name for word in WITHOUT_TRAFFIC):
            kind, arithmetic_s = _arithmetic(operator, args, self._card)
            written = args[0] if "_foreach" in name and not result else result
            traffic = _bytes_of(result if "embedding" in name else (args, written)) / BANDWIDTH_SHARE
            self.seconds[kind] += max(arithmetic_s, traffic / self._card.bytes_per_s)
        return result


def _arithmetic(operator: Any, args: Any, card: Card) -> tuple[str, float]:
    """Return the kind of an operator, and the seconds that its floating-point operations take."""
    aten = torch.ops.aten
    if operator.overloadpacket in (aten.mm, aten.addmm, aten.addmm_):
        left, right = args[-2:]
        return "products", 2 * left.numel() * right.shape[1] / PRODUCT_SHARE / card.operations_per_s
    if operator.overloadpacket in (aten.bmm, aten.baddbmm, aten.baddbmm_):
        left, right = args[-2:]
        rate = card.operations_per_s / (2 if left.dtype == torch.float32 else 1)
        return "products", 2 * left.numel() * right.shape[2] / PRODUCT_SHARE / rate
    if "attention" in str(operator):
        products = 5 if "backward" in str(operator) else 2
        return "attention", 2 * products * args[0].numel() * args[0].shape[
            2
        ] / ATTENTION_SHARE / card.operations_per_s
    return "other", 0.0


def _bytes_of(values: Any) -> int:
    tensors = (each for each in tree_leaves(values) if isinstance(each, Tensor))
    return sum(min(each.nbytes, each.untyped_storage().nbytes()) for each in tensors)
