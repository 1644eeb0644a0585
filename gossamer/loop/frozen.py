"""Compares the frozen parameters of members by hash, because adapters for different base models must not be merged."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from blake3 import blake3

from gossamer.loop.discovery import FoundTensor, ModelError
from gossamer.loop.ranks import whole
from gossamer.training.codecs.codec import memory_of
from gossamer.training.spec.models import FROZEN_GROUPS_MAX

BLOCK = 1 << 22


def frozen_digests(frozen: Sequence[FoundTensor]) -> tuple[str, ...]:
    """Hash the tensors in groups. All ranks must call this.

    Values are rounded to bf16, so that a model hashes alike in bf16 and fp32. Of a quantized tensor only the name
    counts, because its bits depend on the GPU.
    """
    digests = []
    for group in _groups(frozen):
        hasher = blake3()
        for each in group:
            hasher.update(each.name.encode())
            if each.tensor.is_floating_point() and not hasattr(each.tensor, "quant_state"):
                values = whole(each.tensor.detach()).flatten()
                for start in range(0, len(values), BLOCK):
                    hasher.update(memory_of(values[start : start + BLOCK].to(torch.bfloat16).cpu()))
        digests.append(hasher.hexdigest(8))
    return tuple(digests)


def check_frozen(frozen: Sequence[FoundTensor], own: Sequence[str], theirs: Sequence[str], run: str) -> None:
    """Raise ModelError if the digests differ."""
    if own == theirs:
        return
    where = "there is a different number of them"
    if len(own) == len(theirs) and frozen:
        group = next(group for group, a, b in zip(_groups(frozen), own, theirs, strict=True) if a != b)
        where = f"the first difference is in {group[0].name}"
        where += f" or the {len(group) - 1} after it" if len(group) > 1 else ""
    raise ModelError(
        f"the frozen parameters are not those of the run {run}: {where}",
        why="what the members learn fits only the weights that they have in common",
        fix=[
            "load the same checkpoint as the other members",
            "or, if they may differ, let all members exclude them with local=[...] in a new run",
        ],
    )


def _groups(frozen: Sequence[FoundTensor]) -> list[list[FoundTensor]]:
    ordered, count = sorted(frozen, key=lambda each: each.name), min(len(frozen), FROZEN_GROUPS_MAX)
    return [ordered[len(ordered) * k // count : len(ordered) * (k + 1) // count] for k in range(count)]
