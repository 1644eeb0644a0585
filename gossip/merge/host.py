"""What a merge asks of the node whose weights it averages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.messages import Ballot, CommittedRecord, Contribution, MergeRecord, PieceResult
from gossamer.gossip.messages import ShardRef
from gossamer.p2p.transport import PeerId


class InputRefused(GossamerError):
    """A contributor's values must not enter an average: not finite, of another shape, out of all proportion."""

    def __init__(self, peer: PeerId, what: str) -> None:
        super().__init__(what)
        self.peer = peer


class ResultRefused(GossamerError):
    """A result must not be adopted, whoever vouches for it: not finite, of another shape, out of all proportion."""

    def __init__(self, code: str, what: str) -> None:
        super().__init__(what)
        self.code = code


class MergeHost(Protocol):
    """What a merge asks of the node whose weights it averages."""

    async def contribute(self, parent: bytes, moved: Sequence[int]) -> Contribution | None:
        """A snapshot of those pieces of the live weights, stored and pinned; None when there is nothing to contribute.

        Raises GossamerError or OSError when it cannot be stored.
        """

    async def sum_piece(
        self, parent: bytes, piece: int, inputs: Sequence[tuple[PeerId, ShardRef, int]]
    ) -> PieceResult:
        """Store what the weighted average of (peer, shard, weight) inputs, all in the store, in that order, comes to.

        Raises InputRefused naming the peer whose values must be left out, GossamerError or OSError otherwise.
        """

    def holds_anchor(self, record: bytes) -> bool:
        """Whether updates can be applied here to the results of ``record``."""

    async def apply_update(self, parent: bytes, piece: int, update: ShardRef) -> ShardRef:
        """Store the result that ``update``, which is in the store, makes of ``piece`` of the results of ``parent``.

        Raises ResultRefused for an update of no form, GossamerError or OSError otherwise.
        """

    async def check_result(self, parent: bytes, piece: int, ref: ShardRef) -> None:
        """Raise ResultRefused unless this result of the link after ``parent``, in the store, may be adopted."""

    async def fetch(
        self, ref: ShardRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
    ) -> None:
        """Bring a shard into the store, from any of ``holders``. Raises GossamerError or OSError.

        ``volatile``: it is of no use to a later life of this node.
        """

    def hold(self, record: MergeRecord) -> None:
        """Let go of no result of ``record``, as far as they are in the store, before its link is decided."""

    async def secure(self, record: MergeRecord) -> None:
        """Hold all results, which are in the store, and have them survive power loss.

        Raises GossamerError or OSError when they would not.
        """

    async def adopt(
        self, committed: CommittedRecord, record_hash: bytes, contributed: bool, *, due_s: float | None
    ) -> None:
        """Take the results, which are in the store, as the anchor.

        Raises GossamerError or OSError to be asked again.

        ``contributed``: this node's own snapshot for the record's parent is in the average. ``due_s``: when the merge
        was due here, if it was.
        """


class MergerSide(Protocol):
    """What a member's side needs of the merger that it is part of."""

    def heard(self, ballot: Ballot) -> None:
        """Its proposer is alive."""

    def may_call(self, ballot: Ballot) -> bool:
        """Whether its proposer may have its turn."""

    def is_near(self, point: int, proposer: PeerId) -> bool:
        """Whether anybody but ``proposer`` has come near that scheduled point."""

    def hint(self, peer: PeerId, head: bytes) -> None:
        """``peer`` knows of a record that is not here."""

    async def extend(self, branch: list[CommittedRecord]) -> None:
        """Take over verified records."""
