"""Node state that survives restarts, apart from checkpoints and consensus promises.

It is stored with its hash, because one corrupted digit could lower the incarnation or make the node report
weights that it does not have. The incarnation is durable before the node sends its first message, so the
registers of a restarted node always supersede its earlier ones.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec
import structlog
from blake3 import blake3
from msgspec.structs import replace

from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.node.status import MergeReport

T = TypeVar("T")

PATH = "node.json"

log = structlog.get_logger()


class NodeState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    incarnation: int = 0
    tokens_at_last_merge: int = msgspec.field(name="tokens_at_anchor", default=0)
    """This node's token count at the last adopted merge. Its weight in the next merge counts from here."""
    last_merge: MergeReport | None = None
    """The merge that the newest checkpoint is based on; None before the first merge."""
    tokens_merged: int = 0
    """Tokens of all members in the merges that this node has adopted."""
    loss_at_start: float | None = None
    """Held-out loss of the weights that the run began with, if it was measured."""


class NodeStateStore:
    """The persistent state of a running node. It takes the incarnation from the node's register table."""

    def __init__(self, disk: Disk, state: NodeState, registers: RegisterTable) -> None:
        self.state = state
        self._disk = disk
        self._registers = registers

    async def save(self, **changes: Any) -> None:
        """Apply ``changes`` and write the state durably. On OSError, the changes still apply in memory."""
        self.state = replace(self.state, incarnation=self._registers.incarnation, **changes)
        await save_state(self._disk, self.state)


async def read_state(disk: Disk) -> NodeState:
    """Return the stored state, or the defaults if it is missing or damaged."""
    try:
        return decode_with_hash(await disk.read(PATH), NodeState)
    except (OSError, ValueError):
        return NodeState()


async def begin_incarnation(disk: Disk, *, wall_time_s: float) -> NodeState:
    """Load the state, increment the incarnation and write it durably.

    The incarnation must never decrease, so the wall clock replaces the counter if the file is missing or damaged.
    """
    try:
        state = decode_with_hash(await disk.read(PATH), NodeState)
    except FileNotFoundError:
        state = NodeState(incarnation=int(wall_time_s))
    except (OSError, ValueError) as error:
        log.warning("node state damaged, resetting it", path=PATH, error=str(error))
        state = NodeState(incarnation=int(wall_time_s))
    state = replace(state, incarnation=state.incarnation + 1)
    await save_state(disk, state)
    return state


async def save_state(disk: Disk, state: NodeState) -> None:
    await disk.write_atomic(PATH, encode_with_hash(state))


class _Stored(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The file format: ``state`` is JSON, and ``hash`` is the BLAKE3 of those bytes in hex."""

    hash: str
    state: msgspec.Raw


def encode_with_hash(state: msgspec.Struct) -> bytes:
    data = msgspec.json.encode(state)
    return msgspec.json.encode(_Stored(hash=blake3(data).hexdigest(), state=msgspec.Raw(data)))


def decode_with_hash(data: bytes, kind: type[T]) -> T:
    """Decode a file's contents. Raises ValueError if they are corrupted."""
    try:
        stored = msgspec.json.decode(data, type=_Stored)
        if blake3(bytes(stored.state)).hexdigest() != stored.hash:
            raise ValueError("its bytes do not match their hash")
        return msgspec.json.decode(stored.state, type=kind)
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from error
