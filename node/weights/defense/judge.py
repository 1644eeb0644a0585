"""The node's side of the checks in a robust run: it recomputes sums, keeps evidence, and evaluates proposed merges."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.messages import MergeRecord, Verdict
from gossamer.gossip.merge.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.node.weights.defense.backstop import Backstop
from gossamer.node.weights.merging.values import MergeValues
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.state import ModelOuterState

EVIDENCE_KEPT = 4
"""The number of wrong sums whose inputs stay pinned for other members."""


class NodeMergeJudge:
    """Implements ``gossip.merge.host.MergeJudge``. ``state_after(record)`` is None unless that is the adopted merge."""

    def __init__(
        self,
        store: BlobStore,
        values: MergeValues,
        backstop: Backstop,
        state_after: Callable[[bytes], ModelOuterState | None],
    ) -> None:
        self._store = store
        self._values = values
        self._backstop = backstop
        self._state_after = state_after
        self._serial = 0

    async def recompute(
        self, partition: int, inputs: Sequence[tuple[PeerId, BlobRef, int]], trust: Sequence[Trust]
    ) -> tuple[BlobRef, Verdict]:
        return await self._values.recompute(partition, inputs, trust)

    async def release_inputs(self, refs: Sequence[BlobRef], *, are_evidence: bool) -> None:
        self._serial += are_evidence
        for ref in refs:
            self._store.pin(ref, f"evidence/{self._serial}" if are_evidence else "audited")
        with contextlib.suppress(OSError):
            await self._store.release(
                f"evidence/{self._serial - EVIDENCE_KEPT}" if are_evidence else "audited"
            )

    async def is_plausible(self, partition: int, update: BlobRef, own: BlobRef) -> bool:
        return await self._values.resembles(partition, update, own)

    async def worsens_loss(self, record: MergeRecord, *, keep_own: bool) -> bool:
        before = self._state_after(record.parent)
        return before is not None and await self._backstop.worsens_loss(record, before, keep_own=keep_own)
