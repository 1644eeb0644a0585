"""Carries the weights of a stopped member over to the run that follows a change of plan."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import included_members
from gossamer.gossip.merge.rules.work import work_of
from gossamer.gossip.messages import BlobRef
from gossamer.node.curve.history import CURVE_FILE
from gossamer.node.curve.storage import best_path
from gossamer.node.model.stored_weights import MergeReplay
from gossamer.node.rules.following import branch_lead
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.rules.plans import is_undone, reads_alike
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.account import Account, SavedSlot
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.state.unmerged_steps import FILE, UnmergedSteps, read_unmerged
from gossamer.node.weights.merging.adoption import merged_tokens
from gossamer.training.codecs.closing import codec_for
from gossamer.training.codecs.codec import memory_of, tensor_in
from gossamer.training.outer.partitions import Partitions
from gossamer.training.spec.run_spec import RunSpec


class _Incomplete(Exception):
    """The weights of a merge cannot be rebuilt, because a file is damaged."""


class _Steps(NamedTuple):
    """As in ``UnmergedSteps``."""

    change: Tensor
    tokens: list[int]
    branch_share: float = 0.0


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
        """Write the initial weights of ``successor`` if they are known here, the best merge and the unmerged steps.

        Raises OSError."""
        assert successor.follows
        committed = self.run.chain.get(bytes.fromhex(successor.follows.merge))
        anchor = committed.record if committed else None
        if anchor and (weights := await self._weights_after(anchor)) is not None:
            await store.put(memory_of(weights), owner="start", sync=True)
        is_sound = not is_undone(self.run.id, successor)
        if is_sound and reads_alike(
            successor, self.run.spec
        ):  # On other data, another merge may be the best.
            await self._keep_best(disk)
        if steps := await self._steps(anchor, successor, is_sound=is_sound):
            change = await store.put(memory_of(steps.change), owner="start", sync=True)
            is_ahead = committed not in (None, self.run.chain.head_record)
            await FILE.write(disk, UnmergedSteps(change, steps.tokens, steps.branch_share, is_ahead))

    async def _steps(
        self, anchor: MergeRecord | None, successor: RunSpec, *, is_sound: bool
    ) -> _Steps | None:
        checkpoint = await Checkpoints(self.run.disk).load()
        if checkpoint is None:  # The plan has changed again before its first step.
            if (earlier := await read_unmerged(self.run.disk, self.store)) is None:
                return None
            return _Steps(
                tensor_in(earlier[0], torch.float32).clone(), earlier[1].tokens, earlier[1].branch_share
            )
        if not (is_sound and (account := checkpoint.account)):
            return None
        try:
            steps = await self._unmerged(checkpoint.state, account, anchor)
            return steps if anchor else await self._with_branch(steps, successor)
        except _Incomplete:  # The checkpoint itself then counts as a branch.
            tokens, work = self._tokens_in(account), account.record.work if account.record else ()
            lead, share = branch_lead(self.run.spec, work or (), successor, self.local, max(tokens))
            weights = self.weights_in(checkpoint.state) * share
            return _Steps(weights, [each + lead for each in tokens], share) if share else None

    async def _with_branch(self, steps: _Steps | None, successor: RunSpec) -> _Steps | None:
        """Add the merges that this member has made while it was apart from the steward."""
        if (head := self.run.chain.head_record) is None:
            return steps
        lead, share = branch_lead(self.run.spec, head.record.work or (), successor, self.local)
        if not lead:
            return steps
        if (weights := await self._weights_after(head.record)) is None:
            raise _Incomplete
        steps = steps or _Steps(torch.zeros_like(weights), [0] * len(self.partitions.shards))
        return _Steps(steps.change.add_(weights, alpha=share), [each + lead for each in steps.tokens], share)

    async def _keep_best(self, disk: Disk) -> None:
        if (curve := self.run.curve.for_next_plan()) and curve.best:
            with contextlib.suppress(FileNotFoundError):
                await disk.write_atomic(
                    best_path(curve.best), await self.run.disk.view(best_path(curve.best))
                )
                await CURVE_FILE.write(disk, curve)

    def _tokens_in(self, account: Account) -> list[int]:
        """Return the unmerged tokens in each shard."""
        return [
            account.tokens - each
            for each in account.settled or [account.tokens] * len(self.partitions.shards)
        ]

    async def _unmerged(self, state: Data, account: Account, anchor: MergeRecord | None) -> _Steps | None:
        """A merge after ``anchor`` is not in the successor's weights, so it counts as unmerged."""
        shards, tokens = self.partitions.shards, self._tokens_in(account)
        height = account.record.height if account.record else 0
        is_ahead = anchor is not None and anchor.height < height
        if not (any(tokens) or is_ahead):
            return None
        base = await self._weights_after(anchor) if is_ahead else None
        if base is not None and anchor and account.record:
            tokens = [each + max(0, merged_tokens(anchor, account.record, self.local)) for each in tokens]
        if base is None and (base := await self._weights_after(account.record)) is None:
            raise _Incomplete
        change = torch.sub(self.weights_in(state), base, out=base)
        later = self._merged_between(account.record, anchor)
        for number, shard in enumerate(shards):
            if not (merges := [each for each in later if shard[0] in each.moved]):
                continue
            # As in ``adoption``, the steps after an offer remain if only that offer was merged.
            offers = [
                each
                for each in account.slots
                if each.parent == merges[0].parent and {*shard} <= {*each.inputs}
            ]
            slot = offers[-1] if offers and len(merges) == 1 else None
            tokens[number] = max(0, account.tokens - slot.tokens[number].stop) if slot else 0
            for partition in shard:
                part = self.partitions.cut(change, partition)
                part.add_(self._decoded(slot, partition)) if slot else part.zero_()
        return _Steps(change, tokens)

    def _decoded(self, slot: SavedSlot, partition: int) -> Tensor:
        """Return the offered pseudo-gradient, which points from the member's weights to their base."""
        optimizer, data = RunMergeRules.of(self.run.spec).outer.optimizer, slot.inputs[partition]
        assert optimizer is not None, "only pseudo-gradients have slots"
        codec, count = (
            optimizer.for_partition(self.partitions, partition).codec,
            self.partitions.size(partition),
        )
        return codec_for(codec, count, [len(data)]).decode(data, count)

    def _merged_between(self, base: MergeRecord | None, anchor: MergeRecord | None) -> list[MergeRecord]:
        """After a crash, merges that are newer than the checkpoint may hold its steps. Return those."""
        height, tokens = (base.height, work_of(base.work or (), self.local).tokens) if base else (0, 0)
        records = (each.record for each in self.run.chain.records())
        later = (each for each in records if height < each.height <= (anchor or each).height)
        # A combination lists all members of both branches, whether or not it has new steps of theirs.
        new = (
            each
            for each in later
            if not each.combines or work_of(each.work or (), self.local).tokens > tokens
        )
        return [each for each in new if self.local in included_members(each)]

    async def _weights_after(self, record: MergeRecord | None) -> Tensor | None:
        if record is not None:
            return await MergeReplay(
                self.run.chain, self.store, self.run.spec, self.partitions
            ).weights_after(record)
        try:
            return tensor_in(await self.store.view(self.start), torch.float32).clone() if self.start else None
        except GossamerError:
            return None
