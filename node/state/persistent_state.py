"""Node state that survives restarts, apart from checkpoints and consensus promises.

It is stored with its hash, because one corrupted digit could lower the incarnation or make the node report
weights that it does not have. The incarnation is durable before the node sends its first message, so the
registers of a restarted node always supersede its earlier ones.
"""

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.status import MergeReport

PATH = "node.json"


class NodeState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    incarnation: int = 0
    tokens_at_last_merge: int | UnsetType = msgspec.field(name="tokens_at_anchor", default=UNSET)
    """Only closed runs have it (``node.migrate.stored_state``)."""
    last_merge: MergeReport | None = None
    """The report of the last merge that a checkpoint was based on; None before the first merge."""
    tokens_merged: int = 0
    """Tokens of all members in the merges that this node has adopted."""
    loss_at_start: float | None = None
    """Held-out loss of the weights that the run began with, if it was measured."""
    tokens_by_shard: tuple[int, ...] | UnsetType = UNSET
    """Only closed runs have it."""


STATE_FILE = StoredFile(PATH, NodeState, HASHED_JSON)


class NodeStateStore:
    """The persistent state of a running node. It takes the incarnation from the node's register table."""

    def __init__(self, disk: Disk, state: NodeState, registers: RegisterTable) -> None:
        self.state = state
        self._disk = disk
        self._registers = registers

    async def save(self, **changes: Any) -> None:
        """Apply ``changes`` and write the state durably. On OSError, the changes still apply in memory."""
        self.state = replace(self.state, incarnation=self._registers.incarnation, **changes)
        await STATE_FILE.write(self._disk, self.state)


async def begin_incarnation(disk: Disk, *, wall_time_s: float) -> NodeState:
    """Load the state, increment the incarnation and write it durably.

    The incarnation must never decrease, so the wall clock replaces the counter if the file is missing or damaged.
    """
    stored = await STATE_FILE.load(disk, warning="node state damaged, resetting it")
    state = stored or NodeState(incarnation=int(wall_time_s))
    state = replace(state, incarnation=state.incarnation + 1)
    await STATE_FILE.write(disk, state)
    return state
