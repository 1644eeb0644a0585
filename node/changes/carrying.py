"""Carries the weights of a stopped member over to the run that follows a change of plan."""

from collections.abc import Callable
from dataclasses import dataclass

import structlog
import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import included_members
from gossamer.gossip.messages import BlobRef
from gossamer.node.model.stored_weights import MergeReplay
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.account import Account
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.state.unmerged_steps import FILE, UnmergedSteps, read_unmerged
from gossamer.training.codecs.codec import memory_of, tensor_in
from gossamer.training.outer.partitions import Partitions
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Carrier:
    """Reads ``run`` of the member ``local``. ``start`` names its initial weights, if ``store`` has them."""

    run: StoredRun
    local: str
    store: BlobStore
    partitions: Partitions
    start: BlobRef | None
    weights_in: Callable[[Data], Tensor]
    """Returns the flat weights of a checkpoint."""

    async def carry(self, successor: RunSpec, disk: Disk, store: BlobStore) -> None:
        """Write the initial weights of ``successor`` if they are known here, and the unmerged steps. Raises OSError."""
        assert successor.follows
        committed = self.run.chain.get(bytes.fromhex(successor.follows.merge))
        anchor = committed.record if committed else None
        if anchor and (weights := await self._weights_after(anchor)) is not None:
            await store.put(memory_of(weights), owner="start", sync=True)
        if carried := await self._carried(anchor):
            change = await store.put(carried[0], owner="start", sync=True)
            await FILE.write(disk, UnmergedSteps(change, carried[1]))

    async def _carried(self, anchor: MergeRecord | None) -> tuple[Data, list[int]] | None:
        if checkpoint := await Checkpoints(self.run.disk).load():
            account = checkpoint.account
            return await self._unmerged(checkpoint.state, account, anchor) if account else None
        return await read_unmerged(
            self.run.disk, self.store
        )  # The plan has changed again before its first step.

    async def _unmerged(
        self, state: Data, account: Account, anchor: MergeRecord | None
    ) -> tuple[Data, list[int]] | None:
        """A merge after ``anchor`` is not in the successor's weights, so it counts as unmerged."""
        shards = self.partitions.shards
        tokens = [account.tokens - each for each in account.settled or [account.tokens] * len(shards)]
        height = account.record.height if account.record else 0
        is_ahead = anchor is not None and anchor.height < height
        if not (any(tokens) or is_ahead):
            return None
        base = await self._weights_after(anchor) if is_ahead else None
        if base is None and (base := await self._weights_after(account.record)) is None:
            log.warning(
                "this node's last steps are lost, because the merge that they follow is incomplete here"
            )
            return None
        change = torch.sub(self.weights_in(state), base, out=base)
        merged = self._merged_between(height, anchor)
        for number, shard in enumerate(shards):
            if shard[0] in merged:
                tokens[number] = 0
                for partition in shard:
                    self.partitions.cut(change, partition).zero_()
        return memory_of(change), tokens

    def _merged_between(self, height: int, anchor: MergeRecord | None) -> set[int]:
        """After a crash, merges that are newer than the checkpoint may hold its steps. Return their partitions."""
        records = (each.record for each in self.run.chain.records())
        later = (each for each in records if height < each.height <= (anchor or each).height)
        return {
            partition for each in later if self.local in included_members(each) for partition in each.moved
        }

    async def _weights_after(self, record: MergeRecord | None) -> Tensor | None:
        if record is not None:
            return await MergeReplay(
                self.run.chain, self.store, self.run.spec, self.partitions
            ).weights_after(record)
        try:
            return tensor_in(await self.store.view(self.start), torch.float32).clone() if self.start else None
        except GossamerError:
            return None
