"""The contents of merge blobs, and the arithmetic on them, which runs on the background worker.

Everything that must be bit-identical on all members is computed on the CPU from blob bytes, in the record's
order. A sum enters this node's error-feedback residual only after ``settle`` reports that it was committed.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

from blake3 import blake3
from msgspec import UNSET
from torch import Tensor

from gossamer.common.buffers import Data, raise_memory_budget
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.host import InputRefused, ResultRefused
from gossamer.gossip.merge.messages import MergeRecord, PartitionResult, Verdict
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.outlier_streaks import OutlierStreaks
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.closing import codec_for, codecs_by_precision, read_values
from gossamer.training.codecs.codec import BlockCodec, memory_of
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.streaming import EncodedValues, block_slices, encode_difference
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.moments import MomentAccumulator
from gossamer.training.outer.mixing import MeasuredValues, RejectedValues
from gossamer.training.outer.partition_sums import (
    AppliedUpdate,
    InputFault,
    PartitionAverager,
    PartitionInput,
    PartitionSum,
    apply_update,
    encode_robust,
)
from gossamer.training.outer.rebasing import Difference, RebaseOrigin, materialize
from gossamer.training.outer.residuals import Residuals
from gossamer.training.outer.robust import (
    Contributor,
    RobustAverage,
    RobustRule,
    robust_average,
)
from gossamer.training.outer.state import (
    LazyOuterState,
    ModelOuterState,
    OuterOptimizer,
    OuterState,
    decode_state,
    encode_state,
    merge_partitions,
)

ReferenceWeights = Callable[[], MeasuredValues]
"""Measures this node's weights in one partition, on the background worker, to check other members' values against."""

STATES_AT_ONCE = 2.25
"""The volatile store holds the old and the new state, with some room for a failed attempt."""
UPDATES_AT_ONCE = 3
"""It also holds the sent, the received and the averaged pseudo-gradients."""
MEMORY_BYTES_PER_VALUE = 11
"""The buffer pool's budget. It fits the state, one partition of the next state, and compressed pseudo-gradients."""
VALIDATED_MAX = 256
"""Limit on the results cached as valid in one round. It is reached only if many proposals fail."""
CACHED_SUMS_MAX = 4
"""Limit on the sums cached per partition and round. Each failed plan leaves one behind, with all of its inputs."""


@dataclass(frozen=True, slots=True, eq=False)
class PendingContribution:
    """This node's contribution to one round. Calls may ask for one shard of it, or for all."""

    values: Tensor | None
    """The snapshot of the weights. None if there is none, and ``sent`` alone records what was contributed."""
    tokens: tuple[range, ...]
    """For each shard, the tokens that were trained since it was last merged."""
    is_final: bool
    """True if this node has taken its last step."""
    precision: Precision
    sent: dict[int, EncodedValues] = field(default_factory=dict)
    """The pseudo-gradient as sent, for each partition that was compressed lossily or has no snapshot."""
    measured: dict[int, MeasuredValues] = field(default_factory=dict)
    """Without a snapshot, the statistics of the weights that each partition was encoded from."""

    def covers(self, partitions: Collection[int]) -> bool:
        return self.values is not None or all(partition in self.sent for partition in partitions)

    def weight_in(self, moved: Collection[int], shards: Sequence[Sequence[int]]) -> int:
        """Return the tokens that it claims in a merge of ``moved``. Without any, it has the weight 1."""
        numbers = [number for number, shard in enumerate(shards) if shard[0] in moved]
        return max(1, sum(claimed_tokens(self.tokens[number], number, len(shards)) for number in numbers))


def claimed_tokens(tokens: range, shard: int, rotation: int) -> int:
    """Each of S shards claims every S-th token, so that the weights in a chain add up to the tokens trained."""
    return (tokens.stop + shard) // rotation - (tokens.start + shard) // rotation


