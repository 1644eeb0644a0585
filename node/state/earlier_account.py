"""Assembles the account of a checkpoint that has none, from the files in which releases up to 0.5.0 kept its facts."""

from __future__ import annotations

import msgspec
from msgspec import UNSET

from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import record_hash
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile
from gossamer.node.state.account import INPUTS_SUFFIX, Account, SavedSlot, read_inputs
from gossamer.node.state.checkpoints import Checkpoint
from gossamer.node.state.persistent_state import NodeState


class SavedContribution(msgspec.Struct, frozen=True, omit_defaults=True):
    parent: bytes
    weight: int
    tokens: int
    """The trainer's tokens when it contributed."""
    inputs: list[bytes]
    """Empty if they are large. A second file then holds them, with these ``sizes`` and this ``digest``."""
    first_partition: int = 0
    sizes: tuple[int, ...] = ()
    digest: bytes = b""


_ORIGIN = StoredFile("merges/origin", MergeRecord, SEALED_CBOR)
_CONTRIBUTIONS = [
    StoredFile(f"merges/contribution{suffix}", SavedContribution, SEALED_CBOR)
    for suffix in ("", "-1", "-2", "-3", "-4", "-5")
]


async def account_of(
    disk: Disk, checkpoint: Checkpoint, state: NodeState, *, genesis: bytes, shards: int
) -> Account:
    """Return the account of ``checkpoint``, whichever release has written it."""
    if checkpoint.account is not None:
        return checkpoint.account
    last = genesis if state.last_merge is None else bytes.fromhex(state.last_merge.record)
    base = checkpoint.based_on or (last if checkpoint.is_newest else genesis)
    origin = await _ORIGIN.load(disk)
    record = origin if origin is not None and record_hash(origin) == base else None
    if base != last or state.tokens_at_last_merge is UNSET:
        return Account(base, record)
    settled = state.tokens_by_shard or (state.tokens_at_last_merge,) * shards
    # The saved contributions may be newer than an older checkpoint.
    slots = await _read_slots(disk, base, settled) if checkpoint.is_newest else []
    return Account(base, record, settled, slots)


async def _read_slots(disk: Disk, base: bytes, settled: tuple[int, ...]) -> list[SavedSlot]:
    slots = []
    for file in _CONTRIBUTIONS:
        saved = await file.load(disk)
        if saved is None or saved.parent != base:
            continue
        inputs = saved.inputs or await read_inputs(disk, file.path + INPUTS_SUFFIX, saved.sizes, saved.digest)
        if inputs:
            tokens = [range(start, saved.tokens) for start in settled]
            by_partition = dict(enumerate(inputs, start=saved.first_partition))
            slots.append(SavedSlot(base, tokens, Precision.USUAL, by_partition))
    return slots
