"""NodeState: the few facts of a node's life that outlast its process, beside checkpoints and promises.

Owns ``node.json`` in the run's folder, which holds its own hash: one rotten digit would send a node back in time, or
have it report weights that it does not hold. The incarnation is durable before the node says its first word, so the
notices of a restarted node always supersede those of its earlier lives.
"""

from __future__ import annotations

from typing import Any

import msgspec
import structlog
from blake3 import blake3
from msgspec.structs import replace

from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.register_table import NoticeTable
from gossamer.node.status import MergeReport

PATH = "node.json"

log = structlog.get_logger()


class NodeState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a node must remember about itself."""

    incarnation: int = 0
    """Grows by one with every start."""
    tokens_at_anchor: int = 0
    """Tokens whose learning is in the last merge that was adopted: what the next merge weight counts from."""
    last_merge: MergeReport | None = None
    """The merge whose anchor the newest checkpoint builds on; None before the first."""
    tokens_merged: int = 0
    """Tokens of all members whose learning is in the merges that were taken here."""
    loss_at_start: float | None = None
    """Held-out loss of the weights that the run began with, if it was measured."""


class NodeMemory:
    """The state of a node that lives now. Its incarnation is that of its notices."""

    def __init__(self, disk: Disk, state: NodeState, notices: NoticeTable) -> None:
        self.state = state
        self._disk = disk
        self._notices = notices

    async def save(self, **changes: Any) -> None:
        """Make ``changes`` to the state, durable on return. Raises OSError, and knows them nevertheless."""
        self.state = replace(self.state, incarnation=self._notices.incarnation, **changes)
        await save_state(self._disk, self.state)


async def read_state(disk: Disk) -> NodeState:
    """What the last life has left; nothing where that is lost or damaged."""
    try:
        return _decoded(await disk.read(PATH))
    except (OSError, ValueError):
        return NodeState()


async def begin_life(disk: Disk, *, wall_time_s: float) -> NodeState:
    """Load the state and start the next incarnation, durable on return.

    A lost or damaged file must not send a node back in time, so the wall clock stands in for the lost counter.
    """
    try:
        state = _decoded(await disk.read(PATH))
    except FileNotFoundError:
        state = NodeState(incarnation=int(wall_time_s))
    except (OSError, ValueError) as error:
        log.warning("node state damaged, starting a new count", path=PATH, error=str(error))
        state = NodeState(incarnation=int(wall_time_s))
    state = replace(state, incarnation=state.incarnation + 1)
    await save_state(disk, state)
    return state


async def save_state(disk: Disk, state: NodeState) -> None:
    """Make ``state`` durable."""
    data = msgspec.json.encode(state)
    await disk.write_atomic(
        PATH, msgspec.json.encode(_Stored(hash=blake3(data).hexdigest(), state=msgspec.Raw(data)))
    )


class _Stored(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The file: ``state`` is the JSON of a NodeState, ``hash`` the BLAKE3 of those bytes in hex."""

    hash: str
    state: msgspec.Raw


def _decoded(data: bytes) -> NodeState:
    """The state in the bytes of a file. Raises ValueError when a bit of it has changed."""
    try:
        stored = msgspec.json.decode(data, type=_Stored)
        if blake3(bytes(stored.state)).hexdigest() != stored.hash:
            raise ValueError("its bytes do not match their hash")
        return msgspec.json.decode(stored.state, type=NodeState)
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from error
