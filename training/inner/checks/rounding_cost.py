"""Measures what rounding costs a model, on a little built-in text and on some of the run's.

Some models lose a third of their quality in bf16, and 4 bits can cost twice as much in another language as in English.

Shape suffixes: R rows, T tokens, N = R * T, V vocabulary.
"""

from collections.abc import Callable, Iterable
from itertools import batched, chain, islice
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
"""The first is taken from each of the two texts."""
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
    general_tokens: int
    """They come first, and the run's follow."""

    @classmethod
    def of(
        cls,
        pretrained: Pretrained,
        folder: Path,
        context: int,
        device: torch.device,
        dtype: BaseDtype = "fp32",
        own_documents: Iterable[Iterable[int]] = (),
    ) -> Self | None:
        """Read one layer at a time. Return None if the model can make nothing of the text. Raises GossamerError."""
        tokenizer, length = pretrained.open_tokenizer(), min(context, ROW_TOKENS)
        rows = [tokenizer.encode(each).ids[:length] for each in general_passages()]
        rows = [each for each in rows if len(each) == length][: TOKENS // length]
        general_tokens = length * len(rows)
        own = islice(chain.from_iterable(islice(each, length) for each in own_documents), TOKENS)
        rows += [each for each in map(list, batched(own, length, strict=False)) if len(each) == length]
        if not rows:
            return None
        base = FrozenBase(dtype, Streaming("disk"))
        model = load_frozen(pretrained.config, pretrained.weights_in(folder), base, device)
        tokens_RT = torch.tensor(rows, device=device)
        predicted_NV = _predicted(lambda each: model(input_ids=each, use_cache=False).logits, tokens_RT)
        return cls(tokens_RT, predicted_NV, general_tokens) if predicted_NV.isfinite().all() else None

    def cost_of(self, logits_of: Callable[[Tensor], Tensor]) -> float:
        """Return the share by which a form of the model raises the loss on text that the original would write.

        That is the KL divergence over the entropy, which needs far fewer tokens than a difference of two losses.
        The text on which it is higher counts.
        """
        old_NV, new_NV = self.log_probabilities_NV, _predicted(logits_of, self.tokens_RT)
        weights_NV = old_NV.exp()
        terms_N2 = torch.stack([(weights_NV * each).sum(1) for each in (old_NV - new_NV, -old_NV)], 1)
        sums = (each.sum(0) for each in terms_N2.tensor_split([self.general_tokens]) if len(each))
        return max(float((rise / entropy).nan_to_num(RUINED).clamp(0, RUINED)) for rise, entropy in sums)


@torch.no_grad()
def _predicted(logits_of: Callable[[Tensor], Any], tokens_RT: Tensor) -> Tensor:
    logits_NV: Tensor = logits_of(tokens_RT).flatten(0, 1).cpu()
    return logits_NV.float().log_softmax(1)
