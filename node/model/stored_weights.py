"""Loads the weights of a run that no node is in, from its checkpoint and its merges."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

import structlog
import torch
import trio
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rounds.adopter import UPDATES_RETAINED_MAX
from gossamer.gossip.messages import BlobRef
from gossamer.node.curve.storage import best_of, read_best, read_curve
from gossamer.node.migrate.closed_specs import for_replay
from gossamer.node.migrate.stored_state import settled_tokens
from gossamer.node.model.one_byte_result import flat_adapters, stored_coordinates
from gossamer.node.model.unmerged import far_behind
from gossamer.node.model.weights import Provenance, WeightsKind
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.checkpoints import Checkpoint, Checkpoints
from gossamer.training.layout import ParameterLayout
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.model_hash import model_hash
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.state import OuterState, decode_state, merge_partitions
from gossamer.training.serialization import read_safetensors
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule

log = structlog.get_logger()


async def open_store(disk: Disk) -> BlobStore:
    store = BlobStore(disk, quota_bytes=1 << 62)
    await store.load()
    return store


async def stored_weights(
    run: StoredRun, layout: ParameterLayout, which: WeightsKind
) -> tuple[Tensor, Provenance]:
    """Return the flat weights that ``which`` selects, and where they come from. Raises GossamerError."""
    if run.spec.probes_weights:
        raise GossamerError(
            f"the run {run.spec.name} has left no weights in this home",
            why="in one-byte mode without adapters, the weights are rebuilt from the probe logs",
            fix=[
                "export them from a running node: gossamer run, and then gossamer export --out base.safetensors",
                "then start the new run with: --base base.safetensors",
            ],
        )
    if run.spec.one_byte:
        coordinates, provenance = await stored_coordinates(run.disk, run, layout, which)
        return await flat_adapters(await open_store(run.disk), run, layout, coordinates), provenance
    provenance = Provenance(run.tokens_merged, run.state.loss_at_start, curve=await read_curve(run.disk))
    if which == "best":
        best = best_of(provenance.curve)
        values = await read_best(run.disk, best, trio.to_thread.run_sync)
        return values, replace(provenance, tokens=best.tokens, merge=best.report)
    checkpoint = await Checkpoints(run.disk).load()
    if which == "live":
        return await _live_weights(run, layout, checkpoint), provenance
    return await _merged_weights(run, layout, checkpoint, provenance)


async def _live_weights(run: StoredRun, layout: ParameterLayout, checkpoint: Checkpoint | None) -> Tensor:
    """Return the checkpoint's weights, or those of the last merge if it is newer."""
    if checkpoint is None or run.is_outdated(checkpoint):
        if (merged := await _replay_last_merge(run, layout)) is not None:
            return merged
        if checkpoint is None:
            raise GossamerError(
                f"the run {run.spec.name} has left no weights in this home",
                why="no checkpoint was taken",
                fix="start the node again: gossamer run",
            )
        log.warning(
            "using a checkpoint that is older than the last merge, which is incomplete in this home",
            step=checkpoint.step,
            fix="to fetch that merge, start the node while another member is online: gossamer run",
        )
    return read_safetensors(checkpoint.state)[0]["weights"]


async def _merged_weights(
    run: StoredRun, layout: ParameterLayout, checkpoint: Checkpoint | None, provenance: Provenance
) -> tuple[Tensor, Provenance]:
    report = run.state.last_merge
    head = run.chain.head_record
    if checkpoint is not None and not run.is_outdated(checkpoint):
        tensors, _ = read_safetensors(checkpoint.state)
        if report is not None and model_hash(run.spec, tensors["weights"]).hex() == report.weights_hash:
            return tensors["weights"], replace(provenance, merge=report)
        provenance = replace(provenance, behind=unmerged_steps(run, checkpoint))
    if head is None:
        raise GossamerError(
            "there is no merged model yet",
            why="no global merge has been committed in this run",
            fix="export this node's own weights: --which live",
        )
    if (values := await _replay_last_merge(run, layout)) is None:
        raise GossamerError(
            "the last merged model is incomplete in this home",
            why="the node was fetching it when it stopped",
            fix=["start it again: gossamer run", "or export its own weights: --which live"],
        )
    if report is not None and report.weights_hash == model_hash(run.spec, values).hex():
        provenance = replace(provenance, merge=report)
    return values, provenance


def unmerged_steps(run: StoredRun, checkpoint: Checkpoint | None) -> dict[str, int] | None:
    """Return ``far_behind`` for the last merge."""
    head = run.chain.head_record
    if checkpoint is None or head is None or run.is_outdated(checkpoint):
        return None
    progress, settled = read_safetensors(checkpoint.state)[1], settled_tokens(checkpoint, run.state)
    tokens = int(progress["tokens"])
    merged = min(settled) if settled else tokens
    return far_behind(
        run.spec,
        Schedule.of(run.spec).merge_points,
        step=int(progress["step"]),
        tokens=tokens,
        tokens_merged=merged,
        point=head.record.point,
    )


async def _replay_last_merge(run: StoredRun, layout: ParameterLayout) -> Tensor | None:
    """Return the global weights, or None if there is no merge or a part of it is missing."""
    if (head := run.chain.head_record) is None:
        return None
    partitions = merge_partitions(layout, run.spec)
    replay = MergeReplay(run.chain, await open_store(run.disk), for_replay(run.spec), partitions)
    return await replay.weights_after(head.record)


@dataclass(frozen=True, slots=True)
class MergeReplay:
    """Reconstructs a merge result from an earlier full result on disk and the updates since then."""

    chain: MergeChain
    store: BlobStore
    spec: RunSpec
    partitions: Partitions

    async def weights_after(self, record: MergeRecord) -> Tensor | None:
        """Return the flat global weights after ``record``, or None if a part of them cannot be rebuilt."""
        values = torch.empty(sum(self.partitions.sizes))
        for partition in range(len(self.partitions)):
            if (part := await self.state_after(record, partition)) is None:
                return None
            self.partitions.cut(values, partition).copy_(part.global_weights)
        return values

    async def state_after(self, record: MergeRecord, partition: int, steps: int = 0) -> OuterState | None:
        """Return the state of one partition after ``record``, or None if it cannot be rebuilt."""
        count = self.partitions.size(partition)
        state = await self._read(record.results[partition], lambda data: decode_state(data, count))
        if state is not None or steps == UPDATES_RETAINED_MAX:
            return state
        before = self.chain.get(record.parent)
        while before is not None and record.updates and partition not in record.moved:
            record = before.record
            before = self.chain.get(record.parent)
        optimizer = RunMergeRules.of(self.spec).outer.optimizer
        if before is None or optimizer is None or not record.updates:
            return None
        base = await self.state_after(before.record, partition, steps + 1)
        if base is None:
            return None
        update = record.updates[record.moved.index(partition)]
        if (data := await self._read(update, lambda data: data)) is None:
            return None
        optimizer = optimizer.for_partition(self.partitions, partition).for_update(len(data), count)
        delta = optimizer.decode(data, count)
        stage = RunMergeRules.of(self.spec).outer.stage_after(before.record)
        return (
            None if isinstance(delta, RejectedValues) else optimizer.apply(replace(base, stage=stage), delta)
        )

    async def _read[T](self, ref: BlobRef, decode: Callable[[Data], T | RejectedValues]) -> T | None:
        with suppress(BlobMissing):
            decoded = decode(await self.store.view(ref))
            return None if isinstance(decoded, RejectedValues) else decoded
        return None
