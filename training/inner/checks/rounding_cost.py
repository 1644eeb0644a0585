"""Measures what rounding costs a model, on a little built-in text. Some lose a third of their quality in bf16.

Shape suffixes: R rows, T tokens, N = R * T, V vocabulary.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from gossamer.training.data.general_text import general_passages
from gossamer.training.inner.workload import Workload
from gossamer.training.models.formats.table import FLOATS, BaseDtype
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.layer_stream import Streaming
from gossamer.training.models.streaming.loading import FrozenBase, load_frozen

TOKENS, ROW_TOKENS = 128, 64
COST_MAX, QUANTIZED_COST_MAX = 0.01, 0.05
"""Adapters win back a part of what a quantized format costs, and the alternatives to it are slower."""
RUINED = 100.0
"""The cost of a form whose output is not finite."""
LAYERS_IN_MEMORY = 3


def is_costly(form: BaseDtype, cost: float) -> bool:
    return cost > (COST_MAX if form in FLOATS else QUANTIZED_COST_MAX)


def original_bytes(work: Workload, dtype: BaseDtype) -> int:
    """Return the memory that ``Original.of`` needs."""
    layer = max((each.total for each in work.layers), default=0)
    return FLOATS[dtype].itemsize * (work.other.total + LAYERS_IN_MEMORY * layer)


class Original(NamedTuple):
    """What the model predicts without rounding."""

    tokens_RT: Tensor
    log_probabilities_NV: Tensor

    @classmethod
    def of(
        cls,
        pretrained: Pretrained,
        folder: Path,
        context: int,
        device: torch.device,
        dtype: BaseDtype = "fp32",
    ) -> Self | None:
        """Read one layer at a time. Return None if the model can make nothing of the text. Raises GossamerError."""
        tokenizer, length = pretrained.open_tokenizer(), min(context, ROW_TOKENS)
        rows = [tokenizer.encode(each).ids[:length] for each in general_passages()]
        if not (rows := [each for each in rows if len(each) == length][: TOKENS // length]):
            return None
        base = FrozenBase(dtype, Streaming("disk"))
        model = load_frozen(pretrained.config, pretrained.weights_in(folder), base, device)
        tokens_RT = torch.tensor(rows, device=device)
        predicted_NV = _predicted(lambda each: model(input_ids=each, use_cache=False).logits, tokens_RT)
        return cls(tokens_RT, predicted_NV) if predicted_NV.isfinite().all() else None

    def cost_of(self, logits_of: Callable[[Tensor], Tensor]) -> float:
        """Return the share by which a form of the model raises the loss on text that the original would write.

        That is the KL divergence over the entropy, which needs far fewer tokens than a difference of two losses.
        """
        old_NV, new_NV = self.log_probabilities_NV, _predicted(logits_of, self.tokens_RT)
        weights_NV = old_NV.exp()
        cost = (weights_NV * (old_NV - new_NV)).sum() / -(weights_NV * old_NV).sum()
        return float(cost.nan_to_num(RUINED).clamp(0, RUINED))


@torch.no_grad()
def _predicted(logits_of: Callable[[Tensor], Any], tokens_RT: Tensor) -> Tensor:
    logits_NV: Tensor = logits_of(tokens_RT).flatten(0, 1).cpu()
    return logits_NV.float().log_softmax(1)
