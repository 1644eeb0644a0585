"""Stores a node's contributions to an undecided round, so that a restart can subtract the one that is merged.

A round may ask for a shard and for the whole model, and it may outlast several processes that each contribute again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from gossamer.common.buffers import Data
from gossamer.common.size_policy import INLINE_CONTRIBUTION_BYTES_MAX, Scale
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile

SAVED_MAX = 6
"""Enough for both forms from three processes. Each further contribution replaces the last."""
FOLDER = "merges"

RunInBackground = Callable[[Callable[[], bytes]], Awaitable[bytes]]


class SentContribution(NamedTuple):
    moved: list[int]
    weight: int
    tokens: int
    """The trainer's tokens when it contributed."""
    inputs: Sequence[Data]


class SavedContribution(msgspec.Struct, frozen=True, omit_defaults=True):
    parent: bytes
    weight: int
    tokens: int
    inputs: list[bytes]
    """Empty if they are large. A second file then holds them, with these ``sizes`` and this ``digest``."""
    first_partition: int = 0
    sizes: tuple[int, ...] = ()
    digest: bytes = b""


class SavedContributions:
    def __init__(self, scale: Scale, run: RunInBackground) -> None:
        self._scale = scale
        self._run = run
        self._parent = b""
        self._slots: dict[int, tuple[list[int], int]] = {}
        """The partitions and the weight of each stored contribution to the round after that parent."""
        self._used = 0
        """The number of slots that may have files."""

    async def load(self, disk: Disk, parent: bytes, tokens: int) -> list[SentContribution]:
        """Return the intact contributions that a checkpoint with ``tokens``, based on ``parent``, contains."""
        self._parent = parent
        found = []
        for slot in range(SAVED_MAX):
            if (saved := await _file(slot).load(disk)) is None:
                break
            self._used = slot + 1
            if saved.parent != parent or saved.tokens > tokens:
                continue
            if inputs := saved.inputs or await self._read_inputs(disk, slot, saved):
                moved = list(range(saved.first_partition, saved.first_partition + len(inputs)))
                found.append(SentContribution(moved, saved.weight, saved.tokens, inputs))
                self._slots[slot] = moved, saved.weight
        return found

    async def save(self, disk: Disk, parent: bytes, sent: SentContribution) -> None:
        """Store ``sent`` unless that has been done, and discard those of earlier rounds. Raises OSError."""
        if parent != self._parent:
            self._parent = parent
            self._slots.clear()
        if (sent.moved, sent.weight) in self._slots.values():
            return
        slot = min(set(range(SAVED_MAX)) - self._slots.keys(), default=SAVED_MAX - 1)
        await self._write(disk, slot, sent)
        self._slots[slot] = sent.moved, sent.weight
        for stale in range(max(self._slots) + 1, self._used):
            await disk.delete(f"{FOLDER}/{_inputs_name(stale)}", _file(stale).path)
        self._used = max(self._slots) + 1

    async def _write(self, disk: Disk, slot: int, sent: SentContribution) -> None:
        saved = SavedContribution(self._parent, sent.weight, sent.tokens, [], sent.moved[0])
        sizes = tuple(map(len, sent.inputs))
        if self._scale.up(sum(sizes)) <= INLINE_CONTRIBUTION_BYTES_MAX:
            await _file(slot).write(disk, replace(saved, inputs=list(map(bytes, sent.inputs))))
            return
        parts = iter(sent.inputs)

        async def next_part() -> Data:
            return next(parts, b"")

        digest = await self._run(partial(_digest_of, sent.inputs))
        await disk.write_parts(FOLDER, next_part, partial(_inputs_name, slot))
        await _file(slot).write(disk, replace(saved, sizes=sizes, digest=digest))

    async def _read_inputs(self, disk: Disk, slot: int, saved: SavedContribution) -> Sequence[Data]:
        """Return no inputs if their file is missing or damaged."""
        path = f"{FOLDER}/{_inputs_name(slot)}"
        with contextlib.suppress(OSError):
            bounds = pairwise(accumulate(saved.sizes, initial=0))
            inputs = [await disk.read_part(path, start, stop - start) for start, stop in bounds]
            if await self._run(partial(_digest_of, inputs)) == saved.digest:
                return inputs
        return []


def _name(slot: int) -> str:
    return f"contribution-{slot}" if slot else "contribution"


def _inputs_name(slot: int) -> str:
    return f"{_name(slot)}.inputs"


def _file(slot: int) -> StoredFile[SavedContribution]:
    return StoredFile(f"{FOLDER}/{_name(slot)}", SavedContribution, SEALED_CBOR)


def _digest_of(parts: Sequence[Data]) -> bytes:
    hasher = blake3()
    for part in parts:
        hasher.update(part)
    return hasher.digest()
