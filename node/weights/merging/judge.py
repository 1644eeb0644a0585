"""The node's side of the checks in a robust run: it recomputes sums, keeps evidence, and evaluates proposed merges."""

import contextlib
from collections.abc import Callable, Sequence

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.messages import MergeRecord, Verdict
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.backstop import Backstop
from gossamer.node.weights.merging.values import MergeValues
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.robust import could_include
from gossamer.training.outer.state import ModelOuterState

EVIDENCE_KEPT = 4
"""The number of wrong sums whose inputs stay pinned for other members."""


class NodeMergeJudge:
    """Implements ``gossip.merge.host.MergeJudge``. ``state_after(record)`` is None unless that is the adopted merge."""

    def __init__(
        self,
        trainer: TrainerHandle,
        store: BlobStore,
        values: MergeValues,
        backstop: Backstop,
        state_after: Callable[[bytes], ModelOuterState | None],
    ) -> None:
        self._trainer = trainer
        self._store = store
        self._values = values
        self._backstop = backstop
        self._state_after = state_after
        self._serial = 0

    async def recompute(
        self, partition: int, inputs: Sequence[tuple[PeerId, BlobRef, int]], trust: Sequence[Trust]
    ) -> tuple[BlobRef, Verdict]:
        payloads = [await self._store.view(ref) for _, ref, _ in inputs]

        def compute() -> tuple[BlobRef, Verdict]:
            try:
                total, verdict = self._values.robust_sum(partition, inputs, trust, payloads, residual=None)
            except ValueError as error:
                raise GossamerError(f"the inputs have no sum: {error}") from error
            return self._store.blob_of(total.data).ref, verdict

        return await self._trainer.in_background(compute, cost_s=self._trainer.costs.mix_s)

    async def release_inputs(self, refs: Sequence[BlobRef], *, are_evidence: bool) -> None:
        self._serial += are_evidence
        for ref in refs:
            self._store.pin(ref, f"evidence/{self._serial}" if are_evidence else "audited")
        with contextlib.suppress(OSError):
            await self._store.release(
                f"evidence/{self._serial - EVIDENCE_KEPT}" if are_evidence else "audited"
            )

    async def is_plausible(self, partition: int, update: BlobRef, own: BlobRef) -> bool:
        payloads = []
        for ref in (own, update):
            try:
                payloads.append(await self._store.view(ref))
            except BlobMissing:
                # A restart loses this node's input. A missing update is suspect, as its owner may withhold it.
                return ref == own

        def compare() -> bool:
            own_values, average = (self._values.read_update(partition, data) for data in payloads)
            return could_include(
                average, own_values, count=self._values.partitions.size(partition), seed=update.root
            )

        return await self._trainer.in_background(compare, cost_s=0.0)

    async def worsens_loss(self, record: MergeRecord, *, keep_own: bool) -> bool:
        before = self._state_after(record.parent)
        return before is not None and await self._backstop.worsens_loss(record, before, keep_own=keep_own)
