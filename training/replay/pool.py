"""Stores what the untrained model has written, as packed sequences in one file for each batch of texts.

Beside each token are several draws from the model's plain distribution of the next one. All of them are its targets,
so repetition teaches the model's probabilities instead of the one text.

Shape suffixes: R sequences, T tokens, K draws.
"""

import random
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import structlog
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from gossamer.common.private_file import write_atomically
from gossamer.training.chat.lockstep import Writing
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.tokens.dataset import PackedSequences
from gossamer.training.tokens.packing import rows_of

DRAWS = 8

log = structlog.get_logger()


class _File(NamedTuple):
    sequences: int
    seconds: float
    """The time that it took to write its texts."""


class Pool:
    """One process adds to ``folder``, and any number read it."""

    def __init__(self, folder: Path, context: int) -> None:
        self._folder = folder
        self.context = context
        self._files: dict[Path, _File] = {}
        self.refresh()

    @property
    def batches(self) -> int:
        return len(self._files)

    @property
    def tokens(self) -> int:
        return self.context * sum(each.sequences for each in self._files.values())

    @property
    def seconds(self) -> float:
        return sum(each.seconds for each in self._files.values())

    def refresh(self) -> None:
        while (path := self._path(self.batches)).exists():
            try:
                with safe_open(path, "numpy") as file:
                    sequences = file.get_slice("tokens").get_shape()[0]
                    self._files[path] = _File(sequences, float(file.metadata()["seconds"]))
            except (OSError, SafetensorError) as error:
                log.warning("a damaged file of replayed texts is skipped", file=str(path), reason=str(error))
                self._files[path] = _File(0, 0.0)

    def add(self, writings: Sequence[Writing], seconds: float) -> None:
        """Raises OSError."""
        self._folder.mkdir(parents=True, exist_ok=True)
        for path in self._folder.glob("[0-9]*.safetensors"):  # Release 0.7.0 drew sharpened targets.
            path.unlink()
        arrays = _packed(writings, self.context)
        write_atomically(self._path(self.batches), save(arrays, {"seconds": repr(seconds)}))
        self.refresh()

    def sample(self, rng: random.Random) -> PackedSequences:
        """Return one sequence. The pool must have tokens."""
        (path,) = rng.choices(list(self._files), [each.sequences for each in self._files.values()])
        row = rng.randrange(self._files[path].sequences)
        with safe_open(path, "numpy") as file:
            tokens_1T, positions_1T, draws_1TK = (
                file.get_slice(name)[row : row + 1] for name in ("tokens", "positions", "draws")
            )
        return PackedSequences(tokens_1T, positions_1T, draws_1TK.astype(np.int64))

    def _path(self, number: int) -> Path:
        return self._folder / f"texts-{number}.safetensors"


def _packed(writings: Sequence[Writing], context: int) -> dict[str, np.ndarray]:
    lengths = np.array([each.read for each in writings])
    row_of = rows_of(lengths, context)
    used_R = np.zeros(row_of.max() + 1, np.int64)
    tokens_RT = np.zeros((len(used_R), context), np.int32)
    positions_RT = np.zeros_like(tokens_RT)
    draws_RTK = np.full((*tokens_RT.shape, DRAWS), IGNORE_INDEX, np.int32)
    for writing, row, length in zip(writings, row_of, lengths, strict=True):
        start, end = used_R[row], used_R[row] + length
        tokens_RT[row, start:end] = writing.tokens[:length]
        positions_RT[row, start:] = np.r_[:length, : context - end]  # The padding is a document too.
        draws_RTK[row, end - len(writing.draws) : end] = writing.draws
        used_R[row] = end
    return {"tokens": tokens_RT, "positions": positions_RT, "draws": draws_RTK}
