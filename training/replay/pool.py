"""Stores what the untrained model has written, as packed sequences in one file for each batch of texts.

Shape suffixes: R sequences, T tokens, K values of a token's targets.
"""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import structlog
from blake3 import blake3
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from gossamer.common.private_file import write_atomically
from gossamer.training.chat.lockstep import Writing
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.replay.budget import POOL_TOKENS_MAX
from gossamer.training.tokens.dataset import PackedSequences
from gossamer.training.tokens.packing import rows_of

NAME = re.compile(r"texts-(\d+)\.safetensors")

log = structlog.get_logger()


class _File(NamedTuple):
    sequences: int
    length: int
    seconds: float
    """The time that it took to write its texts."""
    replaced_tokens: int = 0
    replaced_seconds: float = 0.0
    """The sums over all files that were deleted until this one was added."""

    @property
    def tokens(self) -> int:
        return self.sequences * self.length


class Pool:
    """One process adds to ``folder``, and any number read it in between."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._files: dict[int, _File] = {}
        self.refresh()

    @property
    def batches(self) -> int:
        """Like ``written`` and ``seconds``, this includes the texts that have been replaced."""
        return max(self._files, default=-1) + 1

    @property
    def tokens(self) -> int:
        return sum(each.tokens for each in self._files.values())

    @property
    def sequences(self) -> int:
        return sum(each.sequences for each in self._files.values())

    @property
    def written(self) -> int:
        return self.tokens + max((each.replaced_tokens for each in self._files.values()), default=0)

    @property
    def seconds(self) -> float:
        files = self._files.values()
        return sum(each.seconds for each in files) + max((each.replaced_seconds for each in files), default=0)

    def refresh(self) -> None:
        if self._files and not self._path(self.batches).exists() and self._path(self.batches - 1).exists():
            return
        names = (NAME.fullmatch(path.name) for path in self._folder.glob("*"))
        numbers = sorted(int(name[1]) for name in names if name)
        self._files = {each: self._files.get(each) or _described(self._path(each)) for each in numbers}

    def add(self, writings: Sequence[Writing], length_min: int, seconds: float) -> None:
        """The sequences are as long as the longest text, or as ``length_min``. Raises OSError."""
        self._folder.mkdir(parents=True, exist_ok=True)
        for path in self._folder.glob("[0-9]*.safetensors"):  # Release 0.7.0 drew sharpened targets.
            path.unlink()
        arrays = _packed(writings, max(length_min, *(each.read for each in writings)))
        kept = dict(self._files)
        while kept and sum(each.tokens for each in kept.values()) + arrays["tokens"].size > POOL_TOKENS_MAX:
            del kept[min(kept)]
        facts = {
            "digest": _digest(arrays.__getitem__),
            "seconds": repr(seconds),
            "replaced_tokens": repr(self.written - sum(each.tokens for each in kept.values())),
            "replaced_seconds": repr(self.seconds - sum(each.seconds for each in kept.values())),
        }
        write_atomically(self._path(self.batches), save(arrays, facts))
        try:
            for number in self._files.keys() - kept.keys():
                self._path(number).unlink(missing_ok=True)
        finally:
            self.refresh()

    def at(self, number: int) -> PackedSequences:
        """Return one sequence. None is repeated before all have been used. The pool must have tokens."""
        row, files = number % self.sequences, iter(self._files)
        while row >= self._files[batch := next(files)].sequences:
            row -= self._files[batch].sequences
        with safe_open(self._path(batch), "numpy") as file:
            return PackedSequences(*(file.get_slice(name)[row : row + 1] for name in PackedSequences._fields))

    def _path(self, number: int) -> Path:
        return self._folder / f"texts-{number}.safetensors"


def _described(path: Path) -> _File:
    try:
        with safe_open(path, "numpy") as file:
            sequences, length, _ = file.get_slice("targets").get_shape()
            facts = file.metadata()
            if "digest" in facts and facts["digest"] != _digest(file.get_tensor):
                raise ValueError("its checksum does not match")
        replaced = int(facts.get("replaced_tokens", 0)), float(facts.get("replaced_seconds", 0))
        return _File(sequences, length, float(facts["seconds"]), *replaced)
    except (OSError, SafetensorError, ValueError, KeyError) as error:
        log.warning("a damaged file of replayed texts is skipped", file=str(path), reason=str(error))
        return _File(0, 0, 0.0)


def _digest(array_of: Callable[[str], np.ndarray]) -> str:
    return blake3(b"".join(array_of(name).tobytes() for name in PackedSequences._fields)).hexdigest(16)


def _packed(writings: Sequence[Writing], context: int) -> dict[str, np.ndarray]:
    lengths = np.array([each.read for each in writings])
    row_of = rows_of(lengths, context)
    row_of = np.random.default_rng(0).permutation(row_of.max() + 1)[row_of]  # Packing sorts by length.
    used_R = np.zeros(row_of.max() + 1, np.int64)
    tokens_RT = np.zeros((len(used_R), context), np.int32)
    positions_RT = np.zeros_like(tokens_RT)
    targets_RTK = np.full((*tokens_RT.shape, len(writings[0].targets[0])), IGNORE_INDEX, np.float32)
    for writing, row, length in zip(writings, row_of, lengths, strict=True):
        start, end = used_R[row], used_R[row] + length
        tokens_RT[row, start:end] = writing.tokens[:length]
        positions_RT[row, start:] = np.r_[:length, : context - end]  # The padding is a document too.
        targets_RTK[row, end - len(writing.targets) : end] = writing.targets
        used_R[row] = end
    return {"tokens": tokens_RT, "positions": positions_RT, "targets": targets_RTK}
