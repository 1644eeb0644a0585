"""Compares the frozen parameters of members, because adapters for different base models must not be merged.

Each group of tensors has a fingerprint of 8 bytes: four random projections, which rounding to fp16 or bf16 barely
changes. Of a quantized tensor only the name counts, because its bits depend on the GPU.
"""

import math
from collections.abc import Collection, Iterator, Sequence

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from gossamer.loop.discovery import FoundTensor, ModelError
from gossamer.loop.ranks import whole
from gossamer.training.spec.models import FROZEN_GROUPS_MAX, UNCHECKED_GROUP

BLOCK, ROW, PROJECTIONS = 1 << 22, 1 << 11, 4
TOLERANCE = 0.006
"""Relative to the size of the weights. Rounding to bf16 changes them by 0.002 on average, and by 0.004 at most."""
VALUE_MAX = 1e4


class FrozenFingerprints:
    """All ranks must create it if a tensor is sharded."""

    def __init__(self, frozen: Sequence[FoundTensor]) -> None:
        ordered, count = sorted(frozen, key=lambda each: each.name), min(len(frozen), FROZEN_GROUPS_MAX)
        self._groups = [
            ordered[len(ordered) * k // count : len(ordered) * (k + 1) // count] for k in range(count)
        ]
        self._own = [_project(group) for group in self._groups]

    @property
    def digests(self) -> tuple[str, ...]:
        return tuple(digest for digest, _ in self._own)

    def check(self, theirs: Sequence[str], run: str, *, excused: Collection[str]) -> None:
        """Raise ModelError if a group differs from the run's, unless it has a tensor that is ``excused``."""
        if len(theirs) != len(self._own):
            raise _differ(run, "there is a different number of them")
        for group, (own, size), other in zip(self._groups, self._own, theirs, strict=True):
            is_same = other in (own, UNCHECKED_GROUP) or _distance(own, other) <= TOLERANCE * size
            if not is_same and not any(each.name in excused for each in group):
                rest = f" or the {len(group) - 1} after it" if len(group) > 1 else ""
                raise _differ(run, f"the first difference is in {group[0].name}{rest}")


def _differ(run: str, where: str) -> ModelError:
    return ModelError(
        f"the frozen parameters are not those of the run {run}: {where}",
        why="what the members learn fits only the weights that they have in common",
        fix=[
            "load the same checkpoint as the other members",
            "or, if they may differ, let all members exclude them with local=[...] in a new run",
        ],
    )


def _blocks(each: FoundTensor) -> Iterator[Tensor]:
    if each.tensor.is_floating_point() and not hasattr(each.tensor, "quant_state"):
        yield from torch.split(whole(each.tensor.detach()).flatten(), BLOCK)


def _project(group: Sequence[FoundTensor]) -> tuple[str, float]:
    """Return the projections of the group in fp16, and the root mean square of its values."""
    sums, squares, count = np.zeros(PROJECTIONS), 0.0, 0
    for each in group:
        for number, block in enumerate(_blocks(each)):
            values = block.float().nan_to_num(0.0).clamp_(-VALUE_MAX, VALUE_MAX)
            rows = torch.nn.functional.pad(values, (0, -len(values) % ROW)).view(-1, ROW)
            signs = _signs(f"{each.name}/{number}", ROW + len(rows)).to(rows.device)
            with torch.autocast(rows.device.type, enabled=False):
                sums += (rows @ signs[:ROW] * signs[ROW:]).sum(0).cpu().numpy()
            squares, count = squares + float(rows.square().sum()), count + len(values)
    if not squares:
        sums, count = _signs(" ".join(each.name for each in group), 1 << 8).mean(0).numpy(), 1
    return (sums / math.sqrt(count)).astype("<f2").tobytes().hex(), math.sqrt(squares / count)


def _signs(seed: str, count: int) -> Tensor:
    bits = np.unpackbits(np.frombuffer(blake3(seed.encode()).digest(count), np.uint8)).reshape(count, 8)
    return torch.from_numpy(bits[:, :PROJECTIONS].astype(np.float32) * 2 - 1)


def _distance(first: str, second: str) -> float:
    one, other = (np.frombuffer(bytes.fromhex(each), "<f2").astype(float) for each in (first, second))
    return float(np.sqrt(np.mean(np.square(one - other))))
