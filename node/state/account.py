"""The account that is stored with each checkpoint of a run that merges weights.

It says what the checkpoint's weights are: the global weights of one merge, plus this node's unmerged progress. Its
slots hold the parts of that progress that were already offered to a merge. docs/STORAGE.md states how a start uses it.
"""

import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise

import msgspec
from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import MemberWork, MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile

FOLDER = "accounts"
INPUTS_SUFFIX = ".inputs"

Run = Callable[[Callable[[], Data]], Awaitable[Data]]
"""Executes work that would stall the event loop."""


class LeftOut(msgspec.Struct, frozen=True):
    """The round in which this node's branch has left out an offer."""

    height: int
    before: list[MemberWork]
    """The work of the round's parent."""
    after: list[MemberWork]
    """The work of the next record that this node has adopted."""


@dataclass(frozen=True, slots=True)
class SavedSlot:
    parent: bytes | None
    """The parent of the round that it was offered to, or None if it is set aside for any round."""
    tokens: Sequence[range]
    """For each shard, the tokens that it covers."""
    precision: Precision
    inputs: Mapping[int, Data]
    """The encoded pseudo-gradient of each partition that it has."""
    left_out: LeftOut | None = None
    """Set if its round is over, and only another branch can have merged it. It then has no ``parent``."""


@dataclass(frozen=True, slots=True)
class Account:
    base: bytes
    """The hash of the merge that the weights are based on, or of genesis."""
    record: MergeRecord | None = None
    """That merge's record, which the chain may drop."""
    settled: Sequence[int] | None = None
    """For each shard, the tokens that are merged or discarded. None means all of the checkpoint's tokens."""
    slots: Sequence[SavedSlot] = ()
    tokens: int = 0
    """The tokens that the trainer had reported, if they are known."""


class _SlotHeader(msgspec.Struct, frozen=True):
    parent: bytes | None
    tokens: list[tuple[int, int]]
    precision: int
    partitions: list[int]
    left_out: LeftOut | None = None


class _Header(msgspec.Struct, frozen=True):
    """A second file holds the inputs of all slots, with these ``sizes`` and this ``digest``."""

    base: bytes
    record: MergeRecord | None
    settled: list[int] | None
    slots: list[_SlotHeader]
    tokens: int
    sizes: list[int]
    digest: bytes


async def write_account(disk: Disk, serial: int, account: Account, run: Run) -> None:
    """Durably write the account of checkpoint ``serial``. Raises OSError."""
    inputs = [data for slot in account.slots for data in slot.inputs.values()]
    digest = b""
    if inputs:
        digest = bytes(await run(partial(_digest_of, inputs)))
        parts = iter(inputs)

        async def next_part() -> Data:
            return next(parts, b"")

        await disk.write_parts(FOLDER, next_part, lambda: _name(serial) + INPUTS_SUFFIX)
    header = _Header(
        base=account.base,
        record=account.record,
        settled=None if account.settled is None else list(account.settled),
        slots=list(map(_header_of, account.slots)),
        tokens=account.tokens,
        sizes=list(map(len, inputs)),
        digest=digest,
    )
    await _file(serial).write(disk, header)


async def read_account(disk: Disk, serial: int) -> Account | None:
    """Return the account of checkpoint ``serial``, or None if it is missing or damaged. Damaged slots are omitted."""
    file = _file(serial)
    if (header := await file.load(disk)) is None:
        return None
    slots = []
    if inputs := await _read_inputs(disk, file.path + INPUTS_SUFFIX, header.sizes, header.digest):
        remaining = iter(inputs)
        for slot in header.slots:
            tokens = [range(*bounds) for bounds in slot.tokens]
            own = {partition: next(remaining) for partition in slot.partitions}
            slots.append(SavedSlot(slot.parent, tokens, Precision(slot.precision), own, slot.left_out))
    return Account(header.base, header.record, header.settled, tuple(slots), header.tokens)


async def _read_inputs(disk: Disk, path: str, sizes: Sequence[int], digest: bytes) -> Sequence[Data]:
    """Return the parts of a file of inputs, or none if it is missing or damaged."""
    with contextlib.suppress(OSError):
        bounds = pairwise(accumulate(sizes, initial=0))
        inputs = [await disk.read_part(path, start, stop - start) for start, stop in bounds]
        if _digest_of(inputs) == digest:
            return inputs
    return []


async def delete_other_accounts(disk: Disk, serials: Collection[int]) -> None:
    kept = {_file(serial).path for serial in serials}
    paths = [path for path, _ in await disk.list(FOLDER)]
    if stale := [path for path in paths if path.removesuffix(INPUTS_SUFFIX) not in kept]:
        await disk.delete(*stale)


def _header_of(slot: SavedSlot) -> _SlotHeader:
    tokens = [(each.start, each.stop) for each in slot.tokens]
    return _SlotHeader(slot.parent, tokens, int(slot.precision), list(slot.inputs), slot.left_out)


def _name(serial: int) -> str:
    return f"{serial:012d}"


def _file(serial: int) -> StoredFile[_Header]:
    return StoredFile(f"{FOLDER}/{_name(serial)}", _Header, SEALED_CBOR)


def _digest_of(parts: Sequence[Data]) -> bytes:
    hasher = blake3()
    for part in parts:
        hasher.update(part)
    return hasher.digest()
