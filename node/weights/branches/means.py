"""Downloads, averages and evaluates the weights of a rival branch, one partition at a time."""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial

import structlog
import torch
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.host import ResultRefused
from gossamer.gossip.merge.messages import BranchHead
from gossamer.gossip.merge.rules.combination import BranchVerdict
from gossamer.gossip.merge.timeouts import BYTES_PER_S_MIN
from gossamer.gossip.messages import BlobRef
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.link import TrainerPaused
from gossamer.node.weights.branches.verdicts import BranchLosses
from gossamer.node.weights.merging.host import RESULT_TIMEOUT_S, NodeMergeHost
from gossamer.node.weights.merging.retention import RIVAL
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.codec import memory_of
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.state import ModelOuterState, decode_state
from gossamer.training.pooled_tensors import pooled_empty

PINNED_MAX = 3
"""The sets of results that stay pinned: a rival's, the mean, and one more that another proposer may ask for."""
NORM_FACTOR_MAX, RMS_FLOOR = 30.0, 0.02
"""A branch has diverged if the norm of all its weights is this many times this node's. Single tensors say nothing,
because one branch may have trained a thousand times as long as the other.
"""

log = structlog.get_logger()


class BranchMeans:
    def __init__(
        self, trainer: TrainerHandle, host: NodeMergeHost, store: BlobStore, recorder: CurveRecorder
    ) -> None:
        self._trainer = trainer
        self._host = host
        self._store = store
        self._recorder = recorder
        self._partitions = host.values.partitions
        self._pin_owners: list[str] = []
        self.is_evaluating = False

    async def obtain(self, results: Sequence[BlobRef], partition: int, holders: Sequence[PeerId]) -> None:
        owner = await self._pin_owner(b"".join(ref.root[:4] for ref in results))
        others = [peer for peer in dict.fromkeys(holders) if peer != self._host.local]
        ref = results[partition]
        await self._host.blobs.fetch(
            ref, others, RESULT_TIMEOUT_S + ref.size / BYTES_PER_S_MIN, volatile=False
        )
        self._store.pin(ref, owner)
        self._store.pin(ref, RIVAL)
        await self._read(partition, ref)

    async def average(self, parent: bytes, branch: BranchHead, weights: tuple[int, int]) -> list[BlobRef]:
        """The results hold no momentum, because neither branch's applies to the mean."""
        if not self._host.holds_global_weights(parent):
            raise GossamerError("this member has not adopted the last merge")
        own, owner = self._own_state(), await self._pin_owner(parent + branch.record)
        results = []
        for partition, ref in enumerate(branch.results):
            mean = await self._mean(own, partition, ref, weights)
            blob = await self._trainer.in_background(partial(self._store.blob_of, memory_of(mean)))
            results.append(await self._store.put(blob, owner=owner))
        return results

    async def compare(
        self, branch: BranchHead, weights: tuple[int, int], choose: Callable[[BranchLosses], BranchVerdict]
    ) -> BranchVerdict | None:
        own = self._own_state()
        if await self._has_diverged(own, branch):
            return "own"
        if not self._recorder.can_measure:
            return None
        self.is_evaluating = True
        try:
            own_loss, other, mean = [
                await self._loss(own, branch, each) for each in ((1, 0), (0, 1), weights)
            ]
        except TrainerPaused:
            return None
        finally:
            self.is_evaluating = False
        initial = next((point.loss for point in self._recorder.curve.points if point.height == 0), None)
        losses = BranchLosses(own_loss, other, mean, initial)
        log.info(
            "held-out losses of two branches",
            own=round(own_loss, 3),
            other=round(other, 3),
            mean=round(mean, 3),
        )
        return choose(losses)

    async def loss_of(self, results: Sequence[BlobRef]) -> float:
        """Return the held-out loss of any merge whose results are stored. Raises GossamerError or OSError."""
        values = pooled_empty(self._trainer.layout.total)
        for partition, ref in enumerate(results):
            weights = await self._read(partition, ref)
            await self._trainer.in_background(partial(self._partitions.cut(values, partition).copy_, weights))
        return await self._recorder.loss_of(values)

    async def release(self, *, keep: int = 0) -> None:
        while len(self._pin_owners) > keep:
            with contextlib.suppress(OSError):
                await self._store.release(self._pin_owners.pop(0))
                await self._store.release(RIVAL)

    async def _pin_owner(self, key: bytes) -> str:
        owner = f"branch/{key.hex()}"
        self._pin_owners = [*(each for each in self._pin_owners if each != owner), owner]
        await self.release(keep=PINNED_MAX)
        return owner

    def _own_state(self) -> ModelOuterState:
        if self._host.state is None or self._host.head == self._host.genesis:
            raise GossamerError("this member has not loaded its last merge")
        return self._host.state

    async def _read(self, partition: int, ref: BlobRef) -> Tensor:
        data = await self._store.view(ref)
        state = await self._trainer.in_background(
            partial(decode_state, data, self._partitions.size(partition))
        )
        if isinstance(state, RejectedValues):
            raise ResultRefused(state.code, state.text)
        return state.global_weights

    async def _mean(
        self, own: ModelOuterState, partition: int, ref: BlobRef, weights: tuple[int, int]
    ) -> Tensor:
        theirs = await self._read(partition, ref)

        def compute() -> Tensor:
            inputs = zip((own.partition(partition).global_weights, theirs), weights, strict=True)
            return weighted_average([(values, weight) for values, weight in inputs if weight])

        return await self._trainer.in_background(compute)

    async def _loss(self, own: ModelOuterState, branch: BranchHead, weights: tuple[int, int]) -> float:
        values = pooled_empty(self._trainer.layout.total)
        for partition, ref in enumerate(branch.results):
            mean = await self._mean(own, partition, ref, weights)
            await self._trainer.in_background(partial(self._partitions.cut(values, partition).copy_, mean))
        return await self._recorder.loss_of(values)

    async def _has_diverged(self, own: ModelOuterState, branch: BranchHead) -> bool:
        def squared_norms(partition: int, theirs: Tensor) -> Tensor:
            ours = own.partition(partition).global_weights
            return torch.stack([ours.norm(), theirs.norm()]).double().square()

        totals = torch.zeros(2, dtype=torch.float64)
        for partition, ref in enumerate(branch.results):
            if not self._partitions.holds_buffers(partition):
                theirs = await self._read(partition, ref)
                totals += await self._trainer.in_background(partial(squared_norms, partition, theirs))
        own_rms, other_rms = (totals / self._trainer.layout.total).sqrt().tolist()
        return bool(other_rms > NORM_FACTOR_MAX * max(own_rms, RMS_FLOOR))