@dataclass(frozen=True, slots=True, eq=False)
class SumInputs:
    partition: int
    blobs: Sequence[tuple[PeerId, BlobRef, int]]  # In summation order.
    own: ReferenceWeights
    local: PeerId
    warming_up: bool
    """True if this node has trained too little for ``own`` to be a reliable reference."""
    far_ahead: frozenset[PeerId]
    """Contributors so far ahead that their values are not checked against ``own``."""
    trust: Sequence[Trust] = ()
    """One for each blob in a robust run, and otherwise empty."""


@dataclass(frozen=True, slots=True, eq=False)
class _Applied:
    step: AppliedUpdate
    blob: Blob


class MergeValues:
    def __init__(
        self, trainer: TrainerHandle, rules: RunMergeRules, *, store: BlobStore, reputation: PeerReputation
    ) -> None:
        self.rules = rules
        self.partitions = merge_partitions(trainer.layout, rules.spec, trainer.size.scale)
        self._trainer = trainer
        self._store = store
        self._reputation = reputation
        self._streaks = OutlierStreaks(len(self.partitions.shards))
        self._updates = rules.outer.optimizer
        self.size = trainer.size
        raise_memory_budget(MEMORY_BYTES_PER_VALUE * trainer.layout.total)
        self._residuals = Residuals(self.partitions.sizes, self.size)
        self._sums_made: dict[int, dict[BlobRef, PartitionSum]] = {}
        """This round's lossily compressed sums, per partition."""
        self._applied: dict[tuple[int, BlobRef], BlobRef] = {}
        """Cached results of applying updates to ``_applied_to``. A merge asks for each up to three times."""
        self._applied_to: ModelOuterState | None = None
        self._validated: set[tuple[int, BlobRef]] = set()
        """This round's validated results. Each is checked when it is computed, proposed and accepted."""
        self._states: dict[int, tuple[BlobRef, OuterState | LazyOuterState]] = {}
        """The latest result of each partition and its decoded state, which saves reading it again."""
        self.shape = rules.shape(self.partitions, self.size.scale)
        store.allow_volatile(
            int(STATES_AT_ONCE * sum(self.shape.states)) + UPDATES_AT_ONCE * sum(self.shape.updates)
        )

    def needs_snapshot(self, base: ModelOuterState | None, *, is_final: bool) -> bool:
        """Return whether a contribution needs a copy of the weights.

        A rebase otherwise subtracts the decoded pseudo-gradient, so it does not matter which steps that included.
        """
        is_compressed = base is not None and self._updates is not None and not self._updates.codec.lossless
        return self.size.contributes_snapshots or is_final or not is_compressed

    def reference(
        self, pending: PendingContribution | None, state: ModelOuterState | None, partition: int
    ) -> MeasuredValues:
        """Measure this node's weights in one partition, as it contributed them if it did. May block.

        The global weights of ``state`` stand in for those of a user's program or of a dead trainer.
        """
        at = self.partitions.slice_of(partition)
        spans = self.partitions.spans(partition)
        if pending is not None and pending.values is not None:
            return MeasuredValues.of(pending.values[at], spans)
        if pending is not None and partition in pending.measured:
            return pending.measured[partition]
        if state is not None and self.rules.spec.is_custom:
            return self.measure_global(state, partition)
        try:
            return MeasuredValues.of(self._trainer.peek(at), spans)
        except WeightsUnavailable:
            if state is None:
                raise
            return self.measure_global(state, partition)

    def measure_global(self, state: ModelOuterState, partition: int) -> MeasuredValues:
        return MeasuredValues.of(state.partition(partition).global_weights, self.partitions.spans(partition))

    async def is_implausible(
        self, pending: PendingContribution, state: ModelOuterState, moved: Sequence[int], *, warming_up: bool
    ) -> bool:
        """Return whether the weights behind ``pending`` are so far from ``state`` that owners would refuse them."""

        def fails(partition: int) -> bool:
            moments = self.reference(pending, state, partition).moments
            return bool(self.measure_global(state, partition).check_moments(moments, warming_up=warming_up))

        return await self._trainer.in_background(lambda: any(map(fails, moved)))

    async def offer(
        self, base: ModelOuterState | None, pending: PendingContribution, moved: Sequence[int], owner: str
    ) -> list[BlobRef]:
        """Store and pin the ``moved`` partitions: as pseudo-gradients from ``base`` if given, else as weights."""

        def encode_and_hash() -> list[Blob]:
            if not all(partition in pending.sent for partition in moved):
                for partition in moved:
                    self._residuals[partition].prefetch()
            return list(map(self._store.blob_of, self.encode(base, pending, moved)))

        blobs = await self._trainer.in_background(encode_and_hash)
        return [await self._store.put(blob, owner=owner, volatile=True) for blob in blobs]

    def encode(
        self, base: ModelOuterState | None, pending: PendingContribution, moved: Sequence[int]
    ) -> list[Data]:
        """Return the inputs for ``moved``. Those that ``pending`` lacks come from the live weights. May block."""

        def encode(weights: Tensor) -> list[Data]:
            return [self.encode_partition(base, pending, partition, weights) for partition in moved]

        if all(partition in pending.sent for partition in moved):
            return [pending.sent[partition].data for partition in moved]
        if pending.values is None:
            return self._trainer.use_weights(encode, self.partitions.span_of(moved))
        return encode(pending.values)

    def encoded_so_far(self, base: ModelOuterState | None, pending: PendingContribution) -> dict[int, Data]:
        """Return the pseudo-gradients that later steps can no longer change, by partition. May block."""
        if pending.values is None:
            return {partition: values.data for partition, values in list(pending.sent.items())}
        if base is None or self._updates is None:
            return {}
        return dict(enumerate(self.encode(base, pending, range(len(self.partitions)))))

    def encode_partition(
        self, base: ModelOuterState | None, pending: PendingContribution, partition: int, weights: Tensor
    ) -> Data:
        """Encode one partition of the flat ``weights``. Every attempt in a round gets the same bytes."""
        if partition in pending.sent:
            return pending.sent[partition].data
        own = self.partitions.cut(weights, partition)
        if self._updates is None or base is None:
            return memory_of(own)
        codec = codecs_by_precision(self._optimizer(partition).codec, len(own))[pending.precision]
        spans = self.partitions.spans(partition)
        accumulator = MomentAccumulator(spans) if pending.values is None else None
        data = encode_difference(codec, base.partition(partition).global_weights, own, accumulator)
        if accumulator is not None:
            pending.measured[partition] = MeasuredValues(own, spans, accumulator.moments()).without_values()
        if pending.values is None or not codec.lossless:
            pending.sent[partition] = EncodedValues(codec, data, len(own))
        return data

    def _optimizer(self, partition: int) -> OuterOptimizer:
        assert self._updates is not None
        return self._updates.for_partition(self.partitions, partition)

    def _rule(self, partition: int) -> RobustRule:
        return self.rules.outer.averaging(holds_buffers=self.partitions.holds_buffers(partition))

    def merged_part(
        self,
        pending: PendingContribution,
        record: MergeRecord,
        before: ModelOuterState | None,
        partition: int,
        at: slice,
    ) -> RebaseOrigin:
        """Return one block of the weights that ``record`` includes of ``pending``.

        ``before`` is the state that the pseudo-gradient was computed from. The compression error is excluded,
        so it stays in the live weights, unless no later merge could carry it.
        """
        is_last = pending.is_final and record.point >= self.rules.last_point
        if before is None or is_last or partition not in pending.sent:
            assert pending.values is not None
            return self.partitions.cut(pending.values, partition)[at]
        weights = before.partitions[partition].materialize().global_weights[at]
        return Difference(weights, pending.sent[partition].part(at))

    async def sum(self, base: ModelOuterState | None, inputs: SumInputs) -> PartitionResult:
        """Store the weighted average and, if it is an update, the state that results from applying it.

        Raises InputRefused naming a contributor whose values are not finite, of the wrong scale, or an outlier.
        """
        peers = [peer for peer, _, _ in inputs.blobs]
        payloads = [await self._store.view(ref) for _, ref, _ in inputs.blobs]
        costs = self._trainer.costs
        outcome = await self._trainer.in_background(
            lambda: self._compute_sum(base, inputs, payloads), cost_s=costs.mix_s + costs.copy_s
        )
        if isinstance(outcome, InputFault):
            peer = peers[outcome.index]
            refused = outcome.rejection
            offence = self._streaks.offence(peer, refused.code) if self.rules.adaptive else refused.code
            self._reputation.penalize(peer, offence, refused.text)
            raise InputRefused(peer, refused.text)
        if isinstance(outcome, Blob):
            blob = await self._store.put(outcome)
            return PartitionResult(
                partition=inputs.partition,
                blob=blob,
                update=None,
                verdict=Verdict() if inputs.trust else UNSET,
            )
        assert base is not None
        update, total, stored, verdict = outcome
        ref = await self._store.put(update, volatile=True)
        if self._uses_residual(inputs):
            self._remember_sum(inputs.partition, ref, total)
        self._start_from(base)
        blob = await self._store_applied(base, inputs.partition, ref, stored)
        return PartitionResult(partition=inputs.partition, blob=blob, update=ref, verdict=verdict or UNSET)

    def _uses_residual(self, inputs: SumInputs) -> bool:
        """Return whether a sum includes this owner's earlier compression error, and leaves its own behind."""
        is_alone = [ref.size for _, ref, _ in inputs.blobs] == [self.shape.updates[inputs.partition]]
        if is_alone and self._trainer.spec.is_custom:
            # A program that trains alone keeps its exact weights, which hold this error already.
            return False
        return self.rules.error_feedback and not self._optimizer(inputs.partition).codec.lossless

    def _remember_sum(self, partition: int, update: BlobRef, total: PartitionSum) -> None:
        sums = self._sums_made.setdefault(partition, {})
        sums.pop(update, None)  # Reinsert it as the newest entry.
        sums[update] = total
        if len(sums) > CACHED_SUMS_MAX:
            del sums[next(iter(sums))]

    def _compute_sum(
        self, base: ModelOuterState | None, inputs: SumInputs, payloads: Sequence[Data]
    ) -> tuple[Blob, PartitionSum, _Applied, Verdict | None] | Blob | InputFault:
        """Return the update, its sum, the new state and any verdict, or just the average of weights.

        This is a single call, because each thread switch costs training more than the arithmetic.
        """
        summing = self._summing(base, inputs, payloads)
        has_residual = base is not None and self._uses_residual(inputs)
        residual = self._residuals[inputs.partition].values() if has_residual else None
        corrected = self._rule(inputs.partition).correction
        total: PartitionSum | InputFault
        verdict = None
        if inputs.trust and base is not None and summing.fault is None:
            total, verdict = self.robust_sum(inputs.partition, inputs.blobs, inputs.trust, payloads, residual)
        else:
            total = summing.sum(residual, corrected=corrected)
        if isinstance(total, InputFault):
            return total
        if base is None:
            return self._store.blob_of(total.data)
        if verdict is None and total.correction and total.correction.dispersion:
            verdict = Verdict(dispersion=total.correction.dispersion)
        stored = self._outer_step(base, inputs.partition, total.data, summing.reference, inputs.warming_up)
        return self._store.blob_of(total.data), total, stored, verdict

    def robust_sum(
        self,
        partition: int,
        blobs: Sequence[tuple[PeerId, BlobRef, int]],
        trust: Sequence[Trust],
        payloads: Sequence[Data],
        residual: Tensor | None,
    ) -> tuple[PartitionSum, Verdict]:
        """Raises ValueError if a payload is invalid."""
        codec = self._optimizer(partition).codec
        count = self.partitions.size(partition)
        average = self.average_robustly(
            partition, blobs, trust, [read_values(codec, data, count) for data in payloads]
        )
        judged = average.judgement
        verdict = Verdict(
            agreements=judged.agreements,
            too_long=judged.too_long,
            opposed=judged.opposed,
            dispersion=average.correction.dispersion or UNSET,
        )
        return encode_robust(average, codec_for(codec, count, map(len, payloads)), count, residual), verdict

    def average_robustly(
        self,
        partition: int,
        blobs: Sequence[tuple[PeerId, BlobRef, int]],
        trust: Sequence[Trust],
        values: Sequence[EncodedValues],
    ) -> RobustAverage:
        contributors = [
            Contributor(weight, each.tokens, each.agreement, each.streak, each.share, each.is_established)
            for (_, _, weight), each in zip(blobs, trust, strict=True)
        ]
        return robust_average(
            values,
            contributors,
            self.partitions.spans(partition),
            self._rule(partition),
            seed=blake3(b"".join(ref.root for _, ref, _ in blobs)).digest(),
        )

    def read_update(self, partition: int, data: Data) -> EncodedValues:
        return read_values(self._optimizer(partition).codec, data, self.partitions.size(partition))

    async def norms(self, moved: Sequence[int], refs: Sequence[BlobRef]) -> dict[int, float]:
        """Return the norms of those of a record's updates, or of one member's inputs, that are stored."""
        stored = [
            (partition, ref) for partition, ref in zip(moved, refs, strict=False) if self._store.holds(ref)
        ]
        payloads = {partition: await self._store.view(ref) for partition, ref in stored}

        def norm(partition: int) -> float:
            try:
                return self.read_update(partition, payloads[partition]).norm()
            except ValueError:
                return math.inf

        return await self._trainer.in_background(
            lambda: {partition: norm(partition) for partition in payloads}, cost_s=0.0
        )

    def copy_weights(self, state: ModelOuterState, weights: Tensor) -> None:
        """Overwrite ``weights`` with those of ``state``, without materializing its momentum. May block."""
        for partition, part in enumerate(state.partitions):
            for at in block_slices(self.partitions.size(partition)):
                self.partitions.cut(weights, partition)[at] = materialize(part.global_weights_at(at))

    def _outer_step(
        self, base: ModelOuterState, partition: int, update: Data, reference: MeasuredValues, warming_up: bool
    ) -> _Applied:
        optimizer = self._optimizer(partition)
        before = base.partition(partition)
        builder = self._store.blob_builder(self.rules.outer.state_bytes(len(before.global_weights)))
        step = apply_update(optimizer, before, update, reference, warming_up=warming_up, on_block=builder.add)
        if isinstance(step, RejectedValues):
            raise ResultRefused(step.code, step.text)
        return _Applied(step, builder.blob(lambda: encode_state(step.state.materialize())))

    def _summing(
        self, base: ModelOuterState | None, inputs: SumInputs, payloads: Sequence[Data]
    ) -> PartitionAverager:
        codec: BlockCodec = FP32
        global_weights: Tensor | None = None
        if base is not None and self._updates is not None:
            codec = self._optimizer(inputs.partition).codec
            global_weights = base.partition(inputs.partition).global_weights
        return PartitionAverager(
            [
                PartitionInput(data, weight, peer in inputs.far_ahead)
                for data, (peer, _, weight) in zip(payloads, inputs.blobs, strict=True)
            ],
            codec,
            global_weights,
            inputs.own(),
            own=next((n for n, (peer, _, _) in enumerate(inputs.blobs) if peer == inputs.local), 0),
            compared=self._rule(inputs.partition).compares and not (inputs.trust and base is not None),
            spares_light=self.rules.spares_light,
        )

    async def apply(
        self,
        base: ModelOuterState,
        partition: int,
        update: BlobRef,
        own: ReferenceWeights,
        *,
        warming_up: bool,
    ) -> BlobRef:
        """Apply a stored ``update`` to one partition of ``base`` and store the result. Raises ResultRefused.

        The result is validated against ``own`` in the same pass. If it is invalid, ``check`` refuses it later.
        """
        self._start_from(base)
        if (known := self._applied.get((partition, update))) is not None and self._store.holds(known):
            return known
        data = await self._store.view(update)

        def compute() -> _Applied:
            return self._outer_step(base, partition, data, own(), warming_up)

        return await self._store_applied(base, partition, update, await self._trainer.in_background(compute))

    async def next_result(self, before: MergeRecord, partition: int, update: BlobRef) -> Blob:
        """Apply a stored update to one stored result of ``before``. Raises ResultRefused or BlobMissing."""
        result = await self._store.view(before.results[partition])
        data = await self._store.view(update)

        def compute() -> Blob:
            state = decode_state(result, self.partitions.size(partition))
            if isinstance(state, RejectedValues):
                raise ResultRefused(state.code, state.text)
            # The step reads only this partition, so it stands in for all the others.
            base = ModelOuterState((state,) * len(self.partitions), self.rules.outer.stage_after(before))
            applied = self._outer_step(base, partition, data, self.measure_global(base, partition), True)
            applied.step.state.materialize()  # A later read would do this on the event loop.
            return applied.blob

        return await self._trainer.in_background(compute)

    def _start_from(self, base: ModelOuterState) -> None:
        if base is not self._applied_to:
            self._applied.clear()
            self._applied_to = base

    async def _store_applied(
        self, base: ModelOuterState, partition: int, update: BlobRef, stored: _Applied
    ) -> BlobRef:
        result = await self._store.put(stored.blob, volatile=True)
        if base is self._applied_to:
            self._applied[partition, update] = result
        if stored.step.valid:
            self._mark_valid(partition, result)
            self._states[partition] = result, stored.step.state
        return result

    async def check(self, partition: int, ref: BlobRef, own: ReferenceWeights, *, warming_up: bool) -> None:
        """Raise ResultRefused unless this stored result is finite and of a scale similar to the ``own`` weights."""
        if (partition, ref) in self._validated:
            return
        data = await self._store.view(ref)

        def fault() -> RejectedValues | None:
            state = decode_state(data, self.partitions.size(partition))
            if isinstance(state, RejectedValues):
                return state
            checked = own().check(state.global_weights, warming_up=warming_up)
            return checked if isinstance(checked, RejectedValues) else None

        if refused := await self._trainer.in_background(fault):
            raise ResultRefused(refused.code, refused.text)
        self._mark_valid(partition, ref)

    def _mark_valid(self, partition: int, ref: BlobRef) -> None:
        if len(self._validated) >= VALIDATED_MAX:
            self._validated.clear()
        self._validated.add((partition, ref))

    def applied_state(self, record: MergeRecord) -> ModelOuterState | None:
        """Return the results of ``record`` without its stage, or None unless they are the latest validated ones."""
        known = [self._states[partition] for partition in sorted(self._states)]
        is_complete = [ref for ref, _ in known] == record.results
        return ModelOuterState(tuple(state for _, state in known)) if is_complete else None

    async def assemble(self, record: MergeRecord) -> ModelOuterState | RejectedValues:
        """Return the state made of the stored results of ``record``, or the reason why they are invalid."""
        known = dict(self._states)
        partitions: list[OuterState | LazyOuterState] = []
        for partition, ref in enumerate(record.results):
            if partition not in known or known[partition][0] != ref:
                data = await self._store.view(ref)
                read = await self._trainer.in_background(
                    partial(decode_state, data, self.partitions.size(partition))
                )
                if isinstance(read, RejectedValues):
                    return read
                known[partition] = ref, read
            partitions.append(known[partition][1])
        self._states = known
        return ModelOuterState(tuple(partitions), self.rules.outer.stage_after(record))

    def settle(self, record: MergeRecord) -> None:
        """End the round: add the compression error of this node's committed sums to the residuals, and clear caches."""
        for partition, sums in self._sums_made.items():
            for update in record.updates:
                if update in sums:
                    self._residuals[partition].add(sums.pop(update))
        self._streaks.decided(contribution.peer for contribution in record.contributors)
        self._sums_made.clear()
        self._validated.clear()
        self._applied.clear()
        self._applied_to = None

    def forget_residuals(self) -> None:
        """After a rollback, they would bring back a part of the updates that it has undone."""
        self._residuals = Residuals(self.partitions.sizes, self.size)

    async def compute_residuals(self) -> None:
        """Compute the error-feedback residuals after a merge, so that the next merge need not."""
        await self._trainer.in_background(self._residuals.update, cost_s=0.0)
