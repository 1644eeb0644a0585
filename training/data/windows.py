"""Turns text into (input, target) tensors for next-symbol prediction, where a symbol is a byte or a token.

Training uses random windows and evaluation uses consecutive ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeAlias

import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.training.data.corpus import Symbols, TextBatches, held_out_windows

Batch: TypeAlias = tuple[Any, Tensor]
"""The model's single input argument for n rows, and int64 targets (n, ...). The logits are (n, ..., classes)."""

IGNORE_INDEX = -100
"""The target value that the loss ignores; the default of torch's ``cross_entropy``."""


class TextWindows:
    """The training and held-out windows of a node's text. Raises DataError if a text is shorter than a window."""

    def __init__(
        self,
        train: Symbols,
        held_out: Symbols,
        *,
        unit: str,
        context: int,
        batch: int,
        seed: bytes,
        evaluation_rows: int,
        device: torch.device,
    ) -> None:
        """``evaluation_rows`` is the number of windows per evaluation forward pass."""
        self._batches = TextBatches(train, seed=seed, batch=batch, context=context, unit=unit)
        self._held_out = held_out_windows(held_out, context, unit)
        self._context = context
        self._evaluation_rows = evaluation_rows
        self._device = device

    def batch(self, number: int) -> Batch:
        """Return training batch ``number``. The targets are the inputs shifted by one symbol."""
        return self._shifted(self._batches.at(number))

    def held_out(self, symbols_max: int | None) -> Iterator[Batch]:
        """Yield the held-out text in batches: all of it, or about ``symbols_max``, but at least one window."""
        windows = self._held_out
        if symbols_max is not None:
            windows = windows[: max(1, symbols_max // self._context)]
        for start in range(0, len(windows), self._evaluation_rows):
            yield self._shifted(windows[start : start + self._evaluation_rows].copy())

    def _shifted(self, windows: Symbols) -> Batch:
        window_BT = on_device(windows, self._device).long()
        return window_BT[:, :-1], window_BT[:, 1:]


def on_device(array: NDArray[Any], device: torch.device) -> Tensor:
    """Copy ``array`` to ``device`` without waiting for a GPU. The caller may free the array immediately."""
    # CUDA stages pageable memory before the call returns; other devices may read it later.
    return torch.from_numpy(array).to(device, non_blocking=device.type == "cuda")


def sample_symbol(logits_V: Tensor, temperature: float, generator: torch.Generator) -> int:
    """Sample the next symbol from CPU logits. A ``temperature`` of 0 takes the argmax."""
    if temperature > 0:
        return int(torch.multinomial((logits_V / temperature).softmax(0), 1, generator=generator))
    return int(logits_V.argmax())
