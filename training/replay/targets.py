"""The targets of a replayed token: the untrained model's likeliest next tokens, followed by their probabilities.

Unlike sampled targets, they give no gradient until the model changes. Shape suffixes: N tokens, V vocabulary.
"""

import torch
from torch import Tensor

LIKELIEST = 32
REST_MIN = 1e-3
"""Is added to the probability of all other tokens, which rounding would otherwise dominate."""


def likeliest(logits_NV: Tensor, _points: Tensor) -> Tensor:
    return torch.cat(logits_NV.softmax(1).topk(min(LIKELIEST, logits_NV.shape[1]))[::-1], 1)


def summed_divergence(logits_NV: Tensor, targets: Tensor) -> Tensor:
    """Return the KL divergence from ``targets``, in which all other tokens count as one. Negative ones are ignored."""
    tokens, old = targets.clamp(min=0).chunk(2, 1)
    log_new = logits_NV.float().log_softmax(1).gather(1, tokens.long())
    new = log_new.exp() * (targets[:, :1] >= 0)
    old_rest, new_rest = (1 + REST_MIN - each.sum(1) for each in (old, new))
    return (old.xlogy(old) - old * log_new).sum() + old_rest.xlogy(old_rest / new_rest).sum()
